"""Keeps the pushes to a queue in order, across retries and changes of session.

One session keeps the order by itself. A push that waits for a retry, or for its response in a retired session,
*blocks* its queue: later pushes wait until the queue has no such push.
"""

from collections.abc import Callable, Hashable
from operator import attrgetter
from typing import Any


class BlockedQueue:
    def __init__(self) -> None:
        self.blockers: set[Any] = set()
        self.waiting: list[Any] = []


class PushOrder:
    """A push is an `Exchange`. One whose request has no `order_key` neither blocks nor waits."""

    def __init__(self, resubmit: Callable[[list[Any]], None]):
        """`resubmit` must send its pushes in the given order, and before any others."""
        self.blocked: dict[Hashable, BlockedQueue] = {}
        self._resubmit = resubmit

    def block(self, push: Any) -> None:
        if (key := push.request.order_key) is not None:
            self.blocked.setdefault(key, BlockedQueue()).blockers.add(push)

    def block_for_retry(self, push: Any) -> None:
        """The queue's other pushes in that session may fail too, so they also block it."""
        key = push.request.order_key
        if key is not None and key not in self.blocked:
            for other in push.session.calls.values():
                if other.request.order_key == key:
                    self.block(other)
        self.block(push)

    def hold(self, push: Any) -> bool:
        """Returns whether the push has to wait. It is then resubmitted later."""
        if queue := self.blocked.get(push.request.order_key):
            queue.waiting.append(push)
        return bool(queue)

    def unblock(self, push: Any) -> None:
        if queue := self.blocked.get(push.request.order_key):
            queue.blockers.discard(push)
            if not queue.blockers:
                del self.blocked[push.request.order_key]
                self._resubmit(sorted(queue.waiting, key=attrgetter("number")))
