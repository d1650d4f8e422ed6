"""Like ephemeral.py, for `SyncClient` and the synchronous client of redis-py. Each task is a thread."""

import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Event, Lock
from time import perf_counter, perf_counter_ns, sleep
from typing import Any

import orjson
from ephemeral_job import GROUP, JOB, SERVICE, VALKEY_OPTIONS, Result, Tally, parse_turn, print_result

# Importing the other library too would double the time that each row takes to start.
if JOB.is_valkey:
    from redis import Redis  # type: ignore[import-not-found]
else:
    from queen_rpc import EphemeralJob, SyncClient

Turn = Callable[[int, int], Result]


def repeat(operation: Callable[[], object], times: int) -> None:
    for _ in range(times):
        operation()


def connect_to_valkey() -> Any:
    return Redis.from_url(JOB.url, **VALKEY_OPTIONS)


def pushes() -> Turn:
    queues = JOB.queue_of_each_task()
    if JOB.is_valkey:

        def rpush(valkey: Any, queue: str) -> Any:
            return valkey.rpush(queue, orjson.dumps(JOB.payload))

        operations = [partial(rpush, connect_to_valkey(), queue) for queue in queues]
    else:
        client = SyncClient(JOB.url)
        operations = [partial(client.ephemeral.push, queue, JOB.payload) for queue in queues]
    threads = ThreadPoolExecutor(JOB.count)

    def turn(warmup: int, count: int) -> Result:
        list(threads.map(partial(repeat, times=warmup // JOB.count), operations))
        started_s = perf_counter()
        list(threads.map(partial(repeat, times=count // JOB.count), operations))
        return {"seconds": perf_counter() - started_s}

    return turn


def stream_loop() -> Turn:
    valkey = connect_to_valkey()
    streams = dict.fromkeys(JOB.queues, ">")

    def turn(warmup: int, count: int) -> Result:
        tally = Tally(warmup, count)
        while tally.remaining:
            acks = tally.add_entries(valkey.xreadgroup(GROUP, "worker", streams, JOB.count))
            if len(acks) == 1:
                valkey.xack(*acks[0])
                continue
            pipeline = valkey.pipeline(transaction=False)
            for ack in acks:
                pipeline.xack(*ack)
            pipeline.execute()
        return tally.result()

    return turn


def workers() -> Turn:
    tally, tally_lock = Tally(0, 0), Lock()
    opened, ended = Event(), Event()

    def handler(job: EphemeralJob[Any]) -> None:
        if not tally.remaining:
            opened.wait()
        with tally_lock:
            is_last = tally.add(job.payload)
        if is_last:
            opened.clear()
            ended.set()

    client = SyncClient(JOB.url)
    for queue in JOB.queues:
        client.ephemeral.work(queue, handler, concurrency=JOB.count, group=GROUP)

    def turn(warmup: int, count: int) -> Result:
        nonlocal tally
        ended.clear()
        tally = Tally(warmup, count)
        opened.set()
        ended.wait()
        return tally.result()

    return turn


def calls() -> Turn:
    client = SyncClient(JOB.url)
    large = "x" * JOB.large_bytes
    thread = ThreadPoolExecutor(1)

    def call() -> int:
        sent_ns = perf_counter_ns()
        reply = client.request(SERVICE, JOB.payload)
        assert reply["number"] == JOB.payload["number"]
        return perf_counter_ns() - sent_ns

    def transfer() -> None:
        next_s = perf_counter() + JOB.pace_s
        if JOB.role == "library-calls-beside-pushes":
            client.ephemeral.push(JOB.queues[0], large)
        else:
            [message] = client.ephemeral.pop(JOB.queues[0], auto_ack=True)
            assert len(message["payload"]) == JOB.large_bytes
        if JOB.pace_s:
            sleep(max(next_s - perf_counter(), 0))

    def alone(warmup: int, count: int) -> Result:
        repeat(call, warmup)
        started_s = perf_counter()
        return {"latencies_ns": [call() for _ in range(count)], "seconds": perf_counter() - started_s}

    def beside_transfers(warmup: int, count: int) -> Result:
        repeat(transfer, warmup)
        started_s = perf_counter()
        transfers = thread.submit(repeat, transfer, count)
        latencies_ns = [call()]
        while not transfers.done():
            latencies_ns.append(call())
        transfers.result()
        return {"latencies_ns": latencies_ns, "seconds": perf_counter() - started_s}

    client.serve(SERVICE, lambda payload: payload, concurrency=1)
    return alone if JOB.role == "library-calls" else beside_transfers


def main() -> None:
    roles = {"library-push": pushes, "library-work": stream_loop if JOB.is_valkey else workers}
    turn = roles.get(JOB.role, calls)()
    print("ready", flush=True)
    for line in sys.stdin.buffer:
        print_result(turn(*parse_turn(line)))


main()
