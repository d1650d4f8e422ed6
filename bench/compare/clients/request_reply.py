"""The Python clients of the benchmarks. ../workloads.py describes the argument and the output."""

import asyncio
import sys
from time import perf_counter_ns

import nats
import orjson
from queen_rpc import Client

QUEUE = "service.0"
RECORDS = [{"id": 1000 + n, "name": "Desk lamp", "price": 24.5, "tags": ["office"], "inStock": True} for n in range(3)]


async def echo(url, is_json):
    if url.startswith("nats:"):
        client = await nats.connect(url)

        async def respond(request):
            await request.respond(orjson.dumps(orjson.loads(request.data)) if is_json else request.data)

        await client.subscribe(QUEUE, "workers", respond)
        await client.flush()
    else:
        client = Client(url)

        async def handler(payload):
            return payload

        await client.serve(QUEUE, handler, concurrency=64)
    await finish("ready")


async def closed_loop(url, callers, warmup_s, duration_s, data):
    """Sends the bytes in `data`, or JSON if there are none."""
    if url.startswith("nats:"):
        client = await nats.connect(url)

        async def call(payload):
            reply = await client.request(QUEUE, data or orjson.dumps(payload), timeout=10)
            return reply.data if data else orjson.loads(reply.data)

    else:
        client = Client(url)

        async def call(payload):
            return await client.request(QUEUE, payload, timeout=10)

    await call(data or {})
    start = perf_counter_ns() + int(warmup_s * 1e9)
    end = start + int(duration_s * 1e9)
    asyncio.get_running_loop().call_later(warmup_s, lambda: print("start", flush=True))
    latencies = []

    async def caller():
        number = 0
        while (sent := perf_counter_ns()) < end or not latencies:
            number += 1
            payload = data or {"number": number, "records": RECORDS}
            reply = await call(payload)
            assert len(reply) == len(data) if data else reply == payload
            if sent >= start:
                latencies.append(perf_counter_ns() - sent)

    await asyncio.gather(*(caller() for _ in range(callers)))
    await finish(latencies)


async def finish(line):
    """Prints a line, and keeps the caller's connection open until the process is killed."""
    print(line, flush=True)
    await asyncio.Event().wait()


def main(role, url, count, warmup_s, duration_s, payload_bytes=0):
    if role == "echo":
        return echo(url, payload_bytes == 0)
    return closed_loop(url, count, warmup_s, duration_s, b"x" * payload_bytes)


asyncio.run(main(**orjson.loads(sys.argv[1])))
