"""The soak test's client for the Python library. client.mjs and client.rs do the same.

usage: client.py NAME URL...; closing its standard input stops it.

A client is a worker, a caller, a publisher and a subscriber. Each of its lanes runs one operation
at a time. It compares replies with its requests, and leaves the other checks to checker.py, which
describes the events that it writes.
"""

import asyncio
import os
import sys
import time

import orjson
from queen_rpc import Client, QueenError

QUEUES = 4
TIMEOUT_S = 10
# A long stream takes several round trips.
STREAM_TIMEOUT_S = 20
ID_BYTES = 40
TENANT = "00000000-0000-0000-0000-000000000001"

name, *urls = sys.argv[1:]
client = Client(urls, tenant=TENANT)
events = []
stopping = asyncio.Event()


def flush():
    os.write(1, b"\n" + orjson.dumps([name, events]) + b"\n")
    events.clear()


async def flush_periodically():
    while True:
        await asyncio.sleep(0.2)
        flush()


async def echo(request):
    events.append(["ran", request["id"]])
    if request["slow"]:
        await asyncio.sleep(0.1)
    return {"echo": request}


async def echo_bytes(request):
    events.append(["ran", request[:ID_BYTES].decode().rstrip()])
    return request


async def parts(request):
    events.append(["ran", request["id"]])
    for index in range(request["count"]):
        yield [index, request]


async def call(id, n):
    request = {"id": id, "slow": n % 100 == 99, "text": 'é"' * (n % 64)}
    return await client.request(f"call.{n % QUEUES}", request, TIMEOUT_S) == {"echo": request}


async def large(id, n):
    request = (id.ljust(ID_BYTES) + f"{id}," * (n * 7919 % 50_000)).encode()
    return await client.request(f"large.{n % QUEUES}", request, TIMEOUT_S) == request


async def stream(id, n):
    """Some streams exceed the flow control window, and some are abandoned."""
    request = {"id": id, "count": n * 37 % 100, "text": "x" * (n % 7 * 1000)}
    index = 0
    async for part in client.request_stream(f"stream.{n % QUEUES}", request, STREAM_TIMEOUT_S):
        if part != [index, request]:
            return False
        if n % 11 == 10 and index == 5:
            return True
        index += 1
    return index == request["count"]


async def attempt(kind, lane, id, operation):
    """Records the end of an operation, and returns whether it succeeded."""
    start = time.monotonic()
    try:
        outcome = "corrupt" if await operation is False else "ok"
    except QueenError as error:
        outcome = error.code
    events.append([kind, lane, id, outcome, int(1000 * (time.monotonic() - start))])
    if outcome != "ok":
        await asyncio.sleep(0.05)
    return outcome == "ok"


async def make_calls(operation, lane):
    kind, n = operation.__name__, 0
    while not stopping.is_set():
        id = f"{name}/{kind}{lane}/{n}"
        await attempt(kind, lane, id, operation(id, n))
        n += 1


async def publish(topic):
    series, n = 0, 0
    while not stopping.is_set():
        id = f"{name}/{topic}.{series}/{n}"
        n += 1
        publishing = client.publish(f"topic.{topic}", id, timeout=TIMEOUT_S)
        if not await attempt("publish", topic, id, publishing):
            series, n = series + 1, 0


async def follow(subscription, topic):
    count = 0
    async for id in subscription:
        events.append(["message", topic, id])
        count += 1
        # Falls behind, so that the broker evicts messages.
        if topic == 0 and count % 5000 == 0:
            await asyncio.sleep(5)


async def main():
    background = [asyncio.create_task(flush_periodically())]
    lanes = []
    for queue in range(QUEUES):
        await client.serve(f"call.{queue}", echo, concurrency=16)
        await client.serve(f"large.{queue}", echo_bytes, concurrency=2)
        await client.serve(f"stream.{queue}", parts, concurrency=2)
        on_gap = lambda topic=queue: events.append(["gap", topic])
        subscription = await client.subscribe(f"topic.{queue}", on_gap=on_gap)
        background.append(asyncio.create_task(follow(subscription, queue)))
        lanes.append(publish(queue))
    for operation, count in [(call, 16), (large, 1), (stream, 2)]:
        lanes += [make_calls(operation, lane) for lane in range(count)]
    asyncio.get_running_loop().add_reader(0, stopping.set)
    await asyncio.gather(*lanes)
    await client.close()
    flush()


asyncio.run(main())
