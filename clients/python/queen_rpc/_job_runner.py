"""Runs the handlers of one worker, and cancels them. A *failure* is the fields of a negative ack."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from inspect import iscoroutinefunction
from math import inf
from time import monotonic
from typing import Any

from ._handler import JobHandler, call_in_thread, is_awaitable
from ._handler_tasks import HandlerTasks
from ._job_threads import JobThreads, ThreadCall, is_exiting
from ._protocol import ApplicationError, PermanentError, QueenError, log
from ._service import describe, ends_process
from ._streams import GENERATOR_TYPES
from ._timers import DeadlineTimer

Failure = dict[str, str]

# A cancelled handler that still runs after this time is reported.
CANCEL_TIMEOUT_S = 1
ERROR_CHARACTERS_MAX = 1000
RETRY = {"status": "retry"}
# The job gets no ack, because its lease gives the process time to exit.
NOT_STOPPED = {"status": "running"}
NOT_STOPPED_WARNING = "%r: the handler of %s was cancelled but has not stopped; it keeps its slot until it does"

current_run: ContextVar["Run | None"] = ContextVar("current_run", default=None)


def describe_job(job: Any) -> str:
    return f"job {job.key!r} (partition {job.partition!r}, attempt {job.attempt})"


class Run:
    """One call of the handler."""

    __slots__ = ("job", "on_end", "task", "deadline", "failure")

    def __init__(self, job: Any, on_end: Callable[[Any, Failure | None], None]):
        self.job = job
        self.on_end = on_end
        self.task: asyncio.Task[Any] | None = None  # Of a handler that is not blocking, once it has started.
        self.deadline = inf
        self.failure: Failure | None = None  # The reason for its cancellation.


class JobRunner:
    def __init__(self, worker: Any, handler: Callable[[Any], Any], blocking: bool, timeout: float | None):
        if timeout is not None and not timeout > 0:
            raise ValueError("timeout must be a positive number of seconds")
        if blocking and iscoroutinefunction(handler):
            raise TypeError("a blocking handler must be a plain function")
        self._worker = worker
        self._loop: asyncio.AbstractEventLoop = worker._connection.loop
        self._call_handler: Callable[[Any], Any] = JobHandler(handler).call
        self._timeout = timeout
        self._threads = JobThreads(self._loop, worker._concurrency) if blocking else None
        self.running: dict[Run, None] = {}  # An ordered set of those that have not ended.
        self._unstarted: deque[Run] = deque()
        self._tasks = HandlerTasks(self._loop, self._unstarted.__len__, self._take, self._run)
        self._timer = DeadlineTimer(self.running, self._on_timeout)
        self._is_abandoned = False

    def start(self, job: Any, on_end: Callable[[Any, Failure | None], None]) -> Run:
        """Calls `on_end(job, failure)` once the handler has ended, so that it cannot overlap the job's next attempt."""
        run = Run(job, on_end)
        self.running[run] = None
        if self._timeout:
            run.deadline = monotonic() + self._timeout
            if run.deadline < self._timer.earliest:
                self._timer.set(run.deadline)
        if self._is_abandoned:
            self._end(run, RETRY)
        elif self._threads:
            copy_context().run(self._start_in_thread, run, self._threads)
        else:
            self._unstarted.append(run)
            self._tasks.schedule()
        return run

    def is_cancellable(self, run: Run) -> bool:
        return run in self.running and not run.failure

    def cancel(self, run: Run, failure: Failure) -> None:
        """The job ends with `failure`, whatever its handler does."""
        run.failure = RETRY if run.job.cancelled else failure
        run.job.cancelled = True
        if run.task:
            run.task.cancel()
        self._loop.call_later(CANCEL_TIMEOUT_S, self._report_if_running, run)

    def abandon(self) -> None:
        """Cancels all handlers, and ends their jobs without waiting for them."""
        self._is_abandoned = True
        for run in list(self.running):
            if not run.failure:
                self.cancel(run, RETRY)
            self._end(run, RETRY if run.failure is RETRY else NOT_STOPPED)
        if self._threads:
            self._threads.close()

    def report_failure(self, job: Any, error: BaseException) -> Failure:
        """Logs the error. Returns the failure, with its text in a form that the broker can store."""
        text = describe(error)[:ERROR_CHARACTERS_MAX].replace("\0", "?").encode(errors="replace").decode()
        kind = type(error).__name__
        log.error("%r: %s failed with %s: %s", self._worker._queue, describe_job(job), kind, text, exc_info=error)
        return {"status": "dlq" if isinstance(error, PermanentError) else "failed", "error": text}

    def _on_timeout(self, run: Run) -> None:
        if self.is_cancellable(run):
            error = TimeoutError(f"the handler timed out after {self._timeout:g} s")
            self.cancel(run, RETRY if run.job.cancelled else self.report_failure(run.job, error))

    def _report_if_running(self, run: Run) -> None:
        if run in self.running:
            log.error(NOT_STOPPED_WARNING, self._worker._queue, describe_job(run.job))
            self._worker._isolation.stop_waiting_for(run.job)

    def _take(self, task: "asyncio.Task[Any] | None") -> Run | None:
        if not self._unstarted:
            return None
        run = self._unstarted.popleft()
        run.task = task
        current_run.set(run)
        return run

    def _start_in_thread(self, run: Run, threads: JobThreads) -> None:
        current_run.set(run)
        call = threads.start(partial(call_in_thread, self._call_handler, run.job), partial(self._on_returned, run))
        # While the interpreter waits for the running handlers, every further job would fail.
        if is_exiting() and isinstance(call.error, RuntimeError):
            run.job.cancelled = True
            self._worker._on_main_thread_ended()

    def _on_returned(self, run: Run, returned: ThreadCall) -> None:
        """Only an error or an awaitable gets a task. For any other result, `_run` does not wait."""
        running = self._run(run, returned)
        if returned.error is not None or is_awaitable(returned.value):
            self._loop.create_task(running)
        else:
            with suppress(StopIteration):
                running.send(None)

    async def _run(self, run: Run, returned: ThreadCall | None = None) -> None:
        """`returned` is the ended call of a blocking handler."""
        job, failure = run.job, None
        try:
            if returned:
                result = returned.result()
            else:
                result = None if run.failure else self._call_handler(job)
            if is_awaitable(result):
                result = await result
            if type(result) in GENERATOR_TYPES:
                raise TypeError("the handler of a job must not be a generator")
            if isinstance(result, (ApplicationError, PermanentError)):
                raise result
        except BaseException as error:
            if isinstance(error, GeneratorExit) or ends_process(error):
                raise
            if isinstance(error, QueenError):
                with suppress(asyncio.CancelledError):
                    await self._worker._wait_for_store(job, error)
            if not job.cancelled:
                failure = self.report_failure(job, error)
        self._end(run, failure)

    def _end(self, run: Run, failure: Failure | None) -> None:
        if run in self.running:
            del self.running[run]
            job = run.job
            job._is_closed = True
            run.task = None  # The task refers to the run.
            if job.cancelled and failure is not NOT_STOPPED:
                failure = run.failure or RETRY
            run.on_end(job, failure)
