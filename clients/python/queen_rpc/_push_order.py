"""Keeps the pushes to a queue in order, across retries and changes of session.

One session keeps the order by itself. A push that waits for a retry, or for its response in a retired session,
*blocks* its queue: later pushes wait until the queue has no such push. They then leave in batches, each of
which blocks the rest, so that the cost of a rejection does not grow with the backlog.

The broker applies its rate limit to a whole WebSocket message at one instant. After a rejection, the batches are
therefore *rounds*: each fits in one message, and even the last one blocks the queue.
"""

from collections.abc import Callable, Hashable
from heapq import heappop, heappush
from math import inf
from time import monotonic
from typing import Any

from ._request import REQUESTS_MAX
from ._session import BATCH_BYTES
from ._timers import BACKOFF_MAX_S

# The rest of the message is for the headers of the frames, and for other requests.
ROUND_BODY_BYTES = BATCH_BYTES * 3 // 4
# Rounds end this long after the last rejection, because a busy queue always has a push that waits for the next one.
ROUNDS_DURATION_S = 2 * BACKOFF_MAX_S


class BlockedQueue:
    def __init__(self) -> None:
        self.blockers: set[Any] = set()
        self.released: set[Any] = set()  # The blockers that may be sent.
        self.waiting: list[tuple[int, Any]] = []  # A heap, by `number`.
        self.rounds_end_at = -inf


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

    def is_blocking(self, push: Any) -> bool:
        queue = self.blocked.get(push.request.order_key)
        return queue is not None and push in queue.blockers

    def block_for_retry(self, push: Any) -> None:
        """The queue's other pushes in that session may fail too, so they also block it."""
        if (key := push.request.order_key) is None:
            return
        if key not in self.blocked:
            for other in push.session.calls.values():
                if other.request.order_key == key and not other.is_abandoned:
                    self.block(other)
        self.block(push)
        self.blocked[key].rounds_end_at = monotonic() + ROUNDS_DURATION_S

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
        is_round, size_bytes = monotonic() < queue.rounds_end_at, 0
        while queue.waiting and len(batch) < REQUESTS_MAX:
            _, push = queue.waiting[0]
            if not push.result.done():
                size_bytes += len(push.request.body)
                if is_round and batch and size_bytes > ROUND_BODY_BYTES:
                    break
                batch.append(push)
            heappop(queue.waiting)
        if queue.waiting or (is_round and batch):
            queue.blockers, queue.released = set(batch), set(batch)
        else:
            del self.blocked[key]
        self._resubmit(batch)
