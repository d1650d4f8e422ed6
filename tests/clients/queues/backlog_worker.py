"""Runs jobs that make the writes in their payload, and then closes. Arguments: asyncio|threads URL QUEUE COUNT."""

import asyncio
import itertools
import sys
import threading

from queen_rpc import Client, SyncClient

library, url, queue, count = sys.argv[1:]
numbers = itertools.count(1)
all_started = threading.Event()


def handler(job):
    for method, arguments, options in job.payload:
        getattr(job, method)(*arguments, **options)
    if next(numbers) == int(count):
        all_started.set()


async def run_async():
    async with Client(url) as client:
        await client.work(queue, handler, concurrency=64)
        await asyncio.to_thread(all_started.wait)


if library == "asyncio":
    asyncio.run(run_async())
else:
    with SyncClient(url) as client:
        client.work(queue, handler, concurrency=64)
        all_started.wait()
