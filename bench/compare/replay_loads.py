"""The loads of the parts `replay` and `socket`. Each starts one system and its generators, for `replay.take_turns`."""

import re
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import count, cycle, islice
from random import Random
from typing import Any
from urllib.parse import urlsplit

from harness import TIMEOUT_S, HarnessError, Session, wait_until
from harness.frames import CALL, JSON, Frame, encode_frames
from replay import Plan, Protocol, Replay, Step, connect, start_generators
from replay_requests import GROUP, Http, Lists, Payload, Streams, command, payloads, records
from scaling import owner
from systems import CPUS, FixedResponse, Server

# The messages of a load before it repeats. With many more, the generator would wait for memory.
MESSAGES = 4096
PUSHES_PER_TRIM = 256


def small_records(_random: Random) -> bytes:
    return records()


def large_records(_random: Random) -> bytes:
    return records(53)


def queue_names(queues: int) -> list[str]:
    return ["jobs"] if queues == 1 else [f"jobs-{number}" for number in range(queues)]


def send_until(connection: socket.socket, request: bytes, expected: bytes) -> None:
    connection.sendall(request)
    connection.settimeout(TIMEOUT_S)
    response = b""
    with suppress(TimeoutError):
        while expected not in response and (received := connection.recv(4096)):
            response += received
    if expected not in response:
        raise HarnessError(f"expected {expected!r}, but received {response!r}")
    # The generator needs a blocking socket.
    connection.settimeout(None)


