"""The four kinds of channel: publisher, requester, responder and subscriber."""

import asyncio
import inspect
from collections import OrderedDict, deque
from time import monotonic
from urllib.parse import quote
from uuid import uuid4

from orjson import dumps

from ._channel import BATCH_MESSAGES, Channel, Message, log
from ._connection import QueenError, decode

DURATION_MAX_S = 86_400
DEFAULT_REPLY_TTL_MS = 30_000
# Calls whose deadlines are in the same tick share a timer.
TICK_S = 0.01


def clamp(seconds):
    return min(max(0, seconds), DURATION_MAX_S)


class Caller(Channel):
    def __init__(self, brokers, max_pending, source=None, partitions=1):
        super().__init__(brokers, source, partitions)
        self.max_pending = max_pending
        self.calls = {}
        self.waiting = OrderedDict()  # Maps the messages beyond max_pending to their ids.
        self.timers = {}  # Maps a tick to its timer and messages.
        self.last_id = 0

    def call(self, queue, payload, timeout, ttl):
        """Encodes the payload, which the caller may then change, and returns a coroutine."""
        self.last_id = call_id = self.last_id + 1
        timeout, ttl = clamp(timeout), clamp(ttl)
        return self.execute(call_id, dumps(queue), self.encode(call_id, payload, ttl), timeout, ttl)

    async def execute(self, call_id, queue, payload, timeout, ttl):
        if self.closing:
            raise QueenError("closed", "the client is closed")
        now = monotonic()
        message = Message(queue, payload, now + ttl, self.loop.create_future())
        tick = int((now + timeout) / TICK_S) + 1
        if tick not in self.timers:
            self.timers[tick] = self.loop.call_later(tick * TICK_S - now, self.expire, tick), set()
        timer, due = self.timers[tick]
        due.add(message)
        if len(self.calls) < self.max_pending:
            self.admit(message, call_id)
        else:
            self.waiting[message] = call_id
        try:
            return await message.result
        finally:
            due.remove(message)
            if not due and not timer.cancelled():
                self.remove_timer(tick)
            self.outbox.pop(message, None)
            if not self.calls.pop(call_id, None):
                self.waiting.pop(message, None)
            elif self.waiting:
                self.admit(*self.waiting.popitem(last=False))

    def admit(self, message, call_id):
        self.calls[call_id] = message
        self.send(message)

    def remove_timer(self, tick):
        timer, due = self.timers.pop(tick)
        timer.cancel()
        return due

    def expire(self, tick):
        for message in self.remove_timer(tick):
            if message in self.waiting:
                message.fail(QueenError("unavailable", "not sent: too many pending calls"))
            elif message in self.outbox:
                reason = self.last_error.message if self.last_error else "timed out"
                message.fail(QueenError("unavailable", f"not sent: {reason}"))
            else:
                message.fail(QueenError("timeout", f"no response from {message.queue.decode()}"))

    async def close(self):
        self.closing = True
        for message in [*self.calls.values(), *self.waiting]:
            message.fail(QueenError("closed", "the client is closed"))
        self.waiting.clear()
        self.outbox.clear()
        await self.drain()


class Publisher(Caller):
    def encode(self, _call_id, payload, _ttl):
        return dumps(payload)

    def on_pushed(self, messages):
        for message in messages:
            if not message.result.done():
                message.result.set_result(None)


class Requester(Caller):
    def __init__(self, brokers, max_pending, partitions):
        self.inbox = f"_inbox.{uuid4().hex}"
        super().__init__(brokers, max_pending, {"queue": self.inbox}, partitions)

    def encode(self, call_id, payload, ttl):
        return dumps(
            {"id": call_id, "replyTo": self.inbox, "timeoutMs": int(ttl * 1000), "data": payload}
        )

    def demand(self):
        return BATCH_MESSAGES if self.calls else 0

    def on_popped(self, reply):
        try:
            result = self.calls[reply["id"]].result
        except (KeyError, TypeError):
            return  # Late or malformed.
        if result.done():
            return
        if reply.get("error") is None:
            result.set_result(reply.get("data"))
        else:
            result.set_exception(QueenError("handler_error", str(reply["error"])))

    def on_poll_lost(self, error):
        for message in self.calls.values():
            if message not in self.outbox:
                message.fail(error)


class Responder(Channel):
    def __init__(self, brokers, queue, handler, concurrency):
        super().__init__(brokers, {"queue": queue})
        self.handler, self.concurrency = handler, concurrency

    def demand(self):
        return self.concurrency - len(self.handlers) - len(self.outbox)

    def on_popped(self, request):
        try:
            call_id, inbox = dumps(request["id"]), dumps(request["replyTo"])
            ttl = clamp(request.get("timeoutMs", DEFAULT_REPLY_TTL_MS) / 1000)
        except (KeyError, TypeError):
            return log.warning("skipped a message that is not a request")
        reply = Message(inbox, b"", monotonic() + ttl)
        self.handlers.add(self.loop.create_task(self.respond(call_id, request.get("data"), reply)))

    async def respond(self, call_id, payload, reply):
        # Remains if the handler raises a BaseException, or an exception that str() fails on.
        field, value = b"error", b'"the handler failed"'
        try:
            result = self.handler(payload)
            if inspect.isawaitable(result):
                result = await result
            field, value = b"data", dumps(result)
        except (Exception, asyncio.CancelledError) as error:
            value = dumps((str(error) or type(error).__name__).encode(errors="replace").decode())
        finally:
            reply.payload = b'{"id":%b,"%b":%b}' % (call_id, field, value)
            self.handlers.discard(asyncio.current_task(self.loop))
            self.send(reply)

    def on_failed(self, message, error):
        log.warning("cannot reply to %s: %s", message.queue.decode(), error)
        # A short error may be accepted where the reply was not, and spares the caller its timeout.
        if error.code != "outcome_unknown" and "error" not in (reply := decode(message.payload)):
            message.payload = dumps({"id": reply["id"], "error": f"reply rejected: {error}"})
            self.send(message)

    close = Channel.drain


class Subscriber(Channel):
    def __init__(self, brokers, queue):
        group = f"subscriber.{uuid4().hex}"
        self.group_path = f"queues/{quote(queue, safe='')}/groups/{group}".encode()
        super().__init__(brokers, {"queue": queue, "group": group})
        self.received, self.readable = deque(), asyncio.Event()

    def demand(self):
        return 0 if self.received else BATCH_MESSAGES

    def on_popped(self, payload):
        self.received.append(payload)
        self.readable.set()

    async def next(self):
        while not self.closing:
            if self.received:
                self.wake()
                return self.received.popleft()
            self.readable.clear()
            await self.readable.wait()
        raise StopAsyncIteration

    async def close(self):
        self.readable.set()
        await self.drain()
        try:
            connection = await self.brokers.connect()
            try:
                await connection.request(b"DELETE", self.group_path)
            finally:
                connection.close()
        except QueenError as error:
            if error.status != 404 and not self.starting:
                log.warning("cannot remove the subscriber's group: %s", error)
