"""Requests, publishes and listings, from the wait for a slot to the result or the timeout.

A call is in `Caller.waiting` until it has a slot, in `Connection.outbox` until it is written, and
then in `Session.calls`. A transient rejection returns it to the outbox after a delay.
It can have had an effect only if its `session` is set.
"""

from asyncio import Future, Queue
from collections import OrderedDict
from os import urandom
from time import monotonic

from orjson import dumps

from ._protocol import TRANSIENT_CODES, QueenError, clamp, fail, outcome_of, ttl_ms
from ._timers import DeadlineTimer, backoff_s

ID_BYTES = 16
MEMBERS_PER_PAGE = 1000


def call_ids():
    while True:
        # One system call provides many ids.
        yield from urandom(256 * ID_BYTES).hex(" ", ID_BYTES).split()


class Call:
    """`body` is encoded already, so the application may change its payload."""

    __slots__ = ("queue", "body", "timeout", "ttl", "options", "session", "rejection", "rejections")
    __slots__ += ("caller", "id", "deadline", "expires_at", "result")

    def __init__(self, queue, body, timeout, ttl, wait_for_responder=False):
        self.queue = dumps(queue)
        self.body = body
        self.timeout = clamp(timeout)
        self.ttl = self.timeout if ttl is timeout else clamp(ttl)
        self.options = b',"waitForResponder":true' if wait_for_responder else b""
        self.session = self.rejection = None
        self.rejections = 0

    def on_accepted(self, frame):
        if not self.result.done():
            self.result.set_result(frame)

    def timeout_error(self):
        return QueenError("timeout", f"no response from {self.queue.decode()}")


class Request(Call):
    __slots__ = ("envelope",)  # The envelope of the reply.

    def encode(self, reply_to, partition_field):
        call_id = self.id.encode()
        return (
            b'{"op":"push","id":"%b","quiet":true,"request":true,"queue":%b%b%b,"ttlMs":%d,'
            b'"payload":{"id":"%b","replyTo":%b,"timeoutMs":%d,%b}}'
        ) % (
            call_id, self.queue, partition_field, self.options, ttl_ms(self.expires_at),
            call_id, reply_to, self.timeout * 1000, self.body,
        )

    def on_accepted(self, _frame):
        pass

    def on_reply(self, reply):
        self.envelope = reply
        if type(outcome := outcome_of(reply)) is QueenError:
            fail(self.result, outcome)
        elif not self.result.done():
            self.result.set_result(outcome)


class BroadcastRequest(Call):
    """Its `result` is set at the last reply, whether or not the application has read them."""

    __slots__ = ("replies", "received", "responders")

    def __init__(self, queue, body, timeout):
        super().__init__(queue, body, timeout, timeout)
        self.replies = Queue()  # Envelopes, and then None.
        self.received = 0
        self.responders = None  # Replies can precede the broker's count.

    def encode(self, reply_to, _partition_field):
        call_id = self.id.encode()
        return (
            b'{"op":"push","id":"%b","publish":true,"request":true,"queue":%b,"ttlMs":%d,'
            b'"payload":{"id":"%b","replyTo":%b,"timeoutMs":%d,"broadcast":true,%b}}'
        ) % (
            call_id, self.queue, ttl_ms(self.expires_at),
            call_id, reply_to, self.timeout * 1000, self.body,
        )

    def on_accepted(self, frame):
        self.responders = frame["responders"]
        if self.received >= self.responders:
            super().on_accepted(frame)

    def on_reply(self, reply):
        if not self.result.done():
            self.replies.put_nowait(reply)
            self.received += 1
            if self.received == self.responders:
                self.result.set_result(None)

    def on_done(self, _result):
        self.caller.remove(self)
        self.replies.put_nowait(None)

    def timeout_error(self):
        if self.responders is None:
            return super().timeout_error()
        missing = self.responders - self.received
        message = f"{missing} of {self.responders} replies from {self.queue.decode()} are missing"
        return QueenError("timeout", message, missing=missing)


class Publish(Call):
    __slots__ = ()

    def encode(self, _reply_to, _partition_field):
        frame = b'{"op":"push","id":"%b","publish":true,"queue":%b,"ttlMs":%d,"payload":%b}'
        return frame % (self.id.encode(), self.queue, ttl_ms(self.expires_at), self.body)

    def on_accepted(self, _frame):
        super().on_accepted(None)


class MembersPage(Call):
    __slots__ = ()

    def __init__(self, queue, after, timeout):
        super().__init__(queue, b',"after":' + dumps(after) if after else b"", timeout, timeout)

    def encode(self, _reply_to, _partition_field):
        frame = b'{"op":"members","id":"%b","queue":%b,"limit":%d%b}'
        return frame % (self.id.encode(), self.queue, MEMBERS_PER_PAGE, self.body)


class Caller:
    """Runs up to `max_pending` calls at once."""

    def __init__(self, connection):
        self.connection = connection
        self.max_pending = connection.settings.max_pending
        self.ids = call_ids()
        self.calls = {}  # An ordered set, including the calls that wait for a slot.
        self.waiting = OrderedDict()  # An ordered set.
        self.timer = DeadlineTimer(self.calls, self.expire)

    def start(self, call):
        now = monotonic()
        call.caller = self
        call.id = next(self.ids)
        call.deadline = now + call.timeout
        call.expires_at = now + call.ttl
        call.result = Future(loop=self.connection.loop)
        self.calls[call] = None
        if len(self.calls) > self.max_pending:
            self.waiting[call] = None
        else:
            self.connection.submit(call, is_alone=len(self.calls) == 1)
        if call.deadline < self.timer.earliest:
            self.timer.set(call.deadline)

    def remove(self, call):
        del self.calls[call]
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

    def on_rejected(self, call, error):
        if error.code not in TRANSIENT_CODES:
            return fail(call.result, error)
        del call.session.calls[call.id]
        call.session = None
        call.rejection = error
        call.rejections += 1
        self.connection.loop.call_later(backoff_s(call.rejections), self.resubmit, call)

    def resubmit(self, call):
        if not call.result.done() and monotonic() < call.deadline:
            self.connection.submit(call, is_alone=False)

    def expire(self, call):
        if call.session:
            error = call.timeout_error()
        elif call in self.waiting:
            error = QueenError("unavailable", "not sent: too many pending calls")
        else:
            cause = self.connection.last_error or call.rejection
            error = QueenError("unavailable", f"not sent: {cause.message if cause else 'timeout'}")
        fail(call.result, error)
