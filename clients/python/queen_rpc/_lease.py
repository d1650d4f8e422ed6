"""The lease of one pop, which can end for some of its messages before the others."""

from asyncio import AbstractEventLoop, Task, TimerHandle
from collections.abc import Callable, Coroutine
from math import inf
from typing import Any

Message = dict[str, Any]


class Lease:
    """It is extended while a batch is inside its `with` block."""

    _keeper: "TimerHandle | Task[None]"

    def __init__(
        self, loop: AbstractEventLoop, id: str, interval_s: float, keep: Callable[["Lease"], Coroutine[Any, Any, None]]
    ):
        """`keep(lease)` is the coroutine that extends it. Most leases end before that has to start."""
        self.id = id
        self._loop = loop
        self._interval_s = interval_s
        self._keep = keep
        self._batches = 0
        # Both are by partition id.
        self._first_offsets: dict[str, float] | None = None
        self._watchers: dict[str, tuple[Message, Callable[[], None]]] = {}

    def __enter__(self) -> None:
        if not self._batches:
            self._keeper = self._loop.call_later(self._interval_s, self._start_keeper)
        self._batches += 1

    def __exit__(self, *_exception: object) -> None:
        self._batches -= 1
        if not self._batches:
            self._keeper.cancel()

    def holds(self, message: Message) -> bool:
        offsets = self._first_offsets
        return offsets is None or bool(message["offset"] >= offsets.get(message["partitionId"], inf))

    def watch(self, message: Message, on_lost: Callable[[], None]) -> None:
        """Calls `on_lost` once the message is not held, unless a later one of its partition is watched by then."""
        self._watchers[message["partitionId"]] = message, on_lost
        if not self.holds(message):
            on_lost()

    def update(self, partitions: dict[str, float]) -> None:
        """Takes the `partitions` of a renewal. A lease only shrinks, so a late response changes nothing."""
        known = partitions if self._first_offsets is None else self._first_offsets
        self._first_offsets = {id: max(offset, known.get(id, inf)) for id, offset in partitions.items()}
        for message, on_lost in self._watchers.values():
            if not self.holds(message):
                on_lost()

    def _start_keeper(self) -> None:
        self._keeper = self._loop.create_task(self._keep(self))
