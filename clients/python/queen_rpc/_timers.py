"""Backoff, deadlines and bounded waits. All times are those of `time.monotonic`."""

import asyncio
import random
from contextlib import suppress
from math import inf
from time import monotonic

BACKOFF_MIN_S = 0.02
BACKOFF_MAX_S = 1
SHORTENED_BACKOFF_S = 0.05
POLL_INTERVAL_S = 0.002
# Spaces out the scans of many deadlines, so that they take a small share of the time.
SCAN_INTERVAL_PER_ITEM_S = 5e-6


def backoff_s(failures, min_s=BACKOFF_MIN_S, max_s=BACKOFF_MAX_S):
    if not failures:
        return 0
    return min(min_s * 2 ** min(failures - 1, 10), max_s) * random.uniform(0.5, 1)


class Backoff:
    """A delay before each attempt, which grows while attempts follow each other closely."""

    def __init__(self):
        self.attempts = self.last_attempt = 0
        self.is_shortened = asyncio.Event()

    def shorten(self):
        """Limits the current or next delay to SHORTENED_BACKOFF_S."""
        self.is_shortened.set()

    async def wait(self):
        if monotonic() - self.last_attempt > BACKOFF_MAX_S:
            self.attempts = 0
        delay_s = backoff_s(self.attempts)
        await asyncio.sleep(min(delay_s, SHORTENED_BACKOFF_S))
        if delay_s > SHORTENED_BACKOFF_S:
            with suppress(asyncio.TimeoutError):
                await with_timeout(self.is_shortened.wait(), delay_s - SHORTENED_BACKOFF_S)
        self.is_shortened.clear()
        self.attempts += 1
        self.last_attempt = monotonic()


class DeadlineTimer:
    """One timer for the `deadline` of all `items`, because a timer for each is slow."""

    def __init__(self, items, on_expired):
        self.items = items
        self.on_expired = on_expired
        self.earliest = inf
        self.timer = None

    def set(self, deadline):
        """Must be called for each new deadline that is before `earliest`."""
        if self.timer:
            self.timer.cancel()
        self.earliest = deadline
        self.timer = asyncio.get_running_loop().call_later(deadline - monotonic(), self.scan)

    def scan(self):
        now = monotonic()
        self.earliest = inf
        for item in [item for item in self.items if item.deadline <= now]:
            self.on_expired(item)
        earliest = min((item.deadline for item in self.items if item.deadline > now), default=inf)
        if earliest < self.earliest:
            self.set(max(earliest, now + len(self.items) * SCAN_INTERVAL_PER_ITEM_S))


async def wait_while(condition, deadline):
    while condition() and monotonic() < deadline:
        await asyncio.sleep(POLL_INTERVAL_S)


async def with_timeout(awaitable, timeout):
    """Replaces `asyncio.wait_for`, which before Python 3.12 ignores a cancellation if its awaitable has just ended.

    A timeout never discards a result, and even one of 0 lets the awaitable start. A cancellation can discard it.
    """
    task = asyncio.ensure_future(awaitable)
    try:
        await asyncio.wait([task], timeout=timeout)
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait([task])
        raise
    if task.cancel():
        await asyncio.wait([task])
        if task.cancelled():
            raise asyncio.TimeoutError
    return task.result()
