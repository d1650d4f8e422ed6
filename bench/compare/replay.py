"""Runs the generator of the part `replay`, which sends prebuilt bytes on sockets that are connected here."""

import socket
import struct
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import IntEnum
from statistics import mean
from subprocess import PIPE, Popen
from typing import NamedTuple

from systems import CPUS, HOST, RunError, Server

WARMUP_S = 0.15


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


def connect(server: Server) -> socket.socket:
    connection = socket.create_connection((HOST, server.port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def replay(generator: Sequence[object], server: Server, plans: Sequence[Plan], duration_s: float) -> Result:
    """Runs a generator for each plan, and closes the sockets. A generator fails after a minute without responses."""
    encoded = [plan.encode() for plan in plans]
    with ExitStack() as stack:
        pipes = []
        for plan in plans:
            command = ["taskset", "-c", plan.cpu, *generator, "replay", WARMUP_S, duration_s]
            descriptors = [stack.enter_context(each).fileno() for each, _ in plan.sockets]
            child = stack.enter_context(Popen(list(map(str, command)), stdin=PIPE, stdout=PIPE, pass_fds=descriptors))
            stack.callback(child.kill)
            assert child.stdin and child.stdout
            pipes.append((child.stdin, child.stdout))
        # The last bytes start a generator, so all get them at the same time.
        for part in (slice(-1), slice(-1, None)):
            for (stdin, _), data in zip(pipes, encoded):
                stdin.write(data[part])
                stdin.flush()
        for _, stdout in pipes:
            stdout.readline()
        cpu_before_ns, started_ns = server.cpu_ns(), time.monotonic_ns()
        totals = [list(map(float, stdout.readline().split())) for _, stdout in pipes]
        server_busy = (server.cpu_ns() - cpu_before_ns) / (time.monotonic_ns() - started_ns) / len(plans)
    if not all(totals):
        raise RunError("the generator failed")
    rates, generator_busy = zip(*totals)
    return Result(sum(rates), 100 * server_busy, 100 * mean(generator_busy))