@dataclass
class Pushes:
    """64 connections push single messages, to queues that keep only the newest."""

    pipeline: int = 1
    headers: str = "minimal"
    payload: Payload = small_records
    queues: int = 1
    # Each push of a pipeline draws its own queue.
    is_scattered: bool = False

    @contextmanager
    def __call__(self, system: Any) -> Iterator[Replay]:
        http, queues = Http(self.headers), queue_names(self.queues)
        length = 1000 if self.queues == 1 else 100
        is_fixed = isinstance(system, FixedResponse)
        with system.start(len(http.push(queues[0], [records()]).request)) if is_fixed else system.start() as server:
            encoder = Lists() if server.scheme == "redis" else http
            plan = Plan(encoder.protocol)
            steps = self._steps(encoder, queues)
            if isinstance(encoder, Lists):
                add_trims(steps[:: PUSHES_PER_TRIM // self.pipeline], queues, length)
            elif not is_fixed:
                for queue in queues:
                    server.declare_drop_oldest(queue, length)
            plan.add([[step] for step in steps], [connect(server) for _ in range(64)])
            with start_generators(system.clients["generator"], server, [plan]) as replay:
                yield replay

    def _steps(self, encoder: Http | Lists, queues: list[str]) -> list[Step]:
        random = Random(2)
        messages = payloads(self.payload, PUSHES_PER_TRIM if self.payload is small_records else MESSAGES)
        repeats = 1 if self.is_scattered else self.pipeline
        names = (name for name in random.choices(queues, k=len(messages)) for _ in range(repeats))
        pushes = [encoder.push(name, [payload]).request for name, payload in zip(names, messages)]
        writes = (b"".join(pushes[start : start + self.pipeline]) for start in range(0, len(pushes), self.pipeline))
        return [Step(write, responses=self.pipeline, operations=self.pipeline) for write in writes]


def add_trims(steps: list[Step], queues: list[str], length: int) -> None:
    """Adds at least one `LTRIM` to each step, and at least one for each list."""
    for step, queue in islice(zip(cycle(steps), cycle(queues)), max(len(steps), len(queues))):
        step.request += command("LTRIM", queue, -length, -1)
        step.responses += 1


@dataclass
class Cycles:
    """Each connection pushes a batch, pops as many messages, and acks them if it has acks."""

    connections: int
    batch: int
    payload: Payload
    headers: str = "minimal"
    queues: int = 1
    has_acks: bool = False

    @contextmanager
    def __call__(self, system: Any) -> Iterator[Replay]:
        queues = queue_names(self.queues)
        messages = payloads(self.payload, self.batch if self.payload is large_records else MESSAGES)
        bytes_min = min(map(len, messages))
        with system.start() as server:
            encoder: Http | Lists | Streams = Http(self.headers, self.has_acks)
            if server.scheme == "redis":
                encoder = Streams() if self.has_acks else Lists()
            sockets = [connect(server) for _ in range(self.connections)]
            if isinstance(encoder, Streams):
                for queue in queues:
                    send_until(sockets[0], command("XGROUP", "CREATE", queue, GROUP, "$", "MKSTREAM"), b"+OK\r\n")
            batches = zip(*[iter(messages)] * self.batch)
            cycles = [
                [encoder.push(queue, batch), *encoder.consume(queue, self.batch, bytes_min)]
                for batch, queue in zip(batches, cycle(queues))
            ]
            plan = Plan(encoder.protocol)
            plan.add(cycles, sockets)
            with start_generators(system.clients["generator"], server, [plan]) as replay:
                yield replay


class ServerSession(Session):
    """Uses the server's Unix socket if it has one."""

    def __init__(self, server: Server) -> None:
        self.address = urlsplit(server.url())
        self.socket = connect(server)
        self.socket.settimeout(TIMEOUT_S)
        self.input = self.socket.makefile("rb")


def open_session(server: Server, slots: int = 0) -> socket.socket:
    """With `slots`, the session serves the queue `echo`."""
    session = ServerSession(server)
    session.upgrade()
    session.execute("connect", id=0, version=2)
    if slots:
        session.execute("serve", queue="echo", slots=slots)
    session.input.close()
    # The generator needs a blocking socket.
    session.socket.settimeout(None)
    return session.socket


def subscribe(server: Server, subject: str) -> socket.socket:
    connection = connect(server)
    send_until(connection, f'CONNECT {{"verbose":false}}\r\nSUB {subject} 1\r\nPING\r\n'.encode(), b"PONG\r\n")
    return connection


@dataclass
class Calls:
    """One connection keeps calls in flight, and another echoes them. generator/calls.rs continues after the first."""

    in_flight: int

    @contextmanager
    def __call__(self, system: Any) -> Iterator[Replay]:
        payload = records()
        with system.start() as server:
            if server.scheme == "nats":
                plan, inbox = Plan(Protocol.NATS_CALLS), "_INBOX." + 22 * "a"
                worker, caller = subscribe(server, "echo workers"), subscribe(server, f"{inbox}.*")
                calls = self.in_flight * (b"PUB echo %s.a %d\r\n%s\r\n" % (inbox.encode(), len(payload), payload))
            else:
                plan = Plan(Protocol.SESSION_CALLS)
                worker = open_session(server, slots=self.in_flight)
                caller = open_session(server)
                call = Frame(CALL, JSON, value=60_000, name=b"echo", payload=payload)
                calls = encode_frames(call._replace(id=number) for number in range(self.in_flight))
            plan.add([[Step(b"")], [Step(calls)]], [worker, caller])
            with start_generators(system.clients["generator"], server, [plan]) as replay:
                yield replay


def connect_to_shards(server: Server, per_shard: int) -> list[list[socket.socket]]:
    """Returns connections by shard. The broker chooses the shard, and only its gauge shows which."""
    with closing(server.http(keep_alive=True)) as monitor:

        def wait_for_counts(total: int) -> list[float]:
            def read_counts() -> list[float] | None:
                counts = list(map(float, re.findall(r"^queen_core_connections\S* (\S+)", monitor.metrics(), re.M)))
                return counts if sum(counts) == total else None

            return wait_until(read_counts, f"the broker reports {total} connections", interval_s=0)

        counts = wait_for_counts(1)
        by_shard: list[list[socket.socket]] = [[] for _ in counts]
        for total in range(2, 2 + per_shard * len(counts)):
            connection = connect(server)
            before, counts = counts, wait_for_counts(total)
            by_shard[[new > old for new, old in zip(counts, before)].index(True)].append(connection)
        return by_shard


@dataclass
class Crossings:
    """Two shards have a generator each. Each connection has its own queue, on the shard that the system names."""

    connections_per_shard: int
    pipeline: int = 1
    # Above 1, each push is followed by a pop.
    batch: int = 1

    @contextmanager
    def __call__(self, system: Any) -> Iterator[Replay]:
        names = (f"jobs-{number}" for number in count())
        with system.start() as [server]:
            plans = [Plan(Protocol.HTTP, cpu) for cpu in CPUS]
            for shard, sockets in enumerate(connect_to_shards(server, self.connections_per_shard)):
                for connection in sockets:
                    queue = next(name for name in names if (owner(name, 2) != shard) == system.crosses)
                    server.declare_drop_oldest(queue, 100)
                    plans[shard].add([self._steps(queue)], [connection])
            before = server.core_totals("requests", "hops")
            with start_generators(system.clients["generator"], server, plans) as replay:
                yield replay
            requests, frames = (new - old for new, old in zip(server.core_totals("requests", "hops"), before))
        # A frame can carry a whole pipeline.
        if (frames > requests / 20) != system.crosses:
            raise HarnessError(f"the queues are on the wrong shards: {requests:.0f} requests sent {frames:.0f} frames")

    def _steps(self, queue: str) -> list[Step]:
        push = Http().push(queue, [records()] * self.batch)
        if self.batch > 1:
            return [push, *Http().consume(queue, self.batch, len(records()))]
        return [Step(push.request * self.pipeline, responses=self.pipeline, operations=self.pipeline)]
