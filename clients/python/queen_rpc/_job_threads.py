"""Runs the blocking handlers of a worker or service, with few switches between threads.

`run_in_executor` wakes a thread for each call, and the loop for each result, which costs more than a short handler.
Here, a thread runs calls until none is left. Before it starts one, it wakes a *spare* thread for the others,
so no call waits for a handler that blocks.
"""

import concurrent.futures.thread
import threading
from asyncio import AbstractEventLoop, Future
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from typing import Any

# A thread without calls waits this long before it returns to the executor, from which waking it costs more.
# The interpreter's exit waits for it meanwhile.
IDLE_TIME_S = 0.05


def is_exiting() -> bool:
    """Whether the interpreter waits for the executors. No public flag shows this, and the main thread counts as alive."""
    return concurrent.futures.thread._shutdown


class ThreadCall:
    """The function and `on_end` each see the context variables of the code that has created the call."""

    def __init__(self, function: Callable[[], Any], on_end: Callable[["ThreadCall"], None]):
        self.function = function
        self.on_end = on_end
        self.variables = copy_context()
        self.is_withdrawn = False
        self.value: Any = None
        self.error: BaseException | None = None

    def result(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value


class JobThreads:
    def __init__(self, loop: AbstractEventLoop, threads_max: int):
        self._loop = loop
        self._executor = ThreadPoolExecutor(threads_max, "queen_rpc")
        self._lock = threading.Lock()
        self._unstarted: deque[ThreadCall] = deque()
        self._has_spare = self._is_closed = False
        self._idle: list[threading.Lock] = []  # Each idle thread waits for the release of one of these.
        self._ended: list[ThreadCall] = []  # While there are any, the loop has been told.

    def start(self, function: Callable[[], Any], on_end: Callable[[ThreadCall], None]) -> ThreadCall:
        """Calls `on_end` later, in the loop. If no thread can start, the call already has a RuntimeError."""
        call = ThreadCall(function, on_end)
        try:
            with self._lock:
                self._wake_spare()
                self._unstarted.append(call)
        except RuntimeError as error:
            call.error = error
            self._end(call)
        return call

    async def run(self, function: Callable[[], Any]) -> Any:
        """A cancellation withdraws a call that has not started."""

        def on_end(_call: ThreadCall) -> None:
            if not ended.done():
                ended.set_result(None)

        ended: Future[None] = self._loop.create_future()
        call = self.start(function, on_end)
        try:
            await ended
        finally:
            call.is_withdrawn = True
        return call.result()

    def close(self) -> None:
        self._is_closed = True
        self._executor.shutdown(wait=False)

    def _wake_spare(self) -> None:
        if self._has_spare:
            return
        if self._idle and not (self._is_closed or is_exiting()):
            self._idle.pop().release()
        else:
            self._executor.submit(self._run_calls)
        self._has_spare = True

    def _run_calls(self) -> None:
        wakeup = threading.Lock()
        wakeup.acquire()
        is_spare = True
        while True:
            if call := self._take_call(is_spare, wakeup):
                is_spare = False
                self._run_call(call)
            elif not (is_spare := self._wait_as_idle(wakeup)):
                return

    def _run_call(self, call: ThreadCall) -> None:
        if call.is_withdrawn:
            return
        try:
            call.value = call.variables.copy().run(call.function)
        except BaseException as error:
            call.error = error
        self._end(call)

    def _take_call(self, is_spare: bool, wakeup: threading.Lock) -> ThreadCall | None:
        """Without a call, the thread is idle."""
        with self._lock:
            if is_spare:
                self._has_spare = False
            if not self._unstarted:
                self._idle.append(wakeup)
                return None
            if len(self._unstarted) > 1:
                with suppress(RuntimeError):  # The threads that exist then run the others.
                    self._wake_spare()
            return self._unstarted.popleft()

    def _wait_as_idle(self, wakeup: threading.Lock) -> bool:
        """Returns whether the thread has been made the spare."""
        if wakeup.acquire(timeout=IDLE_TIME_S):
            return True
        with self._lock:
            if wakeup in self._idle:
                self._idle.remove(wakeup)
                return False
        return wakeup.acquire()

    def _end(self, call: ThreadCall) -> None:
        with self._lock:
            is_first = not self._ended
            self._ended.append(call)
        if is_first:
            with suppress(RuntimeError):  # The loop has been closed.
                self._loop.call_soon_threadsafe(self._deliver)

    def _deliver(self) -> None:
        with self._lock:
            ended, self._ended = self._ended, []
        for call in ended:
            try:
                call.variables.run(call.on_end, call)
            except Exception as error:  # The other calls must still end.
                self._loop.call_exception_handler({"message": "cannot end a blocking handler", "exception": error})
