"""Batches outgoing messages and polls one queue. See "Batching" in docs/request-reply.md."""

import asyncio
import logging
import random
from dataclasses import dataclass
from itertools import islice
from time import monotonic

from orjson import dumps

from ._connection import QueenError

BATCH_MESSAGES = 512
BATCH_BYTES = 1024 * 1024
# Closing waits for the current poll, because aborting it could lose messages.
POLL_MS = 1000
# The broker reports a rejected push only when the pop of the same exchange returns.
POLL_WITH_PUSHES_MS = 50
# The broker rounds expiry times down to 100 ms.
TTL_MARGIN_MS = 100
# A push has one TTL if the expiry times of its messages differ by less than this.
TTL_TOLERANCE_S = 0.01
BACKOFF_MIN_S, BACKOFF_MAX_S = 0.02, 1

# After a batch is rejected, its messages are sent separately so that each gets its own result.
BATCHED, OWN_PUSH, OWN_EXCHANGE = range(3)

log = logging.getLogger("queen_rpc")


@dataclass(slots=True, eq=False)
class Message:
    queue: bytes  # Encoded as JSON, like the payload.
    payload: bytes
    expires_at: float
    result: asyncio.Future | None = None
    isolation: int = BATCHED

    def fail(self, error):
        if self.result and not self.result.done():
            self.result.set_exception(QueenError(error.code, error.message, error.status))


def ttl_ms(remaining_s):
    return max(0, remaining_s) * 1000 + TTL_MARGIN_MS


def error_of(part):
    if part["status"] in (200, 201):
        return None
    code = "outcome_unknown" if part["code"] == "ephemeral_forward_failed" else part["code"]
    return QueenError(code, part["error"], part["status"])


def parse_exchange(response, push_count, has_pop):
    """Returns each push's error or None, the pop's error or None, and the popped payloads."""
    push_errors = [error_of(response["pushes"][index]) for index in range(push_count)]
    pop_error = error_of(response["pop"]) if has_pop else None
    popped = response["pop"]["messages"] if has_pop and not pop_error else ()
    return push_errors, pop_error, [message["payload"] for message in popped]


