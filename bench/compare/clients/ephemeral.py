"""The asyncio client of the part `libraries`. ../library_turns.py describes the argument and the output."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from time import perf_counter, perf_counter_ns
from typing import Any

import orjson
from ephemeral_job import GROUP, JOB, SERVICE, VALKEY_OPTIONS, Result, Tally, parse_turn, print_result

# Importing the other library too would double the time that each row takes to start.
if JOB.is_valkey:
    from redis.asyncio import Redis  # type: ignore[import-not-found]
else:
    from queen_rpc import Client, EphemeralJob

Turn = Callable[[int, int], Awaitable[Result]]
Operation = Callable[[], Awaitable[object]]


async def repeat(operation: Operation, times: int) -> None:
    for _ in range(times):
        await operation()


async def connect_to_valkey() -> Any:
    return await Redis.from_url(JOB.url, **VALKEY_OPTIONS)


async def pushes() -> Turn:
    queues = JOB.queue_of_each_task()
    if JOB.is_valkey:

        def rpush(valkey: Any, queue: str) -> Any:
            return valkey.rpush(queue, orjson.dumps(JOB.payload))

        operations = [partial(rpush, await connect_to_valkey(), queue) for queue in queues]
    else:
        client = Client(JOB.url)
        operations = [partial(client.ephemeral.push, queue, JOB.payload) for queue in queues]

    async def turn(warmup: int, count: int) -> Result:
        await asyncio.gather(*(repeat(push, warmup // JOB.count) for push in operations))
        started_s = perf_counter()
        await asyncio.gather(*(repeat(push, count // JOB.count) for push in operations))
        return {"seconds": perf_counter() - started_s}

    return turn


async def stream_loop() -> Turn:
    valkey = await connect_to_valkey()
    streams = dict.fromkeys(JOB.queues, ">")

    async def turn(warmup: int, count: int) -> Result:
        tally = Tally(warmup, count)
        while tally.remaining:
            acks = tally.add_entries(await valkey.xreadgroup(GROUP, "worker", streams, JOB.count))
            if len(acks) == 1:
                await valkey.xack(*acks[0])
                continue
            pipeline = valkey.pipeline(transaction=False)
            for ack in acks:
                pipeline.xack(*ack)
            await pipeline.execute()
        return tally.result()

    return turn


async def workers() -> Turn:
    tally = Tally(0, 0)
    opened, ended = asyncio.Event(), asyncio.Event()

    async def handler(job: EphemeralJob[Any]) -> None:
        if not tally.remaining:
            await opened.wait()
        if tally.add(job.payload):
            opened.clear()
            ended.set()

    client = Client(JOB.url)
    for queue in JOB.queues:
        await client.ephemeral.work(queue, handler, concurrency=JOB.count, group=GROUP)

    async def turn(warmup: int, count: int) -> Result:
        nonlocal tally
        tally = Tally(warmup, count)
        ended.clear()
        opened.set()
        await ended.wait()
        return tally.result()

    return turn


async def calls() -> Turn:
    client = Client(JOB.url)
    large = "x" * JOB.large_bytes

    async def echo(payload: Any) -> Any:
        return payload

    async def call() -> int:
        sent_ns = perf_counter_ns()
        reply = await client.request(SERVICE, JOB.payload)
        assert reply["number"] == JOB.payload["number"]
        return perf_counter_ns() - sent_ns

    async def transfer() -> None:
        next_s = perf_counter() + JOB.pace_s
        if JOB.role == "library-calls-beside-pushes":
            await client.ephemeral.push(JOB.queues[0], large)
        else:
            [message] = await client.ephemeral.pop(JOB.queues[0], auto_ack=True)
            assert len(message["payload"]) == JOB.large_bytes
        if JOB.pace_s:
            await asyncio.sleep(next_s - perf_counter())

    async def alone(warmup: int, count: int) -> Result:
        await repeat(call, warmup)
        started_s = perf_counter()
        return {"latencies_ns": [await call() for _ in range(count)], "seconds": perf_counter() - started_s}

    async def beside_transfers(warmup: int, count: int) -> Result:
        await repeat(transfer, warmup)
        started_s = perf_counter()
        transfers = asyncio.create_task(repeat(transfer, count))
        latencies_ns = [await call()]
        while not transfers.done():
            latencies_ns.append(await call())
        await transfers
        return {"latencies_ns": latencies_ns, "seconds": perf_counter() - started_s}

    await client.serve(SERVICE, echo, concurrency=1)
    return alone if JOB.role == "library-calls" else beside_transfers


async def main() -> None:
    roles = {"library-push": pushes, "library-work": stream_loop if JOB.is_valkey else workers}
    turn = await roles.get(JOB.role, calls)()
    print("ready", flush=True)
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async for line in lines:
        print_result(await turn(*parse_turn(line)))


asyncio.run(main())
