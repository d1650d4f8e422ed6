"""Runs a backlog of durable jobs with a handler that does nothing, and prints the jobs per second.

The first argument is a key of `WORKERS`. ../workloads.py describes the second.
"""

import asyncio
import json
import signal
import sys
from time import perf_counter

from queen import Queen
from queen_rpc import Client

QUEUE = "jobs"
PARTITIONS = 64
RECORDS = [{"id": 1000 + n, "name": "Desk lamp", "price": 24.5, "tags": ["office"], "inStock": True} for n in range(3)]


async def library(url, handler, concurrency):
    client = Client(url)
    await client.work(QUEUE, handler, concurrency=concurrency)
    await client.run()


async def sdk_defaults(url, handler, concurrency):
    await Queen(url).queue(QUEUE).concurrency(concurrency).each().consume(handler)


async def sdk_tuned(url, handler, concurrency):
    """Pops a whole partition at once. Each loop has a client, because one keeps only 10 idle connections."""
    loops = [Queen(url).queue(QUEUE).batch(200).partitions(1).each() for _ in range(concurrency)]
    await asyncio.gather(*(loop.consume(handler) for loop in loops))


WORKERS = {"library": library, "sdk-defaults": sdk_defaults, "sdk-tuned": sdk_tuned}


async def main(work, url, count, jobs_per_partition, **_):
    url = url.replace("durable:", "http:")
    jobs = PARTITIONS * jobs_per_partition
    started_s = []
    all_started = asyncio.Event()

    async def handler(_job):
        started_s.append(perf_counter())
        if len(started_s) == jobs:
            all_started.set()

    async def measure():
        await all_started.wait()
        # A job counts once its ack is committed.
        while (await client.http("GET", f"/api/v1/resources/queues/{QUEUE}/depth"))["pending"]:
            await asyncio.sleep(0.005)
        assert len(started_s) == jobs, "a job ran twice"
        # The SDK's own handler prints a traceback.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        print(jobs / (perf_counter() - started_s[0]), flush=True)

    async with Client(url) as client:
        for number in range(jobs_per_partition):
            payload = {"number": number, "records": RECORDS}
            await client.push_many(QUEUE, [{"payload": payload, "partition": str(n)} for n in range(PARTITIONS)])
        await asyncio.gather(work(url, handler, count), measure())


asyncio.run(main(WORKERS[sys.argv[1]], **json.loads(sys.argv[2])))
