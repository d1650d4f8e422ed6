"""The calls that the broker has rejected with `overloaded`, in one list for each service.

docs/internals/dispatch.md describes the rules, which all three libraries share.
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
WINDOW_MIN = 64
# Probes leave room in the default backlog of 10,000 calls.
PROBED_WINDOW_MAX = 4096
PROBE_INTERVAL_MAX_S = 0.25
# A ticket is a due time in microseconds, followed by a serial number of this many bits. A heap of tuples is slower.
SERIAL_BITS = 40


class WaitingList:
    def __init__(self, name: bytes, started: Counter[bytes]) -> None:
        self.calls: dict[int, Call] = {}  # By ticket.
        self._name = name
        self._started = started
        self._order: list[int] = []  # A heap of tickets, some of them removed.
        self._serials = count(1)
        self._window = WINDOW_MIN
        self._backoffs = 0
        self._was_rejected = False  # Since the last probe.
        self._timer: TimerHandle | None = None
        self._probe_at = inf

    def add(self, call: "Call", due_at: float) -> None:
        if not self.calls:
            self.stop()
            self._backoffs = call.backoffs
        call.ticket = (int(due_at * 1e6) << SERIAL_BITS) + next(self._serials)
        self.calls[call.ticket] = call
        heappush(self._order, call.ticket)
        self._window = max(self._sent() // 2, WINDOW_MIN)
        self._was_rejected = True
        if due_at < self._probe_at:
            self._schedule_probe()

    def on_ended(self, call: "Call") -> None:
        if call.ticket:
            del self.calls[call.ticket]
            if len(self._order) > 2 * len(self.calls):
                self._order = list(self.calls)
                heapify(self._order)
        elif self._sent() < self._window:
            self._window += 1
            self._release()
            self._release()
        elif self._next_due_at() <= monotonic():
            self._release()

    def release_all(self) -> None:
        while self.calls:
            self._release()

    def stop(self) -> None:
        self._probe_at = inf
        if self._timer:
            self._timer.cancel()

    def probe(self) -> None:
        if not self._was_rejected and self._sent() <= self._window < PROBED_WINDOW_MAX:
            self._window = min(2 * self._window, PROBED_WINDOW_MAX)
        due_left = WINDOW_MIN if self._was_rejected else inf
        self._was_rejected = False
        self._backoffs += 1
        self._probe_at = inf
        while self.calls and self._sent() < self._window:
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
        return (self._order[0] >> SERIAL_BITS) / 1e6 if self._order else inf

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
    """Exists from the first `overloaded` until no call is in progress, so other calls are not counted."""

    def __init__(self, calls: Iterable["Call"]) -> None:
        self._started = Counter(call.name for call in calls)  # Includes the calls that wait.
        self._lists: dict[bytes, WaitingList] = {}

    def add(self, call: "Call", due_at: float) -> None:
        if call.name not in self._lists:
            self._lists[call.name] = WaitingList(call.name, self._started)
        self._lists[call.name].add(call, due_at)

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
        """For the end of a session, because the windows say nothing about the next broker."""
        for waiting in self._lists.values():
            waiting.release_all()
            waiting.stop()
