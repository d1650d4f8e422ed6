"""Requests, publishes and listings, from their start to the result or the timeout.

A call is in `Channel.outbox` until a session can take it, and then in `Session.calls` until the
broker has ended it. After a transient rejection, it is submitted again, in the case of
`overloaded` from a waiting list. It can be running only while its `session` is set.
"""

from asyncio import Future, Queue
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache
from math import ceil
from time import monotonic

from ._channel import Channel
from ._protocol import (
    BROADCAST,
    CALL,
    CANCEL,
    EMPTY_BODY,
    END,
    ERROR,
    FAILURE,
    JSON,
    OPTIONS,
    PART,
    PUBLISH,
    RECIPIENTS,
    REPLY,
    TTL,
    QueenError,
    clamp,
    decode_outcome,
    encode,
    encode_body,
    fail,
    log,
)
from ._refusal import HandshakeError
from ._timers import DeadlineTimer, backoff_s
from ._waiting_lists import WaitingLists

TIMEOUT_S = 5
MEMBERS_PER_PAGE = 1000
# The broker rounds expiry times down to 100 ms.
TTL_MARGIN_MS = 100
OUTCOMES = REPLY, ERROR, FAILURE
# The operation was not executed, and the cause is expected to pass.
TRANSIENT_CODES = {"owner_moved", "overloaded", "rate_limited", "ephemeral_forward_failed", "ephemeral_unavailable"}
CANCELLED = QueenError("cancelled", "the handler that made this call was cancelled")

# The request whose handler is running, or has started this task.
current_request = ContextVar("current_request", default=None)


def effective_timeout(timeout, default):
    """Returns the time that a call would have if it started now."""
    if timeout is None:
        parent = current_request.get()
        timeout = parent.deadline - monotonic() if parent and parent._calls is not None else default
    return clamp(timeout)


def request_body(payload, headers, flags):
    if (parent := current_request.get()) and parent._calls is not None and parent.headers:
        headers = with_trace_context(headers or {}, parent.headers)
    return encode_body(payload, headers, flags)


def is_trace_value(value):
    """An end user chooses the value, and must not be able to make a nested call invalid."""
    return 0 < len(value) <= 512 and value.isascii() and value.isprintable()


def with_trace_context(headers, parent_headers):
    """A call with its own `traceparent` may belong to another trace, so it gets no `tracestate`."""
    missing = {"traceparent", "tracestate"}.difference(map(str.lower, headers))
    trace = {name.lower(): value for name, value in parent_headers.items() if name.lower() in missing}
    trace = {name: value for name, value in trace.items() if is_trace_value(value)}
    return {**trace, **headers} if "traceparent" in trace else headers


@lru_cache(maxsize=16)
def decode_overloaded(status, body):
    """The calls of a large batch share one error, which spares the garbage collector."""
    return decode_outcome(FAILURE, status, b"overloaded", body)[0]


