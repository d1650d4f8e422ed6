"""The soak test's client for the guide's recipe for cache invalidation.

usage: caches.py NAME URL...; closing its standard input stops it.

Each queue has a writer and a cache on every broker. They stay there even while it is cut off.
"""

import asyncio
import itertools
import json
import os
import sys
import time

from plain_http import Connection, HttpError

QUEUES = [f"invalidations.{number}" for number in range(8)]
PUSH_INTERVAL_S = 0.5

name, *urls = sys.argv[1:]
stopping = asyncio.Event()


def record(*event):
    os.write(1, f"\n{json.dumps([name, [event]])}\n".encode())


async def write(connection, queue, lane):
    for n in itertools.count():
        if stopping.is_set():
            return
        key, started_at = f"{name}/{lane}/{n}", time.monotonic()
        try:
            await connection.push(queue, key)
            record("invalidated", queue, key, started_at)
        except HttpError:
            pass
        await asyncio.sleep(PUSH_INTERVAL_S)


async def follow(connection, queue, lane):
    """The caches of odd lanes name the partition."""
    query = f"queue={queue}&autoAck=true&gaps=true&wait=true&timeout=2000&batch=1000"
    query += "&partition=Default" if lane % 2 else ""
    for generation in itertools.count():
        is_first = True
        try:
            while not stopping.is_set():
                popped = await connection.send(f"pop?{query}&group={name}.{lane}.{generation}")
                if popped.get("gap"):
                    record("cleared", queue, lane, time.monotonic(), "first pop" if is_first else "gap")
                record("evicted", queue, lane, [message["payload"] for message in popped["messages"]])
                is_first = False
            return
        except HttpError:
            record("cleared", queue, lane, time.monotonic(), "failed pop")
            await asyncio.sleep(1)


async def main():
    asyncio.get_running_loop().add_reader(0, stopping.set)
    lanes = itertools.product([write, follow], QUEUES, enumerate(urls))
    await asyncio.gather(*(role(Connection(url), queue, lane) for role, queue, (lane, url) in lanes))


if __name__ == "__main__":
    asyncio.run(main())
