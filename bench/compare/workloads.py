"""The workloads. To add one, write a function that measures a `Round`, and list it in `WORKLOADS`.

Each client in Rust, Python or JavaScript takes one JSON object with `role`, `url`, `count`, `warmup_s`, `duration_s`
and any further parameters of the role, and runs until it is killed. A role that only waits for
messages, or only sends load, prints "ready". One that measures latency prints "start" after the warm-up,
and then a JSON array of latencies in ns. One that transfers batches prints messages per second, and one
that counts successes prints their percentage.
"""

import json
import math
import os
import re
import signal
import time
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from subprocess import PIPE
from typing import Callable

import scaling
from harness import HarnessError
from replay_loads import Calls, Crossings, Cycles, Pushes, large_records
from replay_requests import random_json, varied_records
from report import GENERATOR_BUSY, MEAN_LATENCY, SERVER_BUSY
from systems import ALL_CPUS, CLIENTS, CPUS, NATS_LIBRARIES, NO_PROXY, SCALING_CPUS, TLS, process

PERCENTILES = (50, 90, 99)
RATE = "round trips/s"
P50 = "p50, us"
P90 = "p90, us"
P99 = "p99, us"
CPU = "server CPU per round trip, us"
DELIVERIES = "deliveries/s"
DELIVERY_CPU = "server CPU per delivery, us"
MESSAGES = "messages/s"
REQUESTS = "requests/s"
PUSH_CPU = "server CPU per push, us"
REQUEST_CPU = "server CPU per request, us"
FRAMES = "frames between cores per round trip"
CAPACITY = "capacity used, %"
SUCCESSES = "calls that succeed, %"
CACHE_HITS = "cache hits, %"
BACKGROUND = "background deliveries/s"
BYTES = "bytes"
MEMORY = "RSS, KiB"
TOTAL_MEMORY = "RSS, MiB"
# Per pass of batch pushes or pops. bench/README.md states it.
BULK_MESSAGES = 100_000
RECORDS_IN_4_KIB = 53
# The backlog of the comparison with BullMQ, and its untimed start. bench/README.md states both.
BACKLOG_JOBS = 10_000
BACKLOG_WARMUP_JOBS = 3_000
# Limits the wait for a client, beyond the duration of its round.
TIMEOUT_S = 120


@dataclass
class Workload:
    name: str
    # Takes a `Round`, and returns a value for each metric. With the generator, it is one of replay_loads.py,
    # and in the part `libraries` a `LibraryRounds`.
    measure: Callable
    metrics: list
    # The label of each peer in the results, and its name in systems.py.
    peers: dict
    queen: str = "queen"
    language: str = "Rust"
    # A workload that counts instead of timing needs only one round.
    is_timed: bool = True
    # Whether the server and the clients all use every CPU.
    shares_cpus: bool = False
    # Lengthens the rounds of a workload that has few calls.
    duration_factor: float = 1


