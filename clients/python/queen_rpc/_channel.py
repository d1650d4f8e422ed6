"""Batches outgoing messages and polls one queue. See "Batching" in docs/request-reply.md."""

import asyncio
import logging
import random
from dataclasses import dataclass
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


def error_of(part):
    code = "outcome_unknown" if part["code"] == "ephemeral_forward_failed" else part["code"]
    return QueenError(code, part["error"], part["status"])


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
                    if not (connection and connection.transport):
                        connection = await self.brokers.connect()
                        continue
                    await self.exchange(connection, primary)
                    self.last_error, backoff_s = None, BACKOFF_MIN_S
                except QueenError as error:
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
        pushes, size, alone = {}, 0, False
        for message in list(self.outbox)[:BATCH_MESSAGES]:
            size += len(message.payload)
            if message.isolation == OWN_EXCHANGE or size > BATCH_BYTES:
                if pushes:
                    break
                alone = True
            del self.outbox[message]
            if not (message.result and message.result.done()):
                key = message if message.isolation else message.queue
                pushes.setdefault(key, []).append(message)
            if alone:
                break
        return list(pushes.values()), not alone

    def encode_push(self, messages):
        now, partition = monotonic(), b""
        if self.partitions > 1:
            partition = b'"partition":"%d",' % random.randrange(self.partitions)
        items = [
            b'{"ttlMs":%d,"payload":%b}'
            % (max(0, message.expires_at - now) * 1000 + TTL_MARGIN_MS, message.payload)
            for message in messages
        ]
        return b'{"queue":%b,%b"messages":[%b]}' % (messages[0].queue, partition, b",".join(items))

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
            response = await connection.request(b"POST", b"exchange", body)
        except QueenError as error:
            messages = [message for push in pushes for message in push]
            if error.status in (400, 413) and len(messages) + bool(pop) > 1:
                return self.requeue(messages, OWN_EXCHANGE)
            for message in messages:
                self.on_failed(message, error)
            if pop:
                raise
            return
        for messages, part in zip(pushes, response["pushes"]):
            if part["status"] == 201:
                self.on_pushed(messages)
            elif part["code"] == "queue_full" and len(messages) > 1:
                self.requeue(messages, OWN_PUSH)
            else:
                for message in messages:
                    self.on_failed(message, error_of(part))
        if pop:
            self.finish_poll(response["pop"])

    def requeue(self, messages, isolation):
        for message in messages:
            message.isolation = isolation
        self.outbox = dict.fromkeys(messages) | self.outbox
        self.wake()

    def finish_poll(self, part):
        if part["status"] != 200:
            raise error_of(part)
        if self.starting and not self.starting.done():
            self.starting.set_result(None)
        self.starting, self.polling = None, False
        for message in part["messages"]:
            self.on_popped(message["payload"])