class Call:
    """A request. `name` and `body` are encoded already, so the payload may change."""

    __slots__ = ("name", "body", "timeout", "session", "rejection", "backoffs", "ticket", "options")
    __slots__ += ("caller", "id", "deadline", "result", "reply_headers", "siblings", "is_nested")
    DEFAULT_TIMEOUT_S = TIMEOUT_S

    def __init__(self, name, body, timeout, options=None):
        self.name = str.encode(name)
        self.body = body
        self.options = options
        self.timeout = None if timeout is None else clamp(timeout)
        self.session = self.rejection = self.siblings = None
        self.backoffs = self.ticket = 0  # It has a ticket while it is in a waiting list.

    def inherit(self, parent):
        """Takes the deadline and the cancellation of a handler. That can belong to another thread,
        so this registers the call before it checks `cancelled`."""
        if (siblings := parent._calls) is None:
            return
        self.siblings = siblings
        siblings[self] = None
        self.timeout = clamp(parent.deadline - monotonic())
        if parent.cancelled:
            self.timeout = 0
            fail(self.result, CANCELLED)

    def on_parent_cancelled(self):
        with suppress(RuntimeError):  # The loop is closed.
            self.result.get_loop().call_soon_threadsafe(fail, self.result, CANCELLED)

    def send(self, session, timeout):
        self.id = next(session.ids)
        try:
            self.write(session, timeout)
        except QueenError as error:
            fail(self.result, error)
        else:
            self.session = session
            session.calls[self.id] = self

    def write(self, session, timeout):
        name, body = self.name, self.body
        if options := self.options:
            if options.is_late():
                raise self.late_error()
            name, body = options.encode() + name, (body[0] | OPTIONS, *body[1:])
        session.send_data(CALL, self.id, self.is_nested, ceil(timeout * 1000), name, body)

    def start_wait_limit(self):
        options = self.options
        if options.max_wait < self.timeout:
            options.start_by = monotonic() + options.max_wait
            options.timer = self.result.get_loop().call_later(options.max_wait, self.on_wait_limit)

    def on_wait_limit(self):
        """Only a broker that has the call knows whether it has started."""
        self.options.start_by = 0  # The loop's timers can be slightly early.
        if not self.session:
            fail(self.result, self.late_error())

    def late_error(self):
        if not self.caller.session:
            return self.unsent_error()
        cause = f": {self.rejection.message}" if self.rejection else ""
        return QueenError("service_overloaded", f"the call did not start within max_wait{cause}", 429)

    def unsent_error(self):
        cause = self.caller.last_error or self.rejection
        return QueenError("unavailable", f"not sent: {cause.message if cause else 'timeout'}")

    def cancel(self):
        # At the deadline, the broker ends the call itself and records a timeout.
        if monotonic() < self.deadline:
            self.session.send_data(CANCEL, self.id, 0, 0, b"", EMPTY_BODY)
            self.session.flush_soon()
        self.detach()

    def on_data(self, kind, _id, value, name, body):
        if kind == FAILURE and name == b"overloaded" and self.can_retry():
            self.on_failure(decode_overloaded(value, body))
        elif kind in OUTCOMES:
            outcome, self.reply_headers = decode_outcome(kind, value, name, body)
            if kind == FAILURE:
                self.on_failure(outcome)
            else:
                self.finish(outcome)

    def on_lost(self, error):
        fail(self.result, error)

    def detach(self):
        session, self.session = self.session, None
        del session.calls[self.id]
        if session.is_retired:
            session.close_if_drained()

    def finish(self, outcome):
        self.detach()
        if type(outcome) is QueenError:
            fail(self.result, outcome)
        elif not self.result.done():
            self.result.set_result(outcome)

    def on_failure(self, error):
        if error.code not in TRANSIENT_CODES or not self.can_retry():
            return self.finish(self.timeout_error() if error.code == "timeout" else error)
        self.detach()
        self.rejection = error
        if self.options and self.options.is_late():
            return fail(self.result, self.late_error())
        self.backoffs += 1
        if error.code == "overloaded":
            start_by = min(self.deadline, self.options.start_by) if self.options else self.deadline
            self.caller.add_waiting(self, (monotonic() + start_by) / 2)
        else:
            self.result.get_loop().call_later(backoff_s(self.backoffs), self.resubmit)

    def resubmit(self):
        if not self.result.done() and (timeout := self.deadline - monotonic()) > 0:
            self.caller.submit(self, timeout)

    def can_retry(self):
        return True

    def timeout_error(self):
        return QueenError("timeout", f"no response from {self.name.decode()!r}")


class Publish(Call):
    __slots__ = ("ttl",)

    def __init__(self, topic, payload, timeout, ttl):
        super().__init__(topic, (JSON | TTL, b"", encode(payload)), clamp(timeout))
        self.ttl = clamp(ttl)

    def write(self, session, timeout):
        waited_s = self.timeout - timeout
        ttl_ms = int(max(0, self.ttl - waited_s) * 1000) + TTL_MARGIN_MS
        session.send_data(PUBLISH, self.id, 0, ttl_ms, self.name, self.body)

    def finish(self, outcome):
        super().finish(outcome or None)  # The reply is empty.


