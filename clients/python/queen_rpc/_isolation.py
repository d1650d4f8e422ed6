"""Lets a job run alone among the workers of one client, so that a crash shows which job has caused it."""

import asyncio

# Jobs wait here only after repeated crashes, so polling costs little.
POLL_INTERVAL_S = 0.02


class Isolation:
    """A *suspect* is a job that must run alone. Suspects start in order, and before any other job."""

    def __init__(self):
        self.suspects = {}  # An ordered set of those that wait or run.
        self.running = set()
        self.crash_counts = {}  # Of the suspects whose handler has not ended.

    def try_enter(self, job):
        """Returns whether the job may start at once. If so, call `leave`."""
        if not self.suspects:
            self.running.add(job)
        return not self.suspects

    async def enter(self, job, gives_up, is_suspect=False):
        """Returns True once the job may start, or False once `gives_up()`. Call `leave` in either case."""
        if is_suspect:
            self.suspects[job] = None
        while self.suspects and (self.running or job is not next(iter(self.suspects))):
            await asyncio.sleep(POLL_INTERVAL_S)
            if gives_up():
                return False
        self.running.add(job)
        return True

    def count_crash(self, job, expired_leases):
        """Returns the count that a suspect should have if the process crashes while it runs."""
        # A suspect that ignores its timeout is the likelier cause, so it must reach the limit first.
        is_tied = expired_leases + 1 in self.crash_counts.values()
        self.crash_counts[job] = expired_leases if is_tied else expired_leases + 1
        return self.crash_counts[job]

    def leave(self, job):
        self.running.discard(job)
        if self.suspects or self.crash_counts:
            self.suspects.pop(job, None)
            self.crash_counts.pop(job, None)

    def stop_waiting_for(self, job):
        self.running.discard(job)
        self.suspects.pop(job, None)

    async def wait_for_suspects(self):
        while self.suspects:
            await asyncio.sleep(POLL_INTERVAL_S)
