"""Services and subscriptions, which stay subscribed to a queue as sessions come and go."""

import asyncio
from collections import deque
from contextlib import suppress
from contextvars import ContextVar, copy_context
from inspect import isawaitable, signature
from time import monotonic
from types import CoroutineType
from typing import Any
from uuid import uuid4

from orjson import Fragment, dumps

from ._connection import CLOSED
from ._protocol import (
    TRANSIENT_CODES, TTL_MARGIN_MS, ApplicationError, GapError, QueenError,
    clamp, encode, encode_body, encode_error, fail, headers_of, log, payload_of,
)
from ._timers import Backoff, DeadlineTimer, wait_while

CLOSE_TIMEOUT_S = 30
DEFAULT_TIMEOUT_MS = 30_000
BUFFER_MESSAGES = 512
# A subscriber gives credit for this many messages at a time.
CREDIT_STEP = 128
# How often a closing subscription checks whether another `close` has advanced its deadline.
CLOSE_POLL_INTERVAL_S = 1
GAP = object()

current_request = ContextVar("current_request", default=None)


def is_in_handler_of(services):
    request = current_request.get()
    return any(request in service._running for service in services if isinstance(service, Service))


class Consumer:
    """A subclass provides `_capacity`, `_on_messages` and `_finish`."""

    def __init__(self, connection, fields, label):
        dumps(fields)  # Raises TypeError to the caller, instead of in the task.
        self._connection = connection
        self._fields = fields if label is None else {**fields, "label": Fragment(encode(label))}
        self._started = connection.loop.create_future()
        self._subscription = self._closing = None
        self._unsubscribes = set()

    async def _start(self):
        """Returns once the first subscription is confirmed."""
        self._connection.consumers[self] = None
        self._task = self._connection.loop.create_task(self._stay_subscribed())
        try:
            await self._started
        except BaseException:
            self._stop(monotonic() + CLOSE_TIMEOUT_S)
            raise
        return self

    async def _stay_subscribed(self):
        backoff = Backoff()
        while not self._connection.closed_error:
            await backoff.wait()
            try:
                session = await self._connection.connect()
                self._subscription, result = session.subscribe(self)
                await result
                self._on_subscribed(self._subscription)
                if not self._started.done():
                    self._started.set_result(None)
                if error := await self._subscription.ended:
                    raise error
            except QueenError as error:
                will_pass = error.code in TRANSIENT_CODES or (error.status or 500) >= 500
                if not (will_pass or self._started.done()):
                    return fail(self._started, error)
                if self._subscription and error.status:  # The connection logs its own errors.
                    log.warning("subscription to %r: %s; retrying", self._fields["queue"], error)
            self._unsubscribe()
        fail(self._started, self._connection.closed_error)

    def _on_subscribed(self, subscription):
        pass

    def _on_gap(self, subscription):
        pass

    def _unsubscribe(self):
        subscription, self._subscription = self._subscription, None
        if subscription and subscription.session.is_open:
            self._unsubscribes.add(result := subscription.session.unsubscribe(subscription))
            result.add_done_callback(self._unsubscribes.discard)

    def _give_credit(self):
        if subscription := self._subscription:
            subscription.session.credit_due.add(subscription)
            subscription.session.flush()

    def _stop(self, deadline):
        """Returns the task that closes this consumer. The earliest deadline applies."""
        if self._closing:
            self._close_deadline = min(self._close_deadline, deadline)
            return self._closing
        self._close_deadline = deadline
        self._task.cancel()
        self._unsubscribe()
        fail(self._started, CLOSED)
        self._closing = self._connection.loop.create_task(self._finish())
        self._closing.add_done_callback(lambda _: self._connection.consumers.pop(self))
        return self._closing

    async def _wait_while(self, condition):
        # Another call of `close` can advance the deadline.
        deadline = self._close_deadline
        await wait_while(lambda: condition() and monotonic() < self._close_deadline, deadline)

    async def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Stops receiving. A subscription still yields the messages that it has received.

        A service finishes its requests, and cancels those that remain after `timeout` seconds.
        Inside one of its handlers, this returns without waiting for them.
        """
        task = self._stop(monotonic() + clamp(timeout))
        if is_in_handler_of([self]):
            await self._wait_while(lambda: self._unsubscribes)
        else:
            await asyncio.shield(task)


class RequestContext:
    """The second argument of a handler that has two required parameters."""

    __slots__ = ("deadline", "reply_headers", "_envelope", "_session", "_target", "_task")

    deadline: float
    """The `time.monotonic()` at which the caller stops waiting and the handler is cancelled."""
    reply_headers: dict[str, str]
    """Sent with the handler's result."""

    def __init__(self, session, message):
        self._envelope = envelope = message["payload"]
        self._session = session
        fields = b'"queue":%b,"payload":{"id":%b'
        self._target = fields % (dumps(envelope["replyTo"]), dumps(envelope["id"]))
        ttl_ms = message["ttlMs"] + TTL_MARGIN_MS if "ttlMs" in message else None
        timeout_ms = envelope.get("timeoutMs", ttl_ms or DEFAULT_TIMEOUT_MS)
        if ttl_ms and ttl_ms < timeout_ms:
            timeout_ms = ttl_ms
        self.deadline = monotonic() + clamp(timeout_ms / 1000)
        self.reply_headers = {}

    @property
    def headers(self) -> dict[str, str]:
        """The headers of the request."""
        return headers_of(self._envelope)


