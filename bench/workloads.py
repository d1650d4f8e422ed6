"""The workloads of the client and topic comparisons.

Each program in bench/clients takes ROLE, URL, COUNT, WARMUP_S and DURATION_S, and runs until it is
killed. A role that only waits for messages prints "ready". The others print "start" after the
warm-up, and then a JSON array of latencies in ns.
"""

import json
import signal
from contextlib import contextmanager
from dataclasses import dataclass
from subprocess import PIPE
from typing import Callable

from systems import CPUS, RunError, process

PERCENTILES = (50, 90, 99)
RATE = "round trips/s"
P50 = "p50, us"
P90 = "p90, us"
P99 = "p99, us"
CPU = "server CPU per round trip, us"
DELIVERIES = "deliveries/s"
DELIVERY_CPU = "server CPU per delivery, us"
FRAMES = "frames between cores per round trip"
MEMORY = "RSS, KiB"
TOTAL_MEMORY = "RSS, MiB"
# Limits the wait for a client, beyond the duration of its round.
TIMEOUT_S = 120


@dataclass
class Round:
    """One measurement of one system, with a new server and new clients."""

    system: object
    language: str
    duration_s: float

    def client(self, role, url, count):
        # The JIT compiler needs a longer warm-up.
        warmup_s = self.duration_s * (0.75 if self.language == "JavaScript" else 0.1)
        command = [*self.system.clients[self.language], role, url, count, warmup_s, self.duration_s]
        return process(CPUS[-1:], command, stdout=PIPE)

    def read_line(self, client):
        def expire(_signal, _frame):
            raise RunError(f"the client timed out: {' '.join(client.args)}")

        signal.signal(signal.SIGALRM, expire)
        signal.alarm(int(self.duration_s) + TIMEOUT_S)
        line = client.stdout.readline()
        signal.alarm(0)
        if not line:
            raise RunError(f"the client failed: {' '.join(client.args)}")
        return line

    @contextmanager
    def waiting(self, role, url, count):
        with self.client(role, url, count) as client:
            self.read_line(client)
            yield

    def load(self, role, url, count, counter):
        """Returns the sorted latencies, and the growth of `counter()` per latency."""
        with self.client(role, url, count) as client:
            self.read_line(client)
            before = counter()
            line = self.read_line(client)
            growth = counter() - before
        latencies = parse_latencies(client, line)
        return latencies, growth / len(latencies)


def parse_latencies(client, line):
    if not line.startswith("[") or not (latencies := sorted(json.loads(line))):
        raise RunError(f"the round was too short to measure: {' '.join(client.args)}")
    return latencies


def percentiles(latencies):
    return {f"p{p}, us": latencies[int(len(latencies) * p / 100)] / 1000 for p in PERCENTILES}


def request_reply(role, count, responder="echo", workers=1):
    def measure(run):
        with run.system.start() as server, run.waiting(responder, server.url(), workers):
            latencies, cpu_ns = run.load(role, server.url(), count, server.cpu_ns)
        return percentiles(latencies) | {RATE: len(latencies) / run.duration_s, CPU: cpu_ns / 1000}

    return measure


def fan_out(run):
    with run.system.start() as server:
        latencies, cpu_ns = run.load("fan-out", server.pub_sub_url(), 100, server.cpu_ns)
    rate = len(latencies) / run.duration_s
    return percentiles(latencies) | {DELIVERIES: rate, DELIVERY_CPU: cpu_ns / 1000}


def frames(run):
    pairs = 128
    with run.system.start(shards=8) as server, run.waiting("echo", server.url(), pairs):
        _, count = run.load("take-turns", server.url(), pairs, server.frames_between_cores)
    return {FRAMES: count}


def idle_memory(run):
    sessions = 4000
    # The first sessions fill the pools and caches that all of them share.
    with run.system.start() as server, run.waiting("idle", server.pub_sub_url(), 200):
        before = server.resident_kib()
        with run.waiting("idle", server.pub_sub_url(), sessions):
            return {MEMORY: (server.resident_kib() - before) / sessions}


def many_topics(run):
    topics = 10_000
    with run.system.start() as server, run.waiting("many-topics", server.topic_url(), 200):
        before = server.resident_kib()
        with run.waiting("many-topics", server.topic_url(), topics):
            return {TOTAL_MEMORY: (server.resident_kib() - before) / 1024}


def large_topic(role):
    def measure(run):
        with run.system.start() as server, run.waiting("many-topics", server.topic_url(), 200):
            before = server.resident_kib()
            with run.client(role, server.topic_url(), 4000) as client:
                run.read_line(client)
                latencies = parse_latencies(client, run.read_line(client))
                growth = server.resident_kib() - before
        return percentiles(latencies) | {TOTAL_MEMORY: growth / 1024}

    return measure


@dataclass
class Workload:
    name: str
    measure: Callable
    # The metrics to publish, each with a goal or None. A goal limits the ratio to the peer, or
    # the value itself if there is no peer.
    goals: dict
    language: str = "Rust"
    # Workloads without a peer count instead of timing, so they need only one round.
    peer: str | None = "nats"
    # Lengthens the rounds of a workload that has few calls.
    duration_factor: float = 1


def closed_loops(language, latency_goal):
    latencies = {P50: latency_goal, P99: None, CPU: None}
    rates = {RATE: 2.5, CPU: None}
    return [
        Workload(f"{language}, 1 caller", request_reply("closed-loop", 1), latencies, language),
        Workload(f"{language}, 64 callers", request_reply("closed-loop", 64), rates, language),
    ]


def open_loop(rate, goal):
    goals = {P50: goal, P99: None, CPU: None}
    return Workload(f"Rust, open loop at {rate:,}/s", request_reply("open-loop", rate), goals)


WORKLOADS = [
    *closed_loops("Rust", 0.55),
    open_loop(1000, 0.85),
    open_loop(20_000, 0.65),
    Workload(
        "Rust, uneven handlers, short calls",
        request_reply("short-calls", 100, responder="uneven", workers=8),
        {P50: None, P90: None, P99: 0.05},
        duration_factor=2.5,
    ),
    *closed_loops("Python", 0.7),
    *closed_loops("JavaScript", 0.7),
    Workload(
        "Fan-out to 100 subscribers",
        fan_out,
        {DELIVERIES: 1.1, P50: 0.95, P99: None, DELIVERY_CPU: None},
        peer="redis",
    ),
    Workload("Rust, 8 shards", frames, {FRAMES: 4}, peer=None),
    Workload("Idle session with one subscription", idle_memory, {MEMORY: 6}, peer=None),
]

# Each is compared with both NATS and Redis.
TOPIC_WORKLOADS = {
    "10,000 subscriptions on one connection": many_topics,
    "4,000 subscribers of one topic": large_topic("last-delivery"),
}
# Fails on a slow machine: queen disconnects a client that has not read for 30 s.
STALLED_WORKLOADS = {"4,000 subscribers, and one that does not read": large_topic("one-stalled")}
