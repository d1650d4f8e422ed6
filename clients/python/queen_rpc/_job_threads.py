"""Runs the blocking handlers of a worker or service, with few switches between threads.

`run_in_executor` wakes a thread for each call, and the loop for each result, which costs more than a short handler.
Here, a thread runs calls until none is left. Before it starts one, it wakes a *spare* thread for the others,
so no call waits for a handler that blocks.
"""

import threading
from asyncio import AbstractEventLoop, Future
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NamedTuple


class Call(NamedTuple):
    function: Callable[[], Any]
    future: "Future[Any]"


class JobThreads:
    def __init__(self, loop: AbstractEventLoop, threads_max: int):
        self._loop = loop
        self._executor = ThreadPoolExecutor(threads_max, "queen_rpc")
        self._lock = threading.Lock()
        self._unstarted: deque[Call] = deque()
        self._has_spare = False
        # Each future, with its result or error. While there are any, the loop has been told.
        self._ended: list[tuple[Future[Any], Any, BaseException | None]] = []

    def run(self, function: Callable[[], Any]) -> "Future[Any]":
        """Raises RuntimeError if no thread can start. Cancelling the future withdraws a call that has not started."""
        future = self._loop.create_future()
        with self._lock:
            self._wake_spare()
            self._unstarted.append(Call(function, future))
        return future

    def close(self) -> None:
        self._executor.shutdown(wait=False)

    def _wake_spare(self) -> None:
        if not self._has_spare:
            self._executor.submit(self._run_calls)
            self._has_spare = True

    def _run_calls(self) -> None:
        is_spare = True
        while call := self._take_call(is_spare):
            is_spare = False
            if call.future.cancelled():
                continue
            try:
                self._end(call.future, call.function(), None)
            except BaseException as error:
                self._end(call.future, None, error)

    def _take_call(self, is_spare: bool) -> Call | None:
        with self._lock:
            if is_spare:
                self._has_spare = False
            if len(self._unstarted) > 1:
                with suppress(RuntimeError):  # The threads that exist then run the others.
                    self._wake_spare()
            return self._unstarted.popleft() if self._unstarted else None

    def _end(self, future: "Future[Any]", result: Any, error: BaseException | None) -> None:
        with self._lock:
            is_first = not self._ended
            self._ended.append((future, result, error))
        if is_first:
            with suppress(RuntimeError):  # The loop has been closed.
                self._loop.call_soon_threadsafe(self._deliver)

    def _deliver(self) -> None:
        with self._lock:
            ended, self._ended = self._ended, []
        for future, result, error in ended:
            if future.cancelled():
                continue
            if error is None:
                future.set_result(result)
            else:
                future.set_exception(error)
