"""The rolling upgrade's client for jobs that fail and for ephemeral subscribers.

usage: queues.py SOURCES NAME URL...; closing its standard input stops it.

It runs with the library of either release, and shares its queues with the other.
"""

import asyncio
import json
import logging
import os
import sys
import time
from pathlib import Path

import queen_rpc
from queen_rpc import Client, QueenError

LANES = 3
# Enough for each broker to own some.
EVENT_QUEUES = 6
TENANT = "00000000-0000-0000-0000-000000000001"

sources, name, *urls = sys.argv[1:]
stopping = asyncio.Event()


def record(*event):
    os.write(1, f"\n{json.dumps([name, [event]])}\n".encode())


class PlannedError(Exception):
    pass


async def run_step(job):
    """Every attempt increments the job's counter, but only one may commit."""
    job.kv({"op": "incr", "ns": "steps", "key": job.key, "delta": 1, "forever": True})
    fails = job.attempt <= job.payload["failures"]
    record("attempt", job.key, job.partition, fails)
    if fails:
        raise PlannedError


async def push_steps(client, lane):
    """Pushes each job again after its commit. The broker must deduplicate that push."""
    n = 0
    while not stopping.is_set():
        # `attempt` can omit a delivery, so a job fails up to three times.
        key, payload = f"{name}/{lane}/{n}", {"failures": n % 3}
        await client.push("steps", payload, key=key)
        record("step", lane, key)
        while not await client.kv.get("steps", key):
            await asyncio.sleep(0.1)
        await client.push("steps", payload, key=key)
        n += 1


async def attempt(kind, queue, operation):
    """Records the end of an ephemeral operation, and returns whether it succeeded."""
    start, outcome = time.monotonic(), "ok"
    try:
        await operation
    except QueenError as error:
        outcome = f"{error.status} {error.code}" if error.status else f"disconnected: {error.code}"
    record(kind, queue, f"{name}/{queue}", outcome, int(1000 * (time.monotonic() - start)))
    await asyncio.sleep(0.05)
    return outcome == "ok"


async def push_events(client, queue):
    series, n = 0, 0
    while not stopping.is_set():
        id = f"{name}/{queue}.{series}/{n}"
        n += 1
        if not await attempt("event push", queue, client.ephemeral.push(queue, id)):
            series, n = series + 1, 0


async def pop_events(client, queue):
    query = f"queue={queue}&group={name}&batch=100&wait=true&timeout=1000&autoAck=true&gaps=true"
    popped = await client.http("GET", f"/api/v1/ephemeral/pop?{query}")
    if popped.get("gap"):
        record("gap", queue)
    for message in popped["messages"]:
        record("event", queue, message["payload"])


async def subscribe(client, queue):
    while not stopping.is_set():
        if not await attempt("event pop", queue, pop_events(client, queue)):
            record("gap", queue)


async def main():
    assert Path(queen_rpc.__file__).is_relative_to(Path(sources, "clients").resolve()), queen_rpc.__file__
    # The soak test takes any other traceback in a log for a bug.
    logging.getLogger("queen_rpc").addFilter(lambda entry: not entry.exc_info or entry.exc_info[0] is not PlannedError)
    asyncio.get_running_loop().add_reader(0, stopping.set)
    clients = [Client(urls[lane:] + urls[:lane], tenant=TENANT) for lane in range(LANES)]
    await clients[0].work("steps", run_step, concurrency=2)
    lanes = [push_steps(client, lane) for lane, client in enumerate(clients)]
    for n in range(EVENT_QUEUES):
        lanes += [operation(clients[n % LANES], f"events.{n}") for operation in [push_events, subscribe]]
    await asyncio.gather(*lanes)
    for client in clients:
        await client.close()


asyncio.run(main())