class Channel:
    """The primary connection pushes and polls. The secondary pushes while the primary polls."""

    def __init__(self, brokers, source=None, partitions=1):
        self.brokers, self.partitions = brokers, partitions
        self.source = dumps(source or {})[1:-1]
        self.loop = asyncio.get_running_loop()
        self.outbox = {}  # An ordered set.
        self.handlers = set()
        self.polling = self.closing = False
        self.last_error = self.starting = None
        self.wakeups = {True: asyncio.Event(), False: asyncio.Event()}
        self.workers = [self.loop.create_task(self.run(primary)) for primary in self.wakeups]

    def demand(self):
        """Returns the number of messages to pop."""
        return 0

    def on_popped(self, payload):
        """Handles a received message."""

    def on_pushed(self, messages):
        """Handles messages that the broker accepted."""

    def on_failed(self, message, error):
        message.fail(error)

    def on_poll_lost(self, error):
        """Handles the loss of a response that may have contained messages."""

    def send(self, message):
        self.outbox[message] = None
        if len(self.outbox) == 1:
            self.wake()

    def wake(self):
        self.wakeups[not self.polling].set()
        if self.closing:
            self.wakeups[self.polling].set()

    async def drain(self):
        """Stops polling, and waits until the handlers have finished and the outbox is empty."""
        self.closing = True
        if self.starting and not self.starting.done():
            self.starting.set_exception(QueenError("closed", "the client is closed"))
        self.wake()
        await asyncio.wait(self.workers)

    def has_work(self, primary):
        if self.outbox:
            return primary or self.polling or self.closing
        return primary and not self.closing and self.demand() > 0

    async def run(self, primary):
        connection, backoff_s, wakeup = None, BACKOFF_MIN_S, self.wakeups[primary]
        try:
            while self.outbox or self.handlers or not self.closing:
                if not self.has_work(primary):
                    wakeup.clear()
                    await wakeup.wait()
                    continue
                try:
                    if not (connection and connection.is_usable()):
                        connection = await self.brokers.connect()
                        continue
                    await self.exchange(connection, primary)
                    self.last_error, backoff_s = None, BACKOFF_MIN_S
                except Exception as error:
                    self.on_error(error)
                    await asyncio.sleep(backoff_s * random.uniform(0.5, 1))
                    backoff_s = min(2 * backoff_s, BACKOFF_MAX_S)
                if primary:
                    self.polling = False
                # Lets the callers and handlers that just woke up add to the next batch.
                await asyncio.sleep(0)
        finally:
            if connection:
                connection.close()

    def on_error(self, error):
        if not isinstance(error, QueenError):
            error = QueenError("outcome_unknown", repr(error))
        if self.starting and not self.starting.done():
            self.starting.set_exception(error)
        elif not self.last_error:
            log.warning("%s; retrying", error)
        self.last_error = error
        if error.code == "outcome_unknown":
            self.on_poll_lost(error)
        if error.code == "unavailable" and self.closing:
            self.outbox.clear()

    def take_batch(self):
        """Returns a list of pushes, each a list of messages, and whether a pop may join them."""
        pushes, size = {}, 0
        for message in list(islice(self.outbox, BATCH_MESSAGES)):
            size += len(message.payload)
            if pushes and (message.isolation == OWN_EXCHANGE or size > BATCH_BYTES):
                break
            del self.outbox[message]
            if message.result and message.result.done():
                continue
            if message.isolation == OWN_EXCHANGE:
                return [[message]], False
            pushes.setdefault(message if message.isolation else message.queue, []).append(message)
        return list(pushes.values()), True

    def encode_push(self, messages):
        now, fields = monotonic(), b'"queue":%b' % messages[0].queue
        if self.partitions > 1:
            fields += b',"partition":"%d"' % random.randrange(self.partitions)
        times = [message.expires_at for message in messages]
        if (latest := max(times)) - min(times) < TTL_TOLERANCE_S:
            fields += b',"ttlMs":%d' % ttl_ms(latest - now)
            items = [message.payload for message in messages]
        else:
            items = [b'%b,"ttlMs":%d' % (m.payload, ttl_ms(m.expires_at - now)) for m in messages]
        return b'{%b,"messages":[{"payload":%b}]}' % (fields, b'},{"payload":'.join(items))

    async def exchange(self, connection, primary):
        """Sends one batch. Raises QueenError if its pop fails."""
        pushes, may_pop = self.take_batch()
        pop = b""
        if primary and may_pop and not self.closing and (count := self.demand()) > 0:
            timeout_ms = POLL_WITH_PUSHES_MS if pushes else POLL_MS
            wait = b"" if self.starting else b',"wait":true,"timeout":%d' % timeout_ms
            pop = b',"pop":{%b,"autoAck":true,"batch":%d%b}' % (self.source, count, wait)
            self.polling = True
        if self.outbox:
            self.wake()
        if not pushes and not pop:
            return
        body = b'{"pushes":[%b]%b}' % (b",".join(map(self.encode_push, pushes)), pop)
        try:
            push_errors, pop_error, payloads = await connection.request(
                b"POST", b"exchange", body, lambda json: parse_exchange(json, len(pushes), pop)
            )
        except QueenError as error:
            messages = [message for push in pushes for message in push]
            if error.status in (400, 413) and len(messages) + bool(pop) > 1:
                return self.requeue(messages, OWN_EXCHANGE)
            for message in messages:
                self.on_failed(message, error)
            if pop:
                raise
            return
        for messages, error in zip(pushes, push_errors):
            if not error:
                self.on_pushed(messages)
            elif error.code == "queue_full" and len(messages) > 1:
                self.requeue(messages, OWN_PUSH)
            else:
                for message in messages:
                    self.on_failed(message, error)
        if pop_error:
            raise pop_error
        if pop:
            self.finish_poll(payloads)

    def requeue(self, messages, isolation):
        for message in messages:
            message.isolation = isolation
        self.outbox = dict.fromkeys(messages) | self.outbox
        self.wake()

    def finish_poll(self, payloads):
        if self.starting and not self.starting.done():
            self.starting.set_result(None)
        self.starting, self.polling = None, False
        for payload in payloads:
            self.on_popped(payload)