def subscriber_name():
    return f"subscriber.{uuid4().hex}"


def takes_context(handler):
    def accepts(count, **options):
        try:
            return bool(signature(handler, **options).bind(*range(count)))
        except (TypeError, ValueError):  # Some built-in functions have no signature.
            return False

    # A decorator may supply the second argument itself.
    return accepts(2) and accepts(2, follow_wrapped=False) and not accepts(1)


def describe(error):
    with suppress(Exception):
        # The text of a KeyError is only the key.
        if text := repr(error) if isinstance(error, KeyError) else str(error):
            return text
    return type(error).__name__


class Service(Consumer):
    """A running responder."""

    def __init__(self, connection, queue, handler, concurrency, broadcast, label):
        self._takes_context = takes_context(handler)
        fields = {"subscriber": subscriber_name(), "responder": True} if broadcast else {}
        super().__init__(connection, {"queue": queue, **fields}, label)
        self._is_broadcast = broadcast
        self._handler = handler
        self._concurrency = concurrency
        self._variables = copy_context()  # Each handler starts with those of `serve`.
        self._running = set()
        # While the service moves, two sessions have credit, so requests can outnumber the slots.
        self._waiting = deque()
        self._is_start_scheduled = False
        self._starts = 0  # Calls of `_start_handlers`.
        self._timer = DeadlineTimer(self._running, self._expire)

    def _capacity(self):
        return self._concurrency - len(self._running) - len(self._waiting)

    def _on_messages(self, subscription, messages):
        session = subscription.session
        unused_credit = len(messages)
        malformed = 0
        for message in messages:
            try:
                request = RequestContext(session, message)
            except (KeyError, TypeError, ArithmeticError):
                malformed += 1
                continue
            # The caller counts only broadcast workers, so another reply would displace theirs.
            if self._is_broadcast or request._envelope.get("broadcast") is not True:
                self._waiting.append(request)
                session.users += 1
                unused_credit -= 1
        if malformed:
            log.warning("skipped %d messages that are not requests", malformed)
        if unused_credit:
            self._give_credit()
        if len(self._waiting) > 1:
            self._variables.copy().run(self._connection.loop.create_task, self._share_task())
            self._start_handlers_soon()
        else:
            self._variables.copy().run(self._start_handlers)

    async def _share_task(self):
        """Runs handlers until one waits or sets a context variable. A task costs more than a short
        handler. `_start_handlers` runs next, and gives each remaining request a task of its own."""
        task = asyncio.current_task()
        starts = self._starts
        while self._starts == starts and self._waiting and len(self._running) < self._concurrency:
            request = self._take_request()
            request._task = task
            current_request.set(request)
            variables = copy_context()
            await self._respond(request)
            if copy_context() != variables:
                break

    def _start_handlers_soon(self):
        if not self._is_start_scheduled:
            self._is_start_scheduled = True
            self._connection.loop.call_soon(self._start_handlers, context=self._variables.copy())

    def _start_handlers(self):
        self._is_start_scheduled = False
        self._starts += 1
        while self._waiting and len(self._running) < self._concurrency:
            request = self._take_request()
            request._task = self._connection.loop.create_task(self._respond(request))

    def _take_request(self):
        request = self._waiting.popleft()
        self._running.add(request)
        if request.deadline < self._timer.earliest:
            self._timer.set(request.deadline)
        return request

    async def _respond(self, request):
        current_request.set(request)
        try:
            payload = payload_of(request._envelope)
            try:
                if self._takes_context:
                    result = self._handler(payload, request)
                else:
                    result = self._handler(payload)
                if type(result) is CoroutineType or isawaitable(result):
                    result = await result
            except ApplicationError as error:
                result = error
            if isinstance(result, ApplicationError):
                fields = {"error": str(result.message), "code": str(result.code)}
                body = encode({**fields, "data": result.data})[1:-1]
            else:
                body = encode_body(result, request.reply_headers)
        except (GeneratorExit, KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:
            if request in self._running or not isinstance(error, asyncio.CancelledError):
                log.exception("the handler of %r failed", self._fields["queue"])
            body = encode_error(describe(error))
        self._complete(request, body)

    def _expire(self, request):
        log.warning("cancelled a handler of %r at its deadline", self._fields["queue"])
        request._task.cancel()
        self._complete(request, None)

    def _complete(self, request, body):
        """Frees the slot, even if the handler continues. The reply and the credit share a write."""
        if request not in self._running:
            return
        self._running.remove(request)
        request._task = None  # The task refers to the request.
        session = request._session
        session.users -= 1
        if self._subscription and self._subscription.session is session:
            session.credit_due.add(self._subscription)
        else:
            self._give_credit()
        if body:
            reply = request._target, request.deadline, body
            if session.is_retired or self._closing:
                self._connection.deliver_reply(session, reply)
            else:
                session.send_reply(reply)
        if self._running or self._waiting:
            session.flush_soon()
        else:
            session.flush()
        if session.is_retired:
            session.close_if_drained()
        if self._waiting and not self._connection.closed_error:
            self._start_handlers_soon()

    async def _finish(self):
        replies = self._connection.reply_tasks
        await self._wait_while(lambda: self._unsubscribes or self._running or replies)
        self._concurrency = 0
        for request in self._running:
            request._task.cancel()
        self._running.update(self._waiting)
        self._waiting.clear()
        for request in list(self._running):
            self._complete(request, encode_error("the service was closed"))


class Subscription(Consumer):
    """An asynchronous iterator over published payloads, which ends once it is closed and drained.

    Where messages may be missing, iteration calls `on_gap`, or raises GapError if there is none.
    """

    def __init__(self, connection, queue, label, on_gap):
        super().__init__(connection, {"queue": queue, "subscriber": subscriber_name()}, label)
        self._gap_callback = on_gap
        self._received = deque()  # Payloads and gaps.
        self._readable = asyncio.Event()
        self._source_id = 0  # The latest subscription that the broker has confirmed or served.
        self._is_closed = False

    def __aiter__(self) -> "Subscription":
        return self

    async def __anext__(self) -> Any:
        while self._received or not self._is_closed:
            if self._subscription and self._capacity() - self._subscription.credit >= CREDIT_STEP:
                self._give_credit()
            if not self._received:
                self._readable.clear()
                await self._readable.wait()
            elif (item := self._received.popleft()) is GAP:
                await self._report_gap()
            else:
                return item
        raise StopAsyncIteration

    async def _report_gap(self):
        if self._gap_callback is None:
            raise GapError("gap", f"messages of {self._fields['queue']!r} may be missing")
        try:
            if isawaitable(result := self._gap_callback()):
                await result
        except asyncio.CancelledError:
            # A timeout around `anext` must not hide the gap.
            if not (self._received and self._received[0] is GAP):
                self._received.appendleft(GAP)
            raise

    def _capacity(self):
        return BUFFER_MESSAGES - len(self._received)

    def _on_subscribed(self, subscription):
        if subscription.id > self._source_id:
            if self._source_id:
                self._add_gap()
            self._source_id = subscription.id

    def _accepts(self, subscription):
        # Messages can arrive before the task has seen the result of `subscribe`.
        self._on_subscribed(subscription)
        return subscription.id == self._source_id and not self._is_closed

    def _on_messages(self, subscription, messages):
        if self._accepts(subscription):
            self._received += [message["payload"] for message in messages]
            self._readable.set()

    def _on_gap(self, subscription):
        if self._accepts(subscription):
            self._add_gap()

    def _add_gap(self):
        if not (self._received and self._received[-1] is GAP):
            self._received.append(GAP)
            self._readable.set()

    async def _finish(self):
        # Thousands of subscriptions can close together, which is too many for `_wait_while`.
        while self._unsubscribes and (left_s := self._close_deadline - monotonic()) > 0:
            await asyncio.wait(self._unsubscribes, timeout=min(left_s, CLOSE_POLL_INTERVAL_S))
        self._is_closed = True
        self._readable.set()