@dataclass
class Round:
    """One measurement of one system, with a new server and new clients."""

    system: object
    workload: Workload
    duration_s: float
    is_tiny: bool

    def scaled(self, count):
        return max(count // 100, 4) if self.is_tiny else count

    def client(self, role, url, count, **parameters):
        language = self.workload.language
        # The JIT compiler needs a longer warm-up.
        warmup_s = self.duration_s * (1 if language == "JavaScript" else 0.1)
        job = {"role": role, "url": url, "count": count, "warmup_s": warmup_s, "duration_s": self.duration_s}
        command = [*self.system.clients[language], json.dumps(job | parameters)]
        env = os.environ | NO_PROXY
        if url.startswith(("https:", "tls:")):
            # Both Rust libraries trust the certificates in this file.
            env["SSL_CERT_FILE"] = str(TLS / "cert.pem")
        return process(ALL_CPUS if self.workload.shares_cpus else CPUS[-1:], command, env=env, stdout=PIPE)

    def read_line(self, client):
        def expire(_signal, _frame):
            raise HarnessError(f"the client timed out: {' '.join(client.args)}")

        signal.signal(signal.SIGALRM, expire)
        signal.alarm(int(self.duration_s) + TIMEOUT_S)
        line = client.stdout.readline()
        signal.alarm(0)
        if not line:
            raise HarnessError(f"the client failed: {' '.join(client.args)}")
        return line

    @contextmanager
    def waiting(self, role, url, count, **parameters):
        with self.client(role, url, count, **parameters) as client:
            self.read_line(client)
            yield
            if client.poll() is not None:
                raise HarnessError(f"the client failed: {' '.join(client.args)}")

    def read_latencies(self, client, counter=int):
        """Returns the sorted latencies, and the growth of `counter()`."""
        first_line = self.read_line(client)
        before = counter()
        second_line = self.read_line(client)
        growth = counter() - before
        # A client that has stalled for the whole round can print its lines in either order.
        return sorted(json.loads(second_line if first_line == "start\n" else first_line)), growth

    def measure_latencies(self, client, counter):
        """Like `read_latencies`, but requires some, and returns the growth per latency."""
        latencies, growth = self.read_latencies(client, counter)
        if not latencies:
            raise HarnessError(f"the round was too short to measure: {' '.join(client.args)}")
        return latencies, growth / len(latencies)

    def load(self, role, url, count, counter, **parameters):
        with self.client(role, url, count, **parameters) as client:
            return self.measure_latencies(client, counter)


def percentiles(latencies):
    return {f"p{p}, us": latencies[int(len(latencies) * p / 100)] / 1000 for p in PERCENTILES}


def request_reply(role, count, handler="echo", workers=1, **parameters):
    def measure(run):
        with (
            run.system.start() as server,
            # With gRPC, the server is the worker.
            nullcontext() if server.scheme == "grpc" else run.waiting(handler, server.url(), workers, **parameters),
        ):
            # Unoptimized clients cannot keep up with a high fixed rate.
            callers = run.scaled(count) if role in ("open-loop", "bursts") else count
            latencies, cpu_ns = run.load(role, server.url(), callers, server.cpu_ns, **parameters)
        return percentiles(latencies) | {RATE: len(latencies) / run.duration_s, CPU: cpu_ns / 1000}

    return measure


def request_route(run):
    """NATS has the same clients as in the comparison with pushes and pops."""
    role, handler = ("call-route", "serve-route") if run.system.scheme == "http" else ("push-and-pop", "pop-and-push")
    return request_reply(role, 16, handler, workers=4)(run)


def overload(factor, settings):
    """Offers a multiple of the capacity of 4 workers that take 20 ms, with a timeout of 1 s."""
    workers, capacity_per_s = 4, 200

    def measure(run):
        # In arrival order, replies are in time for the first factor / (factor - 1) seconds.
        warmup = {} if run.is_tiny else {"warmup_s": factor / (factor - 1) + 0.5}
        with run.system.start() as server, run.waiting("constant", server.url(), workers, settings=settings):
            with run.client("overload", server.url(), int(factor * capacity_per_s), **warmup) as client:
                successes = len(run.read_latencies(client)[0])
        return {CAPACITY: 100 * successes / run.duration_s / capacity_per_s}

    return calls(f"overload at {factor:g} times capacity, {settings}", measure, [CAPACITY])


def broken_worker(run):
    with (
        run.system.start() as server,
        run.waiting("one-broken", server.url(), 8),
        run.client("count-successes", server.url(), 500) as client,
    ):
        return {SUCCESSES: float(run.read_line(client))}


def cached_calls(run):
    with (
        run.system.start() as server,
        run.waiting("serve", server.url(), 8),
        run.client("call", server.url(), 1000) as client,
    ):
        return percentiles(run.read_latencies(client)[0]) | {CACHE_HITS: float(run.read_line(client))}


def calls_beside_fan_out(run):
    subscribers = run.scaled(1000)
    with (
        run.system.start() as server,
        run.waiting("echo", server.url(), 1),
        run.client("steady-fan-out", server.pub_sub_url(), subscribers) as background,
    ):
        run.read_line(background)
        started_s = time.monotonic()
        # The caller and the worker preempt the subscribers, so that it is the server that delays calls.
        os.sched_setscheduler(background.pid, os.SCHED_IDLE, os.sched_param(0))
        latencies, _ = run.load("open-loop", server.url(), run.scaled(1000), server.cpu_ns)
        if background.poll() is not None:
            raise HarnessError(f"the client failed: {' '.join(background.args)}")
        background.terminate()
        elapsed_s = time.monotonic() - started_s
        return percentiles(latencies) | {BACKGROUND: len(background.stdout.readlines()) * subscribers / elapsed_s}


def fan_out(run):
    with run.system.start() as server:
        latencies, cpu_ns = run.load("fan-out", server.pub_sub_url(), run.scaled(100), server.cpu_ns)
    rate = len(latencies) / run.duration_s
    return percentiles(latencies) | {DELIVERIES: rate, DELIVERY_CPU: cpu_ns / 1000}


def frames(run):
    pairs = run.scaled(128)
    with run.system.start(shards=8) as server, run.waiting("echo", server.url(), pairs):
        _, count = run.load("take-turns", server.url(), pairs, server.frames_between_cores)
    return {FRAMES: count}


def idle_sessions(run):
    sessions = run.scaled(4000)
    # The first sessions fill the pools and caches that all of them share.
    with run.system.start() as server, run.waiting("idle", server.pub_sub_url(), run.scaled(200)):
        before = server.resident_kib()
        with run.waiting("idle", server.pub_sub_url(), sessions):
            return {MEMORY: (server.resident_kib() - before) / sessions}


def many_topics(run):
    with run.system.start() as server, run.waiting("many-topics", server.pub_sub_url(), run.scaled(200)):
        before = server.resident_kib()
        with run.waiting("many-topics", server.pub_sub_url(), run.scaled(10_000)):
            return {TOTAL_MEMORY: (server.resident_kib() - before) / 1024}


def shared_topics(run):
    """Compares two numbers of topics on the same number of connections, whose cost thus cancels."""
    connections, topics = run.scaled(500), run.scaled(100)

    def resident_kib(count):
        with (
            run.system.start() as server,
            run.waiting("many-topics", server.pub_sub_url(), count, connections=connections),
        ):
            return server.stable_resident_kib(3 * run.duration_s)

    return {BYTES: (resident_kib(2 * topics) - resident_kib(topics)) * 1024 / (connections * topics)}


def large_topic(run):
    with run.system.start() as server, run.waiting("many-topics", server.pub_sub_url(), run.scaled(200)):
        before = server.resident_kib()
        with run.client("last-delivery", server.pub_sub_url(), run.scaled(4000)) as client:
            latencies, _ = run.measure_latencies(client, server.cpu_ns)
            return percentiles(latencies) | {TOTAL_MEMORY: (server.resident_kib() - before) / 1024}


def delivery(run):
    with run.system.start() as server:
        return percentiles(run.load("deliver", server.url(), 64, server.cpu_ns)[0])


def batches(role, connections, batch, **options):
    def measure(run):
        parameters = {"batch": batch, "messages": run.scaled(BULK_MESSAGES)} | options
        with run.system.start() as server, run.client(role, server.url(), connections, **parameters) as client:
            return {MESSAGES: float(run.read_line(client))}

    return measure


def wrk_pushes(run):
    command = ["wrk", "--threads", 1, "--connections", 64, "--duration", math.ceil(run.duration_s)]
    with run.system.start() as server:
        server.declare_drop_oldest("jobs", 1000)
        with process(CPUS[-1:], [*command, "--script", CLIENTS / "push.lua", server.url()], stdout=PIPE) as wrk:
            output = wrk.stdout.read()
    if not (rate := re.search(r"^errors: 0, rate: (\S+)", output, re.M)):
        raise HarnessError(f"wrk failed:\n{output}")
    return {REQUESTS: float(rate[1])}


def bytes_per_item(run, server, role, count):
    # An allocator takes a few seconds to return free memory.
    period_s = 3 * run.duration_s
    before = server.stable_resident_kib(period_s)
    with run.waiting(role, server.url(), count):
        return {BYTES: (server.stable_resident_kib(period_s) - before) * 1024 / count}


def parked_consumers(run):
    with run.system.start() as server:
        return bytes_per_item(run, server, "park", run.scaled(2000))


def idle_queues(run):
    with run.system.start() as server:
        # Streams are larger, and take longer to create.
        count = {"http": 100_000, "redis-stream": 20_000, "jetstream-memory": 1000}[server.scheme]
        with run.waiting("use-queues", server.url(), run.scaled(count // 20)):
            return bytes_per_item(run, server, "use-queues", run.scaled(count))


def calls(name, measure, metrics, language="Rust", nats="nats", **options):
    """Compares our library with that of NATS."""
    return Workload(
        f"{language}, {name}", measure, metrics, {NATS_LIBRARIES[language]: nats}, language=language, **options
    )


def closed_loops(language):
    return [
        calls("1 caller", request_reply("closed-loop", 1), [P50, P99, CPU], language),
        calls("64 callers", request_reply("closed-loop", 64), [RATE, CPU], language),
    ]


def byte_payloads(language, size, payload_bytes, callers):
    measure = request_reply("closed-loop", callers, payload_bytes=payload_bytes)
    return calls(f"{size}, {callers} callers", measure, [RATE, CPU], language)


def tls(name, callers, metrics):
    return calls(f"TLS, {name}", request_reply("closed-loop", callers), metrics, nats="nats-tls", queen="queen-tls")


def grpc(name, callers, metrics):
    """One core avoids waking another, and two can work in parallel. Either can be faster."""
    peers = {"gRPC on one core": "grpc-one-core", "gRPC on two cores": "grpc-two-cores"}
    return Workload(f"direct call, {name}", request_reply("closed-loop", callers), metrics, peers)


def stored(name, measure, peers):
    return Workload(name, measure, [MESSAGES], peers, queen="queen-large")


def polling(name, measure):
    metrics = [P50, P99, CPU]
    return [calls(name, measure, metrics), calls(f"{name}, no busy polling", measure, metrics, queen="queen-no-spin")]


def sharded(name, placement, pipeline=1, acked_batch=0):
    """Compares the shards of one broker with as many brokers that have one shard each."""
    metrics = [REQUESTS, REQUEST_CPU if acked_batch else PUSH_CPU]

    def measure(run):
        return dict(zip(metrics, scaling.measure(run, placement, pipeline, acked_batch)))

    name = f"{len(SCALING_CPUS)} shards, {name}"
    peers = {"Separate brokers": "separate-brokers"}
    return Workload(name, measure, metrics, peers, queen="queen-sharded", shares_cpus=True)


def durable(name, measure):
    peers = {"pgmq": "pgmq", "JetStream with fsync": "jetstream-fsync", "JetStream without fsync": "jetstream-file"}
    return Workload(name, measure, [MESSAGES], peers, queen="queen-durable", shares_cpus=True)


def jobs(concurrency):
    """Compares the worker of our Python library with that of the published SDK, on the same broker."""

    def measure(run):
        with (
            run.system.start() as server,
            run.client("work", server.url(), concurrency, jobs_per_partition=run.scaled(25)) as client,
        ):
            return {MESSAGES: float(run.read_line(client))}

    name = f"jobs, concurrency {concurrency}"
    peers = {"SDK, defaults": "sdk-defaults", "SDK, tuned": "sdk-tuned"}
    return Workload(name, measure, [MESSAGES], peers, queen="queen-jobs", language="Python", shares_cpus=True)


def backlog(library, concurrency, writes=False):
    """Compares the worker of one of our libraries with that of BullMQ, which always runs in Node.js."""

    def measure(run):
        sizes = {"jobs": run.scaled(BACKLOG_JOBS), "warmup_jobs": run.scaled(BACKLOG_WARMUP_JOBS)}
        with (
            run.system.start() as server,
            run.client("work", server.url(), concurrency, writes=writes, **sizes) as client,
        ):
            return {MESSAGES: float(run.read_line(client))}

    language, queen = BACKLOG_WORKERS[library]
    name = f"{library}, {'one write' if writes else 'no writes'}, concurrency {concurrency}"
    peers = {"BullMQ, defaults": "bullmq-defaults", "BullMQ, tuned": "bullmq-tuned"}
    return Workload(name, measure, [MESSAGES], peers, queen=queen, language=language, shares_cpus=True)


def memory(name, measure, metric, peers=None, **options):
    return Workload(name, measure, [metric], peers or BOTH_PEERS, is_timed=False, **options)


BOTH_PEERS = {"NATS": "nats", "Redis": "redis"}
STREAMS = {"Redis stream": "redis-stream", "Redis capped stream": "redis-capped-stream"}
LISTS = {"Redis list": "redis"}
# The language of each library, and its name in systems.py.
BACKLOG_WORKERS = {
    "Node.js": ("JavaScript", "queen-backlog"),
    "Python asyncio": ("Python", "queen-backlog"),
    "Python `SyncClient`": ("Python", "queen-backlog-threads"),
}


# Each part has one table on the benchmarks page.
def replayed(name, load, peers, rate=MESSAGES, queen="queen-no-spin"):
    """Busy polling is off by default, because it would count as work."""
    metrics = [rate, SERVER_BUSY, GENERATOR_BUSY]
    return Workload(name, load, metrics, peers, queen, language="generator")


def replayed_crossings():
    loads = {
        "16 pipelined pushes that cross shards": Crossings(32, pipeline=16),
        "batches of 100 that cross shards": Crossings(8, batch=100),
        "single pushes that cross shards": Crossings(32),
    }
    peers = {"Own shard": "queen-local"}
    return [replayed(name, load, peers, queen="queen-crossing") for name, load in loads.items() if len(CPUS) == 2]


def replayed_clients():
    lists, streams = {"Valkey list": "redis"}, {"Valkey stream": "redis"}
    workloads = []
    for name, pipeline in {"16 pipelined pushes": 16, "single pushes": 1}.items():
        for client in ("fetch", "k6", "httpx"):
            workloads.append(replayed(f"{client}: {name}", Pushes(pipeline, client), LIST_AND_LIMIT))
        load = Pushes(pipeline, "fetch", random_json, queues=64)
        workloads.append(replayed(f"fetch: {name}, random JSON, 64 queues", load, lists))
        if pipeline > 1:
            scattered = replace(load, is_scattered=True)
            workloads.append(replayed(f"fetch: {name}, random JSON, scattered over 64 queues", scattered, lists))
    batches = Cycles(8, 100, random_json, "fetch", queues=32)
    acked = Cycles(64, 1, random_json, "fetch", queues=64, has_acks=True)
    return [
        *workloads,
        replayed("fetch: push and pop, batches of 100, random JSON, 32 queues", batches, lists),
        replayed(
            "fetch: push, pop and ack, batches of 100, random JSON, 32 queues", replace(batches, has_acks=True), streams
        ),
        replayed("fetch: push, pop and ack, random JSON, 64 queues", acked, streams),
    ]


def on_unix_socket():
    peers = {"Valkey list on its socket": "redis-socket", "queen on TCP": "queen-no-spin"}
    loads = {
        "single pushes": Pushes(),
        "push and pop, batches of 100, varied records": Cycles(8, 100, varied_records),
    }

    def lone_call(name, queen, on_tcp):
        return replayed(name, Calls(1), {"NATS on TCP": "nats", "queen on TCP": on_tcp}, MEAN_LATENCY, queen)

    return [
        *(replayed(name, load, peers, queen="queen-socket-no-spin") for name, load in loads.items()),
        lone_call("mean latency of a lone call, busy polling", "queen-socket", "queen"),
        lone_call("mean latency of a lone call, no busy polling", "queen-socket-no-spin", "queen-no-spin"),
    ]


LIST_AND_LIMIT = {"Valkey list": "redis", "Fixed response": "fixed-response"}

WORKLOADS = {
    "load": [
        calls(
            "uneven handlers, defaults",
            request_reply("short-calls", 100, handler="uneven", workers=8),
            [P50, P90, P99],
            duration_factor=2,
        ),
        calls(
            "burst of 64 calls",
            request_reply("bursts", 64, handler="compute", workers=4),
            [P50],
            shares_cpus=True,
        ),
        overload(2, "defaults"),
        overload(2, "tuned"),
    ],
    "isolation": [
        calls("one broken worker of 8", broken_worker, [SUCCESSES]),
        # The last metric is not published. It shows whether both servers had the same load.
        calls("1,000 calls/s beside fan-out", calls_beside_fan_out, [P50, P99, BACKGROUND]),
    ],
    "keys": [
        Workload(
            "routing keys, a cache halves the handler's time",
            cached_calls,
            [CACHE_HITS, P50, P99],
            {"Without keys": "queen-no-keys"},
            queen="queen-keys",
            language="Python",
            duration_factor=2,
        ),
    ],
    "clients": [
        *closed_loops("Rust"),
        calls("64 connections", request_reply("closed-loop", 64, connections=64), [RATE, P50, P99, CPU]),
        *closed_loops("Python"),
        *closed_loops("JavaScript"),
    ],
    "payloads": [
        byte_payloads("Rust", "4 KiB", 4 << 10, 64),
        byte_payloads("Rust", "64 KiB", 64 << 10, 16),
        byte_payloads("Rust", "1 MiB", 1 << 20, 4),
    ],
    "tls": [
        tls("1 caller", 1, [P50, P99, CPU]),
        tls("64 callers", 64, [RATE, CPU]),
    ],
    "polling": [
        calls("1 caller, busy polling", request_reply("closed-loop", 1), [P50, P99, CPU]),
        calls("1 caller, no busy polling", request_reply("closed-loop", 1), [P50, P99, CPU], queen="queen-no-spin"),
        *polling("1,000 calls/s", request_reply("open-loop", 1000)),
        calls("20,000 calls/s", request_reply("open-loop", 20_000), [P50, P99, CPU]),
    ],
    "relay": [
        Workload(
            "relay, 1 caller",
            request_reply("closed-loop", 1),
            [P50, P99],
            {"Relay, busy polling": "polling-relay", "Relay, blocking": "blocking-relay"},
        ),
    ],
    "grpc": [
        grpc("1 caller", 1, [P50, P99]),
        grpc("64 callers", 64, [RATE, P99]),
    ],
    "topics": [
        Workload("Fan-out to 100 subscribers", fan_out, [DELIVERIES, P50, P99, DELIVERY_CPU], BOTH_PEERS),
        # A round has too few publishes for a 99th percentile.
        Workload("4,000 subscribers of one topic", large_topic, [P50, TOTAL_MEMORY], BOTH_PEERS),
    ],
    "queues": [
        Workload(
            "request/reply by plain push and pop, 16 callers, 4 workers",
            request_reply("push-and-pop", 16, handler="pop-and-push", workers=4),
            [RATE],
            {"NATS": "nats", "Redis BLPOP": "redis"},
        ),
        Workload("request/reply by the request route, 16 callers, 4 workers", request_route, [RATE], {"NATS": "nats"}),
        Workload("delivery to a parked consumer", delivery, [P50, P99], BOTH_PEERS),
        stored("push, 64 connections, all stored", batches("fill", 64, 1), {"Redis RPUSH": "redis"}),
        stored(
            "push, 16 pipelined, 64 connections, all stored",
            batches("fill", 64, 1, pipeline=16),
            {"Redis RPUSH": "redis"},
        ),
        stored(
            "push, batches of 100, 8 connections, all stored",
            batches("fill", 8, 100),
            {"JetStream": "jetstream-memory", "Redis RPUSH": "redis", "Redis XADD": "redis-stream"},
        ),
        stored(
            "pop 100 + ack, 8 connections",
            batches("drain", 8, 100),
            {"JetStream": "jetstream-memory", "Redis XREADGROUP + XACK": "redis-stream"},
        ),
        stored(
            "pop 100 without acks, 1 connection",
            batches("drain-auto-ack", 1, 100),
            {"JetStream": "jetstream-memory", "Redis LPOP": "redis"},
        ),
    ],
    "cycles": [
        Workload("push, pop and ack, 64 connections", batches("push-pop-ack", 64, 1), [MESSAGES], STREAMS),
        Workload(
            "push, pop and ack, batches of 100, 8 connections", batches("push-pop-ack", 8, 100), [MESSAGES], STREAMS
        ),
        Workload("push and pop, 64 connections", batches("push-pop", 64, 1), [MESSAGES], LISTS),
        Workload(
            "push and pop, 4 KiB, 64 connections",
            batches("push-pop", 64, 1, records=RECORDS_IN_4_KIB),
            [MESSAGES],
            LISTS,
        ),
        Workload("push and pop, batches of 100, 8 connections", batches("push-pop", 8, 100), [MESSAGES], LISTS),
    ],
    "http": [
        Workload("pushes by wrk, 64 connections", wrk_pushes, [REQUESTS], {"nginx": "nginx"}, language="Lua"),
    ],
    "replay": [
        replayed(
            "push and pop, batches of 100, varied records", Cycles(8, 100, varied_records), {"Valkey list": "redis"}
        ),
        replayed("16 pipelined pushes", Pushes(pipeline=16), LIST_AND_LIMIT),
        replayed("push and pop of 4 KiB", Cycles(64, 1, large_records), {"Valkey list": "redis"}),
        replayed("single pushes", Pushes(), LIST_AND_LIMIT),
        replayed("512 calls in flight", Calls(512), {"NATS": "nats"}, RATE),
        replayed("64 calls in flight", Calls(64), {"NATS": "nats"}, RATE),
        *replayed_crossings(),
        *replayed_clients(),
    ],
    "socket": on_unix_socket(),
    "scaling": [
        sharded("own shard", scaling.own_shard),
        sharded("hashed", scaling.any_shard),
        sharded("always crossing", scaling.other_shard),
        sharded("always crossing, 16 pipelined", scaling.other_shard, pipeline=16),
        sharded("own shard, acks of 100", scaling.own_shard, acked_batch=100),
        sharded("hashed, acks of 100", scaling.any_shard, acked_batch=100),
    ],
    "durable": [
        durable("push, 1 client", batches("append", 1, 1)),
        durable("push, 64 clients", batches("append", 64, 1)),
        durable("push, 8 clients, batches of 100", batches("append", 8, 100)),
        durable("push, pop and ack, 1 client, batches of 100", batches("push-pop-ack", 1, 100)),
    ],
    "jobs": [jobs(1), jobs(8)],
    "bullmq": [
        *(backlog(library, concurrency) for library in BACKLOG_WORKERS for concurrency in (8, 64)),
        backlog("Node.js", 8, writes=True),
        backlog("Node.js", 64, writes=True),
    ],
    "memory": [
        memory("Idle connection with one subscription", idle_sessions, MEMORY),
        memory("10,000 subscriptions on one connection", many_topics, TOTAL_MEMORY),
        memory("Subscription to a topic that 500 connections share", shared_topics, BYTES),
        memory("Parked consumer, connection included", parked_consumers, BYTES),
        memory(
            "Idle queue",
            idle_queues,
            BYTES,
            {"JetStream": "jetstream-memory", "Redis stream": "redis-stream"},
            queen="queen-no-linger",
        ),
        # This count is not published. It is for comparisons with --baseline.
        Workload("Rust, 8 shards", frames, [FRAMES], {}, is_timed=False),
    ],
}
