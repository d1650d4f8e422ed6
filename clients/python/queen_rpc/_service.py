"""Runs a handler for each call, within one limit for all of a service's sessions."""

import asyncio
import concurrent.futures
import threading
from collections import OrderedDict
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from inspect import isasyncgenfunction, iscoroutinefunction
from sys import maxsize
from time import monotonic
from uuid import uuid4

from ._calls import current_request
from ._handler import Handler, call_in_thread, is_awaitable
from ._handler_tasks import HandlerTasks
from ._job_threads import JobThreads
from ._members import CLOSE_TIMEOUT_S, SessionConsumer, SessionMember
from ._protocol import (
    CALL,
    CANCEL,
    CREDIT,
    EMPTY_BODY,
    END,
    ERROR,
    FAILURE,
    REPLY,
    ApplicationError,
    QueenError,
    clamp,
    encode_body,
    error_body,
    log,
)
from ._streams import GENERATOR_TYPES, PartSender
from ._timers import wait_while

SLOTS_MAX = 65_536
# An *outcome* is the type, name and body of a frame.
NO_RESULT = FAILURE, b"", EMPTY_BODY
END_OF_STREAM = END, b"", EMPTY_BODY
CLOSE_TIMED_OUT = "%r: close timed out; cancelled calls and streams: %d; raise the timeout of run or close"


def describe(error):
    if not isinstance(error, Exception):
        return repr(error)
    with suppress(Exception):
        # The text of a KeyError is only the key.
        if text := repr(error) if isinstance(error, KeyError) else str(error):
            return text
    return type(error).__name__


def is_cancellation(error):
    is_inherited = isinstance(error, QueenError) and error.code in ("cancelled", "timeout")
    return is_inherited or isinstance(error, (asyncio.CancelledError, concurrent.futures.CancelledError))


def ends_process(error):
    """In another thread, these would end only the event loop, and leave a process that serves nothing."""
    return isinstance(error, (KeyboardInterrupt, SystemExit)) and threading.current_thread() is threading.main_thread()


class RequestContext:
    """The second argument of a handler that has two required parameters."""

    __slots__ = ("deadline", "subject", "headers", "reply_headers", "cancelled")
    __slots__ += ("_worker", "_id", "_body", "_task", "_abandon_timer", "_calls")

    deadline: float
    """The `time.monotonic()` at which the caller stops waiting and the handler is cancelled."""
    subject: str | None
    """The subject of the caller's token, which the broker has verified."""
    headers: dict[str, str]
    reply_headers: dict[str, str]
    """Sent with the handler's result, or with its first part."""
    cancelled: bool
    """Whether the result is no longer needed. A blocking handler should then return."""

    def __init__(self, worker, id, timeout_ms, subject, body):
        self.deadline = monotonic() + timeout_ms / 1000
        self.subject = subject.decode() if subject else None
        self.reply_headers = {}
        self.cancelled = False
        self._worker = worker
        self._id = id
        self._body = body
        self._calls = {}  # The set of the calls to cancel with the handler, or None once it has ended.


class Worker(SessionMember):
    LEAVE = "unserve"

    def __init__(self, service, session):
        self.requests = {}  # Those that have no outcome yet, by id.
        self.senders = {}  # Of the requests whose generator is running, by id.
        self.inherited = {*service._running, *service._waiting}  # The requests of earlier workers.
        fields = {"busy": min(len(self.inherited), SLOTS_MAX)}
        if service._previous_member and not service._previous_member.session.is_open:
            fields["resumed"] = True
        super().__init__(service, session, fields)

    def on_data(self, kind, id, value, name, body):
        if kind == CALL:
            self.requests[id] = request = RequestContext(self, id, value, name, body)
            self.consumer._add(request)
        elif kind == CANCEL and (request := self.requests.get(id)):
            self.consumer._cancel(request)
        elif kind == CREDIT and (sender := self.senders.get(id)):
            sender.add_credit(value)

    async def stream(self, request, generator, threads):
        self.senders[request._id] = sender = PartSender(request)
        try:
            await sender.run(generator, threads)
        finally:
            del self.senders[request._id]

    def on_lost(self):
        for request in list(self.requests.values()):
            self.consumer._cancel(request)

    def send_outcome(self, id, outcome):
        """The caller must flush the session."""
        kind, name, body = outcome
        try:
            self.session.send_data(kind, id, self.id, 0, name, body)
        except QueenError as error:
            log.warning("cannot send a reply: %s", error)
            return self.send_outcome(id, (ERROR, b"", error_body(f"reply rejected: {error}")))
        del self.requests[id]
        if self.has_left:
            self.release()

    def release(self):
        if not self.requests:
            super().release()


