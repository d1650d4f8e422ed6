"""Subscriptions, and the part of a service that stays registered as sessions come and go.

A `SessionConsumer` is the object that the application holds. It has a `SessionMember` on each session.
"""

import asyncio
from collections import deque
from collections.abc import Sized
from inspect import isawaitable
from time import monotonic
from typing import Any, NamedTuple

from orjson import Fragment, dumps

from ._connection import CLOSED
from ._protocol import (
    CREDIT,
    EMPTY_BODY,
    GAP,
    MESSAGE,
    TTL,
    GapError,
    QueenError,
    clamp,
    decode,
    encode,
    fail,
    is_user_limit,
    log,
)
from ._timers import Backoff

CLOSE_TIMEOUT_S = 70
BUFFER_MESSAGES = 512
# A subscriber gives credit for this many messages at a time.
CREDIT_STEP = 128
# How often a closing subscription checks whether another `close` has advanced its deadline.
CLOSE_POLL_INTERVAL_S = 1
MISSING = object()  # Stands for a gap.


class Message(NamedTuple):
    """`subject` is that of the publishing session's token, which the broker has verified."""

    payload: Any
    subject: str | None


def gap_error(topic: str) -> GapError:
    return GapError("gap", f"messages of {topic!r} may be missing")


class SessionMember:
    """A worker or subscriber. A subclass provides `on_data`, and `LEAVE`, its last frame."""

    def __init__(self, consumer, session, fields):
        self.consumer = consumer
        self.session = session
        self.id = next(session.ids)
        session.members[self.id] = self
        self.is_leaving = self.has_left = False
        # Resolves to the broker's error, or to None if the session was retired.
        self.ended = session.loop.create_future()
        self.joined = session.execute({"id": self.id} | fields | consumer._fields)

    def leave(self):
        """Calls or messages can still arrive until the broker has confirmed this."""
        if not self.is_leaving:
            self.is_leaving = True
            result = self.session.execute({"op": self.LEAVE, "member": self.id})
            self.consumer._leaving.add(result)
            result.add_done_callback(self.on_left)

    def on_left(self, result):
        result.exception()  # It fails only if the session has ended.
        self.consumer._leaving.remove(result)
        self.has_left = True
        self.release()

    def release(self):
        self.session.members.pop(self.id, None)
        self.session.close_if_drained()

    def give_credit(self, credit):
        self.session.send_data(CREDIT, 0, self.id, credit, b"", EMPTY_BODY)
        self.session.flush()

    def end(self, error):
        if not self.ended.done():
            self.ended.set_result(error)

    def on_retired(self):
        self.end(None)

    def on_lost(self):
        pass


class Consumer:
    """Runs until it or its client is closed. A subclass provides `_run`, `_on_stopping` and `_finish`."""

    def __init__(self, connection):
        self._connection = connection
        self._started = connection.loop.create_future()
        self._closing = None

    async def _start(self):
        """Returns once `_run` has resolved `_started`."""
        self._connection.consumers[self] = None
        self._task = self._connection.loop.create_task(self._run())
        try:
            await self._started
        except BaseException:
            self._stop(monotonic() + CLOSE_TIMEOUT_S)
            raise
        return self

    def _is_in_handler(self):
        return False

    def _is_active(self):
        """Whether a handler that is not cancelled is running, or may still start."""
        return False

    def _stop(self, deadline):
        """Returns the task that closes this consumer. The earliest deadline applies."""
        if self._closing:
            self._close_deadline = min(self._close_deadline, deadline)
            return self._closing
        self._close_deadline = deadline
        self._on_stopping()
        fail(self._started, CLOSED)
        self._closing = self._connection.loop.create_task(self._finish())
        self._closing.add_done_callback(lambda _: self._connection.consumers.pop(self))
        return self._closing


class SessionConsumer(Consumer):
    """A subclass provides `_join(session)`, which returns a SessionMember, and `_finish`."""

    def __init__(self, connection, fields, label):
        dumps(fields)  # Raises TypeError to the caller, instead of in the task.
        super().__init__(connection)
        self._fields = fields if label is None else {**fields, "label": Fragment(encode(label))}
        self._member = None
        self._previous_member = None  # It stays on a stopping broker until another has joined.
        self._leaving = set()  # Futures of the results of `SessionMember.leave`.

    async def _run(self):
        backoff = Backoff()
        while not self._connection.closed_error:
            await backoff.wait()
            self._member = None
            try:
                self._member = self._join(await self._connection.caller.connect())
                await self._member.joined
                self._on_joined(self._member)
                if error := await self._member.ended:
                    raise error
            except QueenError as error:
                status = error.status or 500
                if self._member:
                    self._member.leave()
                is_rejected = (status < 500 and status != 429) or is_user_limit(error)
                if is_rejected and not self._started.done():
                    return fail(self._started, error)
                if self._member and error.status:  # The connection logs its own errors.
                    log.warning("%r: %s; retrying", self._fields["queue"], error)
        fail(self._started, self._connection.closed_error)

    def _on_joined(self, member):
        if self._previous_member:
            self._previous_member.leave()
        self._previous_member = member
        if not self._started.done():
            self._started.set_result(None)

    def _on_stopping(self):
        self._task.cancel()
        for member in filter(None, [self._previous_member, self._member]):
            member.leave()


