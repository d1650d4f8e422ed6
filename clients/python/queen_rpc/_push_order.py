"""Keeps the pushes to a queue in order, across retries and changes of session.

One session keeps the order by itself. A push that waits for a retry, or for its response in a retired session,
*blocks* its queue: later pushes wait until the queue has no such push. They then leave in batches, each of
which blocks the rest, so that the cost of a rejection does not grow with the backlog.
"""

from collections.abc import Callable, Hashable
from heapq import heappop, heappush
from typing import Any

from ._request import REQUESTS_MAX


class BlockedQueue:
    def __init__(self) -> None:
        self.blockers: set[Any] = set()
        self.released: set[Any] = set()  # The blockers that may be sent.
        self.waiting: list[tuple[int, Any]] = []  # A heap, by `number`.


class PushOrder:
    """A push is an `Exchange`. One whose request has no `order_key` neither blocks nor waits."""

    def __init__(self, resubmit: Callable[[list[Any]], None]):
        """`resubmit` must send its pushes in the given order, and before any others."""
        self.blocked: dict[Hashable, BlockedQueue] = {}
        self._resubmit = resubmit

    def block(self, push: Any) -> None:
        if (key := push.request.order_key) is not None:
            queue = self.blocked.setdefault(key, BlockedQueue())
            queue.blockers.add(push)
            queue.released.clear()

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
        if not (queue := self.blocked.get(push.request.order_key)):
            return False
        if push in queue.released:
            queue.released.remove(push)
            return False
        heappush(queue.waiting, (push.number, push))
        self.unblock(push)
        return True

    def unblock(self, push: Any) -> None:
        if queue := self.blocked.get(push.request.order_key):
            queue.blockers.discard(push)
            if not queue.blockers:
                self._release(push.request.order_key, queue)

    def _release(self, key: Hashable, queue: BlockedQueue) -> None:
        batch: list[Any] = []
        while queue.waiting and len(batch) < REQUESTS_MAX:
            _, push = heappop(queue.waiting)
            if not push.result.done():
                batch.append(push)
        if queue.waiting:
            queue.blockers, queue.released = set(batch), set(batch)
        else:
            del self.blocked[key]
        self._resubmit(batch)
