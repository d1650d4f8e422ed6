"""Requests and publishes, from the wait for a slot to the result or the timeout.

A call is in `Caller.waiting` until it has a slot, in `Connection.outbox` until it is written, and
then in `Session.calls`. It can have had an effect only if its `session` is set.
"""

import asyncio
from collections import OrderedDict
from heapq import heapify, heappop, heappush
from os import urandom
from time import monotonic

from orjson import dumps

from ._protocol import QueenError, clamp, closed_error, fail, ttl_ms

# Identifies a call that has ended when the broker's rejection of it arrives.
ID_PREFIX = urandom(4).hex()
ID_RANDOM_BYTES = 12
# The deadlines of calls that have ended are removed in bulk, once they outnumber the rest by this.
STALE_DEADLINES_MAX = 1024


def is_own_call_id(call_id):
    return isinstance(call_id, str) and call_id.startswith(ID_PREFIX)


def call_ids():
    while True:
        # One system call provides many ids.
        for random_part in urandom(256 * ID_RANDOM_BYTES).hex(" ", ID_RANDOM_BYTES).split():
            yield ID_PREFIX + random_part


class Call:
    __slots__ = ("id", "queue", "queue_json", "payload", "timeout", "ttl")
    __slots__ += ("expires_at", "result", "session")

    def __init__(self, queue, payload, timeout, ttl):
        """Encodes the payload, which the caller may then change."""
        self.queue = queue
        self.queue_json = dumps(queue)
        self.payload = dumps(payload)
        self.timeout = clamp(timeout)
        self.ttl = clamp(ttl)
        self.session = None


class Request(Call):
    __slots__ = ()

    def encode(self, reply_to, partition_field):
        call_id = self.id.encode()
        return (
            b'{"op":"push","id":"%b","quiet":true,"queue":%b%b,"ttlMs":%d,'
            b'"payload":{"id":"%b","replyTo":%b,"timeoutMs":%d,"data":%b}}'
        ) % (
            call_id, self.queue_json, partition_field, ttl_ms(self.expires_at),
            call_id, reply_to, self.timeout * 1000, self.payload,
        )

    def on_result(self, error):
        if error:
            fail(self.result, error)

    def on_reply(self, reply):
        if reply.get("error") is not None:
            fail(self.result, QueenError("handler_error", str(reply["error"])))
        elif not self.result.done():
            self.result.set_result(reply.get("data"))


class Publish(Call):
    __slots__ = ()

    def encode(self, _reply_to, _partition_field):
        return b'{"op":"push","id":"%b","queue":%b,"ttlMs":%d,"payload":%b}' % (
            self.id.encode(), self.queue_json, ttl_ms(self.expires_at), self.payload,
        )

    def on_result(self, error):
        if error:
            fail(self.result, error)
        elif not self.result.done():
            self.result.set_result(None)


class Caller:
    """Runs up to `max_pending` calls at once. One timer serves all their deadlines."""

    def __init__(self, connection, max_pending):
        self.connection = connection
        self.max_pending = max_pending
        self.loop = asyncio.get_running_loop()
        self.ids = call_ids()
        self.calls = {}  # By id, including those that wait for a slot.
        self.waiting = OrderedDict()  # An ordered set.
        self.deadlines = []  # A heap of deadlines and call ids.
        self.timer = None

    async def execute(self, call):
        if self.connection.is_closed:
            raise closed_error()
        now = monotonic()
        call.id = next(self.ids)
        call.expires_at = now + call.ttl
        call.result = self.loop.create_future()
        self.calls[call.id] = call
        try:
            if len(self.calls) > self.max_pending:
                self.waiting[call] = None
            else:
                self.connection.submit(call, is_alone=len(self.calls) == 1)
            self.add_deadline(now + call.timeout, call.id)
            return await call.result
        finally:
            self.remove(call)

    def remove(self, call):
        del self.calls[call.id]
        if session := call.session:
            del session.calls[call.id]
            if session.is_retired:
                session.close_if_drained()
        elif call in self.waiting:
            del self.waiting[call]
            return
        else:
            self.connection.outbox.pop(call, None)
        if self.waiting:
            self.connection.submit(self.waiting.popitem(last=False)[0], is_alone=False)

    def add_deadline(self, deadline, call_id):
        if len(self.deadlines) > 2 * len(self.calls) + STALE_DEADLINES_MAX:
            self.deadlines = [entry for entry in self.deadlines if entry[1] in self.calls]
            heapify(self.deadlines)
        heappush(self.deadlines, (deadline, call_id))
        if self.deadlines[0][1] is call_id:
            self.set_timer()

    def set_timer(self):
        if self.timer:
            self.timer.cancel()
        if self.deadlines:
            self.timer = self.loop.call_later(self.deadlines[0][0] - monotonic(), self.expire)

    def expire(self):
        now = monotonic()
        while self.deadlines:
            deadline, call_id = self.deadlines[0]
            if call := self.calls.get(call_id):
                if deadline > now:
                    break
                fail(call.result, self.timeout_error(call))
            heappop(self.deadlines)
        self.set_timer()

    def timeout_error(self, call):
        if call.session:
            return QueenError("timeout", f"no response from {call.queue_json.decode()}")
        if call in self.waiting:
            return QueenError("unavailable", "not sent: too many pending calls")
        error = self.connection.last_error
        return QueenError("unavailable", f"not sent: {error.message if error else 'timed out'}")

    def fail_all(self):
        for call in self.calls.values():
            fail(call.result, closed_error())
        self.deadlines.clear()
        self.set_timer()
