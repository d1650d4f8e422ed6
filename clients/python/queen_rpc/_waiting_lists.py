"""The calls that the broker has rejected with `overloaded`, in one list for each service.

A list lets its service have half as many calls at the broker as it had at the last rejection. A large
batch would otherwise keep the service's backlog full, which shuts out other callers. Below that limit,
each call that ends releases one that waits. The backlog can also be full of other clients' calls, so one
timer for each list releases calls up to the limit, and raises the limit while the broker accepts them.

A call is *due* once half of the time that it had left at its rejection has passed. Calls are released in
that order, and a due call does not wait for the limit. While the broker rejects calls, each probe sends
only a few of the due ones.

A batch can be written in full before its first rejection is read. So the calls beyond a *burst limit* join
the list unsent, and start a *trial*: the limit doubles at each probe but the first, until the broker
rejects a call. During a trial, new calls join the list too, which keeps their order.
"""

from asyncio import TimerHandle, get_running_loop
from collections import Counter
from collections.abc import Iterable
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from ._timers import BACKOFF_MIN_S, backoff_s

if TYPE_CHECKING:
    from ._calls import Call

# This many calls are not the cause of `overloaded`.
FEW_CALLS = 64
# Each probe doubles a lower limit. A higher one grows slowly, so that a batch leaves room in the default
# backlog of 10,000 calls.
MANY_CALLS = 4096
# The first burst limit. It exceeds the default backlog, so that a batch gets a rejection within it.
BURST_CALLS = 12_288
PROBE_INTERVAL_MAX_S = 0.25
# This share of the limit beyond twice FEW_CALLS is released at once, so that the calls share a write.
RELEASE_DIVISOR = 16
# A ticket is a due time in microseconds, followed by a serial number of this many bits. A heap of tuples is slower.
SERIAL_BITS = 40


class WaitingList:
    def __init__(self, name: bytes, started: Counter[bytes]) -> None:
        self.calls: dict[int, Call] = {}  # By ticket.
        self._name = name
        self._started = started
        self._order: list[int] = []  # A heap of tickets, some of them removed.
        self._first_due_at = inf  # No call is due before this, which is cheaper to check than the heap.
        self._serials = count(1)
        self._vacancies = 0  # The ended calls that have yet to release one.
        self._limit: float = FEW_CALLS
        self._burst_limit: float = BURST_CALLS
        self._is_trial = False
        self._backoffs = 0
        self._was_rejected = False  # Since the last probe.
        self._timer: TimerHandle | None = None
        self._probe_at = inf

    def add(self, call: "Call", due_at: float) -> None:
        self._insert(call, due_at)
        self._limit = max(self._sent() / 2, FEW_CALLS)
        self._vacancies = 0
        self._was_rejected = True
        self._is_trial = False

    def hold(self, call: "Call", due_at: float) -> bool:
        if self._sent() <= self._burst_limit and not (self._is_trial and self.calls):
            return False
        if not self.calls:
            self._limit = self._burst_limit
            self._vacancies = 0
            self._is_trial = self._was_rejected = True
        self._insert(call, due_at)
        return True

    def _insert(self, call: "Call", due_at: float) -> None:
        if not self.calls:
            self.stop()
            self._backoffs = max(call.backoffs, 1)
        call.ticket = (int(due_at * 1e6) << SERIAL_BITS) + next(self._serials)
        self.calls[call.ticket] = call
        heappush(self._order, call.ticket)
        if due_at < self._first_due_at:
            self._first_due_at = due_at
        if due_at < self._probe_at:
            self._schedule_probe()

    def on_ended(self, call: "Call") -> None:
        if call.ticket:
            del self.calls[call.ticket]
            if len(self._order) > 2 * len(self.calls):
                self._order = list(self.calls)
                heapify(self._order)
        elif self._first_due_at <= (now := monotonic()) and self._next_due_at() <= now:
            self._release()
        elif self._sent() + self._vacancies < self._limit:
            self._vacancies += 1
            if self._vacancies > (self._limit - 2 * FEW_CALLS) / RELEASE_DIVISOR:
                vacancies, self._vacancies = self._vacancies, 0
                for _ in range(vacancies):
                    self._release()

    def release_all(self) -> None:
        while self.calls:
            self._release()

    def stop(self) -> None:
        self._probe_at = inf
        if self._timer:
            self._timer.cancel()

    def probe(self) -> None:
        if not self._was_rejected and self._is_trial:
            self._limit = self._burst_limit = 2 * self._limit
        elif not self._was_rejected and self._sent() < self._limit + 1:
            self._limit = max(min(2 * self._limit, MANY_CALLS), self._limit + FEW_CALLS)
        due_left = FEW_CALLS if self._was_rejected else inf
        self._was_rejected = False
        self._vacancies = 0
        self._backoffs += 1
        self._probe_at = inf
        while self.calls and self._sent() < self._limit:
            self._release()
        now = monotonic()
        while due_left and self._next_due_at() <= now:
            self._release()
            due_left -= 1
        if self.calls:
            self._schedule_probe()

    def _sent(self) -> int:
        return self._started[self._name] - len(self.calls)

    def _next_due_at(self) -> float:
        while self._order and self._order[0] not in self.calls:
            heappop(self._order)
        self._first_due_at = (self._order[0] >> SERIAL_BITS) / 1e6 if self._order else inf
        return self._first_due_at

    def _release(self) -> None:
        while self._order:
            if call := self.calls.pop(heappop(self._order), None):
                call.ticket = 0
                call.resubmit()
                return

    def _schedule_probe(self) -> None:
        now = monotonic()
        delay_s = backoff_s(self._backoffs, max_s=PROBE_INTERVAL_MAX_S)
        delay_s = min(delay_s, max(self._next_due_at() - now, BACKOFF_MIN_S))
        if now + delay_s < self._probe_at:
            self.stop()
            self._probe_at = now + delay_s
            self._timer = get_running_loop().call_later(delay_s, self.probe)


class WaitingLists:
    """Exists from the first `overloaded` or burst until no call is in progress, so other calls are not counted."""

    def __init__(self, calls: Iterable["Call"]) -> None:
        self._started = Counter(call.name for call in calls)  # Includes the calls that wait.
        self._lists: dict[bytes, WaitingList] = {}

    def add(self, call: "Call", due_at: float) -> None:
        self._list_of(call.name).add(call, due_at)

    def hold(self, call: "Call", due_at: float) -> bool:
        """Adds a call that has just started if it is beyond the burst limit, and returns whether it is."""
        return self._list_of(call.name).hold(call, due_at)

    def _list_of(self, name: bytes) -> WaitingList:
        if name not in self._lists:
            self._lists[name] = WaitingList(name, self._started)
        return self._lists[name]

    def on_started(self, call: "Call") -> None:
        self._started[call.name] += 1

    def on_ended(self, call: "Call") -> None:
        name = call.name
        self._started[name] -= 1
        if (waiting := self._lists.get(name)) and waiting.calls:
            waiting.on_ended(call)
            if not waiting.calls:
                waiting.stop()
        if not self._started[name]:
            del self._started[name]
            self._lists.pop(name, None)

    def release_all(self) -> None:
        """For the end of a session, because the limits say nothing about the next broker."""
        for waiting in self._lists.values():
            waiting.release_all()
            waiting.stop()
