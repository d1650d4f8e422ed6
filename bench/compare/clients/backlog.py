"""Like backlog.js without writes, for our Python library. The first argument is `asyncio` or `threads`."""

import asyncio
import json
import sys
import threading
from time import perf_counter, sleep

from queen_rpc import Client, SyncClient

QUEUE = "jobs"
PUSH_BATCH = 500
RECORDS = [{"id": 1000 + n, "name": "Desk lamp", "price": 24.5, "tags": ["office"], "inStock": True} for n in range(3)]


async def work_async(url, on_start, concurrency):
    async def handler(job):
        on_start(job)

    client = Client(url)
    await client.work(QUEUE, handler, concurrency=concurrency)
    await asyncio.Event().wait()


def main(library, url, count, jobs, warmup_jobs, **_):
    url = url.replace("durable:", "http:")
    started_s = []
    all_started = threading.Event()

    def on_start(_job):
        started_s.append(perf_counter())
        if len(started_s) == jobs:
            all_started.set()

    client = SyncClient(url)
    messages = [{"payload": {"number": number, "records": RECORDS}} for number in range(jobs)]
    for first in range(0, jobs, PUSH_BATCH):
        client.push_many(QUEUE, messages[first : first + PUSH_BATCH])
    if library == "threads":
        client.work(QUEUE, on_start, concurrency=count)
    else:
        threading.Thread(target=asyncio.run, args=[work_async(url, on_start, count)], daemon=True).start()
    all_started.wait()
    while client.http("GET", f"/api/v1/resources/queues/{QUEUE}/depth")["pending"]:
        sleep(0.01)
    assert len(started_s) == jobs, "a job ran twice"
    print((jobs - warmup_jobs) / (started_s[-1] - started_s[warmup_jobs - 1]), flush=True)


main(sys.argv[1], **json.loads(sys.argv[2]))
