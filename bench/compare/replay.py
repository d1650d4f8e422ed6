"""Runs the generator of the parts `replay` and `socket`, which sends prebuilt bytes on sockets that are connected here."""

import math
import os
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from enum import IntEnum
from statistics import mean
from subprocess import PIPE, Popen
from typing import IO, NamedTuple

from harness import HOST, HarnessError
from systems import CPUS, Server

WARMUP_S = 0.15
TURN_S = 0.04
# Refills the processor's caches after the turns of the other servers.
TURN_WARMUP_S = 0.01


class Protocol(IntEnum):
    HTTP = 0
    RESP = 1
    SESSION_CALLS = 2
    NATS_CALLS = 3


@dataclass
class Step:
    """See generator/plan.rs."""

    request: bytes
    responses: int = 1
    operations: int = 0
    response_bytes_min: int = 0
    is_ack: bool = False


@dataclass
class Plan:
    """The load of one generator."""

    protocol: Protocol
    cpu: int = CPUS[-1]
    # Each has the index of the next step.
    steps: list[tuple[Step, int]] = field(default_factory=list)
    # Each has the index of its first step.
    sockets: list[tuple[socket.socket, int]] = field(default_factory=list)

    def add(self, cycles: Sequence[Sequence[Step]], sockets: Sequence[socket.socket]) -> None:
        """The sockets repeat all cycles in turn, and start at different ones."""
        first = len(self.steps)
        starts = []
        for cycle in cycles:
            starts.append(len(self.steps))
            for step in cycle:
                self.steps.append((step, len(self.steps) + 1))
        self.steps[-1] = (self.steps[-1][0], first)
        self.sockets += [(each, starts[index * len(starts) // len(sockets)]) for index, each in enumerate(sockets)]

    def encode(self) -> bytes:
        parts = [struct.pack("<2I", self.protocol, len(self.steps))]
        for step, following in self.steps:
            numbers = step.responses, following, step.operations, step.response_bytes_min, step.is_ack
            parts += [struct.pack("<6I", *numbers, len(step.request)), step.request]
        parts.append(struct.pack("<I", len(self.sockets)))
        parts += [struct.pack("<2I", each.fileno(), first) for each, first in self.sockets]
        return b"".join(parts)


class Result(NamedTuple):
    operations_per_s: float
    # Of the CPUs that have a shard or a generator.
    server_busy_percent: float
    generator_busy_percent: float

    def with_latency_us(self) -> tuple[float, float, float]:
        """Has the mean duration of an operation instead of the rate, for a load with one in flight."""
        return 1e6 / self.operations_per_s, self.server_busy_percent, self.generator_busy_percent


def connect(server: Server) -> socket.socket:
    if server.unix_socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(server.unix_socket))
        return connection
    connection = socket.create_connection((HOST, server.port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


@dataclass
class Replay:
    """A server and its generators, which send requests only during a turn."""

    server: Server
    # The standard input and output of each generator.
    pipes: list[tuple[IO[bytes], IO[bytes]]]

    def turn(self, warmup_s: float, duration_s: float) -> Result:
        """A generator fails after a minute without responses."""
        with suppress(BrokenPipeError):
            for stdin, _ in self.pipes:
                os.write(stdin.fileno(), f"{warmup_s} {duration_s}\n".encode())
        for _, stdout in self.pipes:
            stdout.readline()
        cpu_before_ns, started_ns = self.server.cpu_ns(), time.monotonic_ns()
        totals = [list(map(float, stdout.readline().split())) for _, stdout in self.pipes]
        server_busy = (self.server.cpu_ns() - cpu_before_ns) / (time.monotonic_ns() - started_ns) / len(self.pipes)
        if not all(totals):
            raise HarnessError("the generator failed")
        rates, generator_busy = zip(*totals)
        return Result(sum(rates), 100 * server_busy, 100 * mean(generator_busy))


@contextmanager
def start_generators(generator: Sequence[object], server: Server, plans: Sequence[Plan]) -> Iterator[Replay]:
    """Starts a generator for each plan, and closes the sockets at the end."""
    with ExitStack() as stack:
        pipes = []
        for plan in plans:
            command = ["taskset", "-c", plan.cpu, *generator, "replay"]
            descriptors = [stack.enter_context(each).fileno() for each, _ in plan.sockets]
            child = stack.enter_context(Popen(list(map(str, command)), stdin=PIPE, stdout=PIPE, pass_fds=descriptors))
            stack.callback(child.kill)
            assert child.stdin and child.stdout
            child.stdin.write(plan.encode())
            child.stdin.flush()
            pipes.append((child.stdin, child.stdout))
        yield Replay(server, pipes)


def take_turns(loads: Sequence[AbstractContextManager[Replay]], duration_s: float) -> list[Result]:
    """Measures each load for `duration_s`, in turns that are so short that all see the host at the same speed."""
    with ExitStack() as stack:
        replays = [stack.enter_context(load) for load in loads]
        for replay in replays:
            replay.turn(WARMUP_S, 0)
        turns: list[tuple[Replay, list[Result]]] = [(replay, []) for replay in replays]
        for number in range(math.ceil(duration_s / TURN_S)):
            for replay, results in turns[:: -1 if number % 2 else 1]:
                results.append(replay.turn(TURN_WARMUP_S, TURN_S))
    return [Result(*map(mean, zip(*results))) for _, results in turns]
