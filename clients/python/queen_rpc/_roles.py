"""The four kinds of channel: publisher, requester, responder and subscriber."""

import asyncio
import inspect
from collections import deque
from time import monotonic
from urllib.parse import quote
from uuid import uuid4

from orjson import dumps

from ._channel import BATCH_MESSAGES, Channel, Message, log
from ._connection import QueenError, decode

TTL_MAX_S = 86_400
DEFAULT_REPLY_TTL_MS = 30_000


class Caller(Channel):
    def __init__(self, brokers, max_pending, source=None, partitions=1):
        super().__init__(brokers, source, partitions)
        self.slots = asyncio.Semaphore(max_pending)
        self.calls = {}
        self.last_id = 0

    async def call(self, queue, payload, timeout, ttl):
        now = monotonic()
        if not self.slots.locked():
            await self.slots.acquire()
        else:
            try:
                await asyncio.wait_for(self.slots.acquire(), timeout)
            except asyncio.TimeoutError:
                raise QueenError("unavailable", "not sent: too many pending calls") from None
        self.last_id = call_id = self.last_id + 1
        timer = self.loop.call_later(now + timeout - monotonic(), self.expire, call_id)
        try:
            if self.closing:
                raise QueenError("closed", "the client is closed")
            ttl = min(ttl, TTL_MAX_S)
            payload = self.encode(call_id, payload, ttl)
            message = Message(dumps(queue), payload, now + ttl, self.loop.create_future())
            self.calls[call_id] = message
            self.send(message)
            return await message.result
        finally:
            timer.cancel()
            self.outbox.pop(self.calls.pop(call_id, None), None)
            self.slots.release()

    def expire(self, call_id):
        message = self.calls[call_id]
        if message in self.outbox:
            reason = self.last_error.message if self.last_error else "timed out"
            message.fail(QueenError("unavailable", f"not sent: {reason}"))
        else:
            message.fail(QueenError("timeout", f"no response from {message.queue.decode()}"))

    async def close(self):
        self.closing = True
        for message in self.calls.values():
            message.fail(QueenError("closed", "the client is closed"))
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
            ttl = min(request.get("timeoutMs", DEFAULT_REPLY_TTL_MS) / 1000, TTL_MAX_S)
        except (KeyError, TypeError):
            return log.warning("skipped a message that is not a request")
        reply = Message(inbox, b"", monotonic() + ttl)
        self.handlers.add(self.loop.create_task(self.respond(call_id, request.get("data"), reply)))

    async def respond(self, call_id, payload, reply):
        try:
            result = self.handler(payload)
            if inspect.isawaitable(result):
                result = await result
            reply.payload = b'{"id":%b,"data":%b}' % (call_id, dumps(result))
        except (Exception, asyncio.CancelledError) as error:
            text = (str(error) or type(error).__name__).encode(errors="replace").decode()
            reply.payload = b'{"id":%b,"error":%b}' % (call_id, dumps(text))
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
