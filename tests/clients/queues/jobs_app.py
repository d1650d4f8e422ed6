"""A web application that pushes a job for each request, and also runs the jobs."""

import json
import os

from django.utils.asyncio import async_unsafe
from queen_rpc import SyncClient

NAME = os.environ["NAME"]
client = SyncClient()


# Like a Django query, this fails in a thread that runs an event loop.
@async_unsafe
def add(job):
    job.put(NAME, "sum", client.kv.get(NAME, "sum", 0) + job.payload, ttl=3600)


# With --preload, the children inherit the connections of this worker.
client.work(NAME, add, concurrency=2)


@async_unsafe
def application(environment, start_response):
    key = environment["QUERY_STRING"]
    pushed = client.push(NAME, int(key), partition="sum", key=key, timeout=60)
    start_response("200 OK", [])
    return [json.dumps({"pid": os.getpid(), "key": pushed["transaction_id"]}).encode()]
