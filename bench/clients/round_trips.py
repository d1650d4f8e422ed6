"""Measures request/reply in Python. bench/record.py describes the arguments and output."""

import asyncio
import sys
from time import perf_counter_ns

import nats
from queen_rpc import Client


async def main(url, callers, seconds):
    payload = "x" * 256
    if url.startswith("nats:"):
        requester = await nats.connect(url)
        responder = await nats.connect(url)
        payload = payload.encode()

        async def respond(request):
            await request.respond(request.data)

        await responder.subscribe("echo", "workers", respond)
        await responder.flush()
    else:
        requester = Client(url)
        responder = Client(url)

        async def echo(data):
            return data

        await responder.serve("echo", echo)

    duration = int(float(seconds) * 1e9)
    start = perf_counter_ns() + duration
    latencies = []

    async def caller():
        sent = 0
        while sent < start + duration:
            sent = perf_counter_ns()
            reply = await requester.request("echo", payload, timeout=10)
            assert getattr(reply, "data", reply) == payload
            if sent >= start:
                latencies.append(perf_counter_ns() - sent)

    await asyncio.gather(*(caller() for _ in range(int(callers))))
    await asyncio.gather(requester.close(), responder.close())
    print(latencies)


asyncio.run(main(*sys.argv[1:]))
