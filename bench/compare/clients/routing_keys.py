"""Calls to workers that have a cache. The first argument is `keys` or `no-keys`; ../workloads.py describes the second."""

import asyncio
import json
import math
import random
import sys
from functools import partial
from time import perf_counter_ns
from typing import Any

from queen_rpc import Client

SERVICE = "service.0"
# docs/reference/benchmarks.md states these values.
SLOTS = 16
CONVERSATIONS = 200
COLD_S = 0.1
CACHED_S = COLD_S / 2


async def serve(url: str, workers: int) -> None:
    """As with a prompt cache, only the worker of a conversation's previous call has its current state."""
    previous_worker: dict[str, int] = {}

    async def handle(worker: int, conversation: str) -> bool:
        is_cached = previous_worker.get(conversation) == worker
        previous_worker[conversation] = worker
        await asyncio.sleep(CACHED_S if is_cached else COLD_S)
        return is_cached

    clients = [Client(url) for _ in range(workers)]
    for worker, client in enumerate(clients):
        await client.serve(SERVICE, partial(handle, worker), concurrency=SLOTS)
    await finish("ready")


async def call_at_random(url: str, rate_per_s: int, duration_s: float, has_keys: bool) -> None:
    """Prints the latencies, counted from when each call is due, and then the percentage of cache hits."""
    client = Client(url)
    names = [f"conversation-{number}" for number in range(CONVERSATIONS)]

    async def call(conversation: str, due_ns: int) -> tuple[int, bool]:
        key = conversation if has_keys else None
        is_cached = await client.request(SERVICE, conversation, timeout=10, routing_key=key)
        return perf_counter_ns() - due_ns, is_cached

    # The client connects on demand.
    await call(names[0], 0)
    seeded = random.Random(1)
    calls = []
    due_ns = perf_counter_ns()
    # The first call of each conversation is the warm-up.
    for conversation in names + seeded.choices(names, k=math.ceil(rate_per_s * duration_s)):
        due_ns += int(seeded.expovariate(rate_per_s) * 1e9)
        await asyncio.sleep(max(due_ns - perf_counter_ns(), 0) / 1e9)
        calls.append(asyncio.create_task(call(conversation, due_ns)))
    latencies, hits = zip(*(await asyncio.gather(*calls))[len(names) :])
    print("start", json.dumps(latencies), sep="\n")
    await finish(100 * sum(hits) / len(hits))


async def finish(line: object) -> None:
    """Prints a line, and keeps the connections open until the process is killed."""
    print(line, flush=True)
    await asyncio.Event().wait()


async def main(variant: str, job: dict[str, Any]) -> None:
    if job["role"] == "serve":
        await serve(job["url"], job["count"])
    else:
        await call_at_random(job["url"], job["count"], job["duration_s"], variant == "keys")


asyncio.run(main(sys.argv[1], json.loads(sys.argv[2])))
