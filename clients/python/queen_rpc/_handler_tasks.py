"""Runs the handlers of a service or worker in few tasks, because a task costs more than a short handler."""

from asyncio import AbstractEventLoop, Handle, Task, current_task
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from typing import Any


class HandlerTasks:
    """One task runs handlers until one waits or sets a context variable. Each of the rest then gets its own task."""

    def __init__(
        self,
        loop: AbstractEventLoop,
        count_ready: Callable[[], int],
        take: Callable[["Task[Any] | None"], Any],
        run: Callable[[Any], Awaitable[None]],
    ):
        """`take(task)` returns the next ready item, or None, and `run(item)` calls its handler.

        An item is taken in its task, because a task that is cancelled before it starts cannot free a slot.
        """
        self._loop = loop
        self._count_ready = count_ready
        self._take = take
        self._run = run
        self._variables = copy_context()  # Each handler starts with these.
        self._is_scheduled = False
        self._split: Handle | None = None  # The pending call of `_split_tasks`.

    def schedule(self) -> None:
        """Call this whenever an item may have become ready."""
        if not (self._is_scheduled or self._split):
            self._is_scheduled = True
            self._variables.copy().run(self._loop.create_task, self._share_task())

    async def _share_task(self) -> None:
        self._is_scheduled = False
        if self._count_ready() <= 1:
            return await self._own_task()
        task = current_task()
        split = self._split = self._loop.call_soon(self._split_tasks, context=self._variables.copy())
        while item := self._take(task):
            variables = copy_context()
            await self._run(item)
            if self._split is not split or copy_context() != variables:
                return
        split.cancel()
        self._split = None

    def _split_tasks(self) -> None:
        self._split = None
        for _ in range(self._count_ready()):
            self._loop.create_task(self._own_task())

    async def _own_task(self) -> None:
        if item := self._take(current_task()):
            await self._run(item)
