"""Lets jobs that end together commit their writes and acks in one transaction.

That has the effect of a transaction for each, provided that no two write the same thing. If it fails,
each job commits alone, and so gets its own outcome.
"""

from asyncio import AbstractEventLoop, Future, Task, sleep
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from typing import Any, NamedTuple

from ._protocol import encode
from ._transaction import Commit, target_of

Object = dict[str, Any]

# The broker's limit for the KV operations of a transaction.
WRITES_MAX = 64
# Keeps a request far below 1 MiB, which is a common limit of proxies.
WRITE_BYTES_MAX = 128 * 1024


class Outcome(NamedTuple):
    is_committed: bool
    may_have_run: bool


NOT_SENT = Outcome(is_committed=False, may_have_run=False)


def exclusive_target(write: Object) -> Hashable:
    """Returns what no other job of the transaction may write, or None."""
    # Within one transaction, a push that repeats the key of another would not fail as a duplicate.
    if write["op"] == "push" and "key" in write:
        return "push", write["key"], write["queue"]
    target: Hashable = target_of(write)
    return target


class Group:
    """The jobs of one transaction."""

    def __init__(self) -> None:
        self.writes: list[Object] = []
        self.acks: list[Object] = []
        self.targets: set[Hashable] = set()
        self.size_bytes = 0
        self.futures: list[Future[Outcome]] = []


class SharedCommits:
    """A group is sent in the next turn of the loop, so a job never waits for an earlier request."""

    def __init__(self, loop: AbstractEventLoop, attempt: Callable[[Commit], Awaitable[Object]]):
        """`attempt` sends a request once."""
        self._loop = loop
        self._attempt = attempt
        self._open: Group | None = None
        self._tasks: set[Task[None]] = set()

    async def send(self, writes: list[Object], ack: Object) -> Outcome:
        size_bytes = len(encode(writes))
        # A raw operation can read a key that another job writes.
        if size_bytes > WRITE_BYTES_MAX or any(write["op"] == "kv" for write in writes):
            return NOT_SENT
        targets = set(filter(None, map(exclusive_target, writes)))
        group = self._group_with_room(len(writes), size_bytes)
        if not targets.isdisjoint(group.targets):
            return NOT_SENT
        group.writes += writes
        group.acks.append(ack)
        group.targets |= targets
        group.size_bytes += size_bytes
        future: Future[Outcome] = self._loop.create_future()
        group.futures.append(future)
        return await future

    def _group_with_room(self, writes: int, size_bytes: int) -> Group:
        group = self._open
        if not group or len(group.writes) + writes > WRITES_MAX or group.size_bytes + size_bytes > WRITE_BYTES_MAX:
            group = self._open = Group()
            task = self._loop.create_task(self._commit(group))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return group

    async def _commit(self, group: Group) -> None:
        await sleep(0)  # With an eager task factory, the first job has not joined yet.
        if group is self._open:
            self._open = None
        outcome = await self._outcome_of(group) if len(group.acks) > 1 else NOT_SENT
        for future in group.futures:
            if not future.done():
                future.set_result(outcome)

    async def _outcome_of(self, group: Group) -> Outcome:
        commit = None
        with suppress(Exception):  # Any of the jobs may have caused it.
            commit = Commit(group.writes, group.acks)
            if (await self._attempt(commit))["success"]:
                return Outcome(is_committed=True, may_have_run=True)
        return Outcome(is_committed=False, may_have_run=bool(commit and commit.may_have_run))