class Subscriber(SessionMember):
    LEAVE = "unsubscribe"

    def __init__(self, subscription, session, credit):
        super().__init__(subscription, session, {"credit": credit})
        self.credit = credit
        self.clock = session.clock

    def raise_credit(self, credit):
        if credit - self.credit >= CREDIT_STEP and not self.is_leaving:
            self.give_credit(credit - self.credit)
            self.credit = credit

    def on_data(self, kind, id, value, name, body):
        if kind == MESSAGE:
            self.credit -= 1
            expires_at = (id * 2**32 + value) / 1000 + self.clock.offset_s if body[0] & TTL else None
            self.consumer._receive(self, (body[2], name, expires_at))
        elif kind == GAP:
            self.consumer._receive(self, MISSING)

    def on_retired(self):
        super().on_retired()
        self.leave()


class Subscription(SessionConsumer):
    """An asynchronous iterator over published payloads, which ends once it is closed and drained.

    Where messages may be missing, iteration calls `on_gap`, or raises GapError if there is none.
    That includes the messages that have expired before they are read.
    """

    def __init__(self, connection, fields, label=None, on_gap=None, with_subject=False):
        super().__init__(connection, fields, label)
        self._gap_callback = on_gap
        self._with_subject = with_subject
        self._received = deque()  # Gaps, and tuples of an encoded payload, a subject, and any time of expiry.
        self._expires_at = None  # Of the message that was taken last.
        self._read_ahead: Sized = ()  # The items that `SyncClient` has taken for its readers, which count as buffered.
        self._readable = asyncio.Event()
        # The latest subscriber, and the latest that is known to have started.
        self._latest = self._source = None
        self._is_closed = False

    def __aiter__(self) -> "Subscription":
        return self

    async def __anext__(self) -> Any:
        while self._received or not self._is_closed:
            if self._member:
                self._member.raise_credit(BUFFER_MESSAGES - len(self._received) - len(self._read_ahead))
            if not self._received:
                self._readable.clear()
                await self._readable.wait()
            elif (item := self._take()) is MISSING:
                await self._report_gap()
            else:
                return item
        raise StopAsyncIteration

    async def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Stops receiving. Iteration still yields the messages that have been received."""
        await asyncio.shield(self._stop(monotonic() + clamp(timeout)))

    async def __aenter__(self) -> "Subscription":
        return self

    async def __aexit__(self, *_exception) -> None:
        await self.close()

    def _take(self):
        """A message that has expired or cannot be decoded counts as a gap."""
        if (item := self._received.popleft()) is MISSING:
            return self._skip_missing()
        text, subject, self._expires_at = item
        if self._expires_at and self._expires_at < monotonic():
            return self._skip_missing()
        try:
            payload = decode(text)
            return Message(payload, subject.decode() or None) if self._with_subject else payload
        except (ValueError, RecursionError) as error:
            log.warning("cannot decode a message of %r: %r", self._fields["queue"], error)
            return MISSING

    def _skip_missing(self):
        """Merges the gaps and expired messages that follow a gap."""
        received, now = self._received, monotonic()
        while received and (received[0] is MISSING or (received[0][2] or now) < now):
            received.popleft()
        return MISSING

    def _take_waiting(self, limit):
        """Returns up to `limit` messages that precede any gap, each with its time of expiry. Gives no credit."""
        items, received = [], self._received
        for _ in range(min(limit, len(received))):
            if (item := self._take()) is MISSING:
                received.appendleft(MISSING)
                break
            items.append((item, self._expires_at))
        return items

    async def _report_gap(self):
        if self._gap_callback is None:
            raise gap_error(self._fields["queue"])
        try:
            if isawaitable(result := self._gap_callback()):
                await result
        except asyncio.CancelledError:
            # A timeout around `anext` must not hide the gap.
            if not (self._received and self._received[0] is MISSING):
                self._received.appendleft(MISSING)
            raise

    def _join(self, session):
        credit = BUFFER_MESSAGES - len(self._received) - len(self._read_ahead)
        self._latest = Subscriber(self, session, max(0, credit))
        return self._latest

    def _on_joined(self, subscriber):
        super()._on_joined(subscriber)
        self._confirm()

    def _receive(self, subscriber, item):
        # The latest subscriber can receive the same messages, and its gap covers the others.
        if subscriber is self._latest and not self._is_closed:
            # Messages can arrive before the task has seen the result of `subscribe`.
            self._confirm()
            self._add(item)

    def _confirm(self):
        if self._source not in (None, self._latest):
            self._add(MISSING)
        self._source = self._latest

    def _add(self, item):
        if not (item is MISSING and self._received and self._received[-1] is MISSING):
            self._received.append(item)
            self._readable.set()

    async def _finish(self):
        # Thousands of subscriptions can close together, which is too many for `wait_while`.
        while self._leaving and (left_s := self._close_deadline - monotonic()) > 0:
            await asyncio.wait(self._leaving, timeout=min(left_s, CLOSE_POLL_INTERVAL_S))
        self._is_closed = True
        self._readable.set()
