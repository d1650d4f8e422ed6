"""Runs the rows of a Python program for `client_process.py`, which describes the protocol."""

import asyncio
import gc
import json
import signal
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Generic, TypeVar

from job import CONCURRENCY, Job, Outcome

Client = TypeVar("Client")
T = TypeVar("T")
R = TypeVar("R")
Row = TypeVar("Row", bound=Callable[..., Any])

threads = ThreadPoolExecutor(CONCURRENCY)


def in_threads(action: Callable[[T], R], values: Sequence[T]) -> list[R]:
    """The results are in no particular order."""
    shares = threads.map(lambda start: [action(value) for value in values[start::CONCURRENCY]], range(CONCURRENCY))
    return [result for share in shares for result in share]


async def in_tasks(action: Callable[[T], Awaitable[R]], values: Sequence[T]) -> list[R]:
    """The results are in no particular order."""

    async def run(start: int) -> list[R]:
        return [await action(value) for value in values[start::CONCURRENCY]]

    return [result for share in await asyncio.gather(*map(run, range(CONCURRENCY))) for result in share]


def reply(value: object) -> None:
    print(json.dumps(value), flush=True)


class Rows(Generic[Client]):
    """A decorator that registers a function as the row of the feature with its name."""

    def __init__(self, connect: Callable[[str], Client]) -> None:
        self._connect = connect
        self._rows: dict[str, Callable[[Client, Job], Any]] = {}

    def __call__(self, row: Row) -> Row:
        self._rows[row.__name__] = row
        return row

    def add(self, **rows: Callable[[Client, Job], Any]) -> None:
        self._rows |= rows

    def run_blocking(self, usage: Callable[[Client], object] = lambda _: None) -> None:
        # Exit through the code that stops child processes.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        for client, job in self._jobs():
            outcome = self._rows[job.feature](client, job)
            self._finish(usage(client), outcome)

    async def run_async(self) -> None:
        """Waits in a thread, so that services and subscriptions continue between jobs."""
        jobs = self._jobs()
        while step := await asyncio.to_thread(next, jobs, None):
            client, job = step
            await asyncio.to_thread(self._finish, None, await self._rows[job.feature](client, job))

    def _jobs(self) -> Iterator[tuple[Client, Job]]:
        reply(list(self._rows))
        client = None
        for line in sys.stdin:
            job = Job(**json.loads(line))
            client = client or self._connect(job.url)
            gc.freeze()  # Otherwise the garbage collector would scan the input during the measurement.
            reply(None)
            input()
            yield client, job

    def _finish(self, usage: object, outcome: Outcome) -> None:
        reply(usage)
        input()
        reply(outcome)