class BroadcastRequest(Call):
    """Its `result` is set at the last outcome, whether or not the application has read them."""

    __slots__ = ("outcomes", "received", "recipients")

    def __init__(self, service, payload, timeout, headers):
        super().__init__(service, request_body(payload, headers, BROADCAST), timeout)
        self.outcomes = Queue()  # Results of `decode_outcome`, and then None.
        self.received = 0
        self.recipients = None  # Outcomes can precede the broker's count.

    def on_data(self, kind, id, value, name, body):
        if kind == RECIPIENTS:
            self.recipients = value
        elif kind == END:
            self.finish(None)
        elif not body[0] & PART:
            super().on_data(kind, id, value, name, body)
        elif kind in OUTCOMES and not self.result.done():
            self.received += 1
            self.outcomes.put_nowait(decode_outcome(kind, value, name, body))

    def can_retry(self):
        return not self.received and self.recipients is None

    def on_done(self, _result):
        self.caller.remove(self)
        self.outcomes.put_nowait(None)

    def timeout_error(self):
        if self.recipients is None:
            return super().timeout_error()
        missing = self.recipients - self.received
        message = f"{missing} of {self.recipients} replies from {self.name.decode()!r} are missing"
        return QueenError("timeout", message, missing=missing)

    def can_read_ahead(self):
        return not self.outcomes.empty()

    async def items(self, get_connection):
        get_connection().caller.start(self)
        # The call ends even if the application keeps the iterator and stops reading it.
        self.result.add_done_callback(self.on_done)
        try:
            while outcome := await self.outcomes.get():
                yield outcome[0]
            await self.result
        finally:
            self.result.cancel()


class MembersPage(Call):
    __slots__ = ()

    def __init__(self, name, after, timeout):
        frame = {"op": "members", "queue": name, "limit": MEMBERS_PER_PAGE, "after": after}
        super().__init__(name, frame, timeout)

    def write(self, session, _timeout):
        session.send_control(self.body | {"id": self.id})

    cancel = Call.detach


class Caller(Channel):
    """The channel for calls and topics, with the calls in progress and their deadlines. Their number
    is not limited, because the broker cannot shed or reorder calls that wait in a client."""

    def __init__(self, connection):
        super().__init__(connection)
        self.calls = {}  # An ordered set.
        self.timer = DeadlineTimer(self.calls, self.expire)
        self.waiting_lists = None

    def start(self, call):
        call.caller = self
        call.result = Future(loop=self.loop)
        parent = current_request.get()
        call.is_nested = parent is not None and parent._calls is not None
        if call.timeout is None and parent:
            call.inherit(parent)
        if call.timeout is None:
            call.timeout = call.DEFAULT_TIMEOUT_S
        call.deadline = monotonic() + call.timeout
        self.calls[call] = None
        if self.waiting_lists:
            self.waiting_lists.on_started(call)
        if call.options:
            call.start_wait_limit()
        if call.timeout:
            self.submit(call, call.timeout, len(self.calls) == 1)
        if call.deadline < self.timer.earliest:
            self.timer.set(call.deadline)

    def remove(self, call):
        del self.calls[call]
        if call.options and call.options.timer:
            call.options.timer.cancel()
        if call.siblings:
            del call.siblings[call]
        if call.session:
            call.cancel()
        elif self.outbox:
            self.outbox.pop(call, None)
        if self.waiting_lists:
            self.waiting_lists.on_ended(call)
            if not self.calls:
                self.waiting_lists = None

    def add_waiting(self, call, due_at):
        self.waiting_lists = self.waiting_lists or WaitingLists(self.calls)
        self.waiting_lists.add(call, due_at)

    def expire(self, call):
        fail(call.result, call.timeout_error() if call.session else call.unsent_error())

    # Events

    def on_connected(self, session):
        self.connection.notify(self.settings.on_connected, session.url.text)

    def on_connect_failed(self, error):
        if not (self.last_error and self.last_error.code == error.code):
            log.warning("%s", error)
        if error.code != "unavailable":
            for call in self.outbox:
                fail(call.result, error)
            self.outbox.clear()
        if error.status in (401, 403) and not isinstance(error, HandshakeError):
            self.connection.on_token_rejected(error)

    def on_disconnected(self, _session, reason):
        self.connection.notify(self.settings.on_disconnected, reason)
        if self.waiting_lists:
            self.waiting_lists.release_all()

    def on_lost(self, session, reason):
        log.warning("lost the session with %s: %s", session.host, reason)

    def on_renewal_failed(self, _session, error):
        log.warning("cannot renew the token: %s", error)
