"""Passes the items of an asynchronous iterator to threads that can be interrupted.

A signal handler can raise at the start of a function, after a call, and at a jump. A reader therefore
finds an item without changing anything, and removes it with `del`, which is none of those.
"""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextvars import Context
from time import monotonic
from typing import Any

from ._loop_thread import FORKED, REPORT_DELAY_S, SIGNAL_CHECK_INTERVAL_S, LoopThread
from ._members import Subscription, gap_error
from ._protocol import GapError, QueenError

# A switch between threads costs as much as dozens of items. Further items stay in the iterator, which limits
# them through the broker's flow control. This must leave a subscription room for its `CREDIT_STEP`.
READ_AHEAD_ITEMS = 256
# The key of a gap that a reader has put back. It precedes all other items.
RETURNED_GAP = -1

# An item, and when it expires, if it does.
Entry = tuple[Any, float | None]


def is_missing(entry: Entry | None) -> bool:
    """Whether it is a gap, or a message that has expired."""
    item, expires_at = entry or (None, None)
    return isinstance(item, GapError) or (expires_at is not None and expires_at < monotonic())


class Inbox:
    """An item is a value of the iterator, or an exception that it has raised."""

    def __init__(self, loop: LoopThread, name: str, source: AsyncIterator[Any]) -> None:
        # By position. Unlike with a deque, `del` fails if another reader has taken the item.
        self.items: dict[int, Entry] = {}
        self._start = 0  # No item has a lower position. Readers may set it back, which is harmless.
        self._end = 0
        self._loop = loop
        self._name = name
        self._source = source
        if isinstance(source, Subscription):
            source._read_ahead = self.items
        self._task: asyncio.Task[None] | None = None
        self._is_paused = True  # Whether the source may have items that only `_resume` would fetch.
        self._has_ended = False
        # A lock for each reader that waits. `SimpleQueue.get` can block for ever despite its timeout.
        self._waiters: set[threading.Lock] = set()

    def peek(self, deadline: float) -> tuple[int, Any]:
        """Returns the first item with its key in `items`. Raises StopIteration at the end, or TimeoutError.

        A message that has expired is returned as a gap.
        """
        self._loop.check_thread()
        # Usually the item follows the one found last. It is read first, because items arrive in order.
        items, position = self.items, self._start + 1
        entry = items.get(position)
        is_first = position - 1 not in items and RETURNED_GAP not in items
        # `current_error` makes a system call. The next search finds a fork that has bypassed Python's hooks.
        if entry and is_first and not self._loop.error:
            self._start = position
            item, expires_at = entry
            if not expires_at or monotonic() <= expires_at:
                return position, item
        waiter = None
        has_waited = False
        try:
            while True:
                error = self._loop.current_error()
                if error is FORKED:
                    raise QueenError(*FORKED.args)
                if error:
                    raise StopIteration
                # These precede the search, so that they also hold if that finds nothing.
                has_ended, is_paused = self._has_ended, self._is_paused
                if found := self._first():
                    return found
                if has_ended:
                    raise StopIteration
                if not waiter or waiter not in self._waiters:
                    waiter = threading.Lock()
                    waiter.acquire()
                    self._waiters.add(waiter)
                    continue  # An item may just have arrived.
                left_s = deadline - monotonic() + (REPORT_DELAY_S if is_paused else 0)
                # Under gevent, a reader that polls lets the loop run only by waiting.
                if left_s <= 0 and has_waited:
                    raise TimeoutError(f"nothing has arrived from {self._name!r}")
                if is_paused:
                    self._loop.call_soon(self._resume)
                waiter.acquire(timeout=min(max(0, left_s), SIGNAL_CHECK_INTERVAL_S))
                has_waited = True
        finally:
            if waiter:
                self._waiters.discard(waiter)

    def _first(self) -> tuple[int, Any] | None:
        if gap := self.items.get(RETURNED_GAP):
            return RETURNED_GAP, gap[0]
        for position in range(self._start, self._end):
            if entry := self.items.get(position):
                self._start = position
                if not is_missing(entry):
                    return position, entry[0]
                if not is_missing(self.items.get(position + 1)):
                    return position, gap_error(self._name)
                self.items.pop(position, None)  # The next entry stands for this one too.
        return None

    # The other methods run in the loop.

    def _resume(self) -> None:
        if not (self._loop.error or (self._task and not self._task.done())):
            loop = asyncio.get_running_loop()
            self._task = Context().run(loop.create_task, self._fill())
            # By then, the task has fetched the items that were waiting.
            loop.call_soon(self._on_resumed, self._task)

    def _on_resumed(self, task: "asyncio.Task[None]") -> None:
        self._is_paused = task.done()
        self._wake()

    async def _fill(self) -> None:
        try:
            while len(self.items) < READ_AHEAD_ITEMS:
                try:
                    item = await anext(self._source)
                    self._add(item, self._source._expires_at if isinstance(self._source, Subscription) else None)
                    self._add_waiting()
                except StopAsyncIteration:
                    self._has_ended = True
                    return
                except Exception as error:
                    self._add(error)
        finally:
            self._is_paused = True
            self._wake()

    def _add_waiting(self) -> None:
        if isinstance(source := self._source, Subscription) and source._received:
            messages = source._take_waiting(READ_AHEAD_ITEMS - len(self.items))
            self.items.update(enumerate(messages, self._end))
            self._end += len(messages)
            self._wake()

    def _add(self, item: Any, expires_at: float | None = None) -> None:
        last, _ = self.items.get(self._end - 1, (None, None))
        if not (isinstance(item, GapError) and isinstance(last, GapError)):
            self.items[self._end] = item, expires_at
            self._end += 1
            self._wake()

    def _wake(self) -> None:
        for waiter in self._waiters.copy():
            self._waiters.discard(waiter)
            waiter.release()