class Service(SessionConsumer):
    """A running responder."""

    def __init__(self, connection, name, handler, concurrency, *, broadcast, label, blocking, abandon_after):
        if blocking and (iscoroutinefunction(handler) or isasyncgenfunction(handler)):
            raise TypeError("a blocking handler must be a plain function or generator")
        self._call_handler = Handler(handler).call
        self._concurrency = min(concurrency, SLOTS_MAX)
        self._abandon_after = clamp(abandon_after)
        fields = {"op": "serve", "queue": name, "slots": self._concurrency, "instance": uuid4().hex}
        if broadcast:
            fields["broadcast"] = uuid4().hex
        super().__init__(connection, fields, label)
        # The slots limit the threads. An abandoned handler keeps its thread, but not its slot.
        self._threads = JobThreads(connection.loop, maxsize) if blocking else None
        self._variables = copy_context()  # Each handler starts with those of `serve`.
        self._running = set()
        # An ordered set. While the service has two workers, requests can outnumber the slots.
        self._waiting = OrderedDict()
        self._tasks = HandlerTasks(connection.loop, self._count_ready, self._take_request, self._respond)
        self._is_thread_start_scheduled = False

    async def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Stops taking requests, and finishes those in progress.

        Cancels the handlers that remain after `timeout` seconds.
        Inside one of its handlers, this returns without waiting for them.
        """
        task = self._stop(monotonic() + clamp(timeout))
        if self._is_in_handler():
            await self._wait_while(lambda: self._leaving)
        else:
            await asyncio.shield(task)

    def _is_in_handler(self):
        return current_request.get() in self._running

    def _is_active(self):
        return not self._closing or self._leaving or self._waiting or any(not it.cancelled for it in self._running)

    def _join(self, session):
        return Worker(self, session)

    def _add(self, request):
        self._waiting[request] = None
        if not self._concurrency:  # The service has closed.
            self._cancel(request)
        else:
            self._schedule_start()

    def _schedule_start(self):
        """Starts nothing at once, because the same read may have the cancellation of a request."""
        if not self._threads:
            self._tasks.schedule()
        elif not self._is_thread_start_scheduled:
            self._is_thread_start_scheduled = True
            self._connection.loop.call_soon(self._start_in_threads, context=self._variables.copy())

    def _start_in_threads(self):
        self._is_thread_start_scheduled = False
        while request := self._take_request(None):
            call_handler = partial(call_in_thread, self._call_handler, request)
            self._threads.start(call_handler, partial(self._on_returned, request))

    def _on_returned(self, request, returned):
        """Only an awaitable or a generator gets a task. For any other result, `_respond` does not wait."""
        responding = self._respond(request, returned)
        if type(returned.value) in GENERATOR_TYPES or is_awaitable(returned.value):
            request._task = self._connection.loop.create_task(responding)
        else:
            with suppress(StopIteration):
                responding.send(None)

    def _count_ready(self):
        return min(len(self._waiting), self._concurrency - len(self._running))

    def _take_request(self, task):
        if self._waiting and len(self._running) < self._concurrency:
            request, _ = self._waiting.popitem(False)
            request._task = task
            self._running.add(request)
            current_request.set(request)
            return request

    async def _respond(self, request, returned=None):
        """`returned` is the ThreadCall of a blocking handler."""
        try:
            try:
                result = returned.result() if returned else self._call_handler(request)
                if is_awaitable(result):
                    result = await result
                if type(result) in GENERATOR_TYPES:
                    await request._worker.stream(request, result, self._threads)
                    result = END_OF_STREAM
            except ApplicationError as error:
                result = error
            if request.cancelled:
                outcome = NO_RESULT
            elif result is END_OF_STREAM:
                outcome = result
            elif isinstance(result, ApplicationError):
                body = error_body(str(result.message), result.data)
                outcome = ERROR, str(result.code).encode(), body
            else:
                outcome = REPLY, b"", encode_body(result, request.reply_headers)
        except BaseException as error:
            if isinstance(error, GeneratorExit) or ends_process(error):
                raise
            if request.cancelled and is_cancellation(error):
                outcome = NO_RESULT
            else:
                # A call with the inherited deadline can time out just before the handler is cancelled.
                if not (isinstance(error, QueenError) and monotonic() >= request.deadline):
                    log.exception("the handler of %r failed", self._fields["queue"])
                outcome = ERROR, b"", error_body(describe(error))
        request._calls = None
        if request.cancelled:
            request._abandon_timer.cancel()
        if request in self._running:
            self._complete(request, outcome)

    def _cancel(self, request):
        if request in self._waiting:
            del self._waiting[request]
            self._complete(request, NO_RESULT)
        elif not request.cancelled:
            request.cancelled = True
            for call in request._calls.copy():
                call.on_parent_cancelled()
            loop = self._connection.loop
            request._abandon_timer = loop.call_later(self._abandon_after, self._abandon, request)
            if not self._threads:
                request._task.cancel()
            elif sender := request._worker.senders.get(request._id):
                sender.changed.set()

    def _abandon(self, request):
        message = "abandoned a handler of %r that is still running %g s after its cancellation"
        log.warning(message, self._fields["queue"], self._abandon_after)
        if request in self._running:
            self._complete(request, NO_RESULT)

    def _complete(self, request, outcome):
        """Sends the outcome of the request, and frees its slot."""
        self._running.discard(request)
        request._task = None  # The task refers to the request.
        worker = request._worker
        worker.send_outcome(request._id, outcome)
        if self._running or self._waiting:
            worker.session.flush_soon()
        else:
            worker.session.flush()
        if worker is not self._member and self._member and request in self._member.inherited:
            self._member.inherited.remove(request)
            self._member.give_credit(1)
        if self._waiting:
            self._schedule_start()

    async def _wait_while(self, condition):
        # Another call of `close` can advance the deadline.
        deadline = self._close_deadline
        await wait_while(lambda: condition() and monotonic() < self._close_deadline, deadline)

    async def _finish(self):
        await self._wait_while(lambda: self._leaving or self._running or self._waiting)
        self._concurrency = 0
        if unfinished := sum(not request.cancelled for request in [*self._waiting, *self._running]):
            log.warning(CLOSE_TIMED_OUT, self._fields["queue"], unfinished)
        for request in [*self._waiting, *self._running]:
            self._cancel(request)
        for request in list(self._running):
            self._complete(request, NO_RESULT)
        if self._threads:
            self._threads.close()
        # Waits until the brokers have read the replies.
        sessions = [session for session in self._connection.caller.sessions if session.is_authenticated]
        pings = [session.execute({"op": "ping"}) for session in sessions]
        pings = asyncio.gather(*pings, return_exceptions=True)
        await self._wait_while(lambda: not pings.done())
