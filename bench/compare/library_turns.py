"""Runs the clients of the part `libraries` in short turns, and checks each turn's messages at the server.

A client takes the JSON object that workloads.py describes, with `queues`, `payload` and `large_bytes`, and prints
"ready". For each line `WARMUP COUNT` of its input, it does that many untimed and then timed operations, and prints a
JSON object with the `seconds` of the timed ones. A worker adds the `sum` of the field `number` of all its messages,
and a caller its `latencies_ns`. `count` is the number of tasks that push, or the concurrency for each queue.
With `pace_s`, each large push or pop is followed by a pause, until that long after its start.
"""

import json
import math
import os
import select
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from enum import Enum
from subprocess import PIPE, Popen
from typing import Any

from harness import TIMEOUT_S, Connection, HarnessError, running, wait_until
from library_stores import EphemeralQueues, Lists, Store, Streams
from replay_requests import encode
from systems import CPUS, NO_PROXY, Server, on_cpus

TURN_S = 0.05
# The untimed start of a turn, which refills the processor's caches after the turns of the other systems.
TURN_WARMUP_SHARE = 0.15
# Of each task or slot in a turn. With fewer, starting and ending would dominate.
OPERATIONS_MIN = 4
LARGE_BYTES = 4 << 20
# Numbers have six digits, so that all payloads have the same length.
NUMBERS = range(100_000, 1_000_000)


class Role(Enum):
    PUSH = "library-push"
    WORK = "library-work"
    CALLS = "library-calls"
    CALLS_BESIDE_PUSHES = "library-calls-beside-pushes"
    CALLS_BESIDE_POPS = "library-calls-beside-pops"


def payload_of(size_bytes: int) -> dict[str, Any]:
    """Has as many records as fit. The name of the last is padded to the exact size."""
    records: list[dict[str, Any]] = []
    payload = {"number": NUMBERS[0], "records": records}
    while len(encode(payload)) <= size_bytes:
        records.append({"id": 10 + len(records), "name": "Desk lamp", "price": 24.5, "tags": ["office"]})
        records[-1]["inStock"] = True
    records.pop()
    records[-1]["name"] += "s" * (size_bytes - len(encode(payload)))
    return payload


@dataclass(frozen=True)
class Load:
    role: Role
    concurrency: int = 1
    payload_bytes: int = 254
    queue_count: int = 1
    pace_s: float = 0

    def queues(self) -> list[str]:
        return [f"jobs.{index}" for index in range(self.queue_count)]

    def slots(self) -> int:
        return self.concurrency * (self.queue_count if self.role is Role.WORK else 1)

    def turn_s(self) -> float:
        return max(TURN_S, OPERATIONS_MIN * self.pace_s)

    def job(self, url: str) -> str:
        job = {"role": self.role.value, "url": url, "count": self.concurrency, "warmup_s": 0, "duration_s": 0}
        data = {"queues": self.queues(), "payload": payload_of(self.payload_bytes), "large_bytes": LARGE_BYTES}
        return json.dumps(job | data | ({"pace_s": self.pace_s} if self.pace_s else {}))


@dataclass
class Totals:
    """The timed parts of one or more turns."""

    operations: int = 0
    seconds: float = 0
    latencies_ns: list[int] = field(default_factory=list)

    def add(self, other: "Totals") -> None:
        self.operations += other.operations
        self.seconds += other.seconds
        self.latencies_ns += other.latencies_ns


class Contestant:
    """A server and its client, which is idle outside its turns."""

    def __init__(self, load: Load, store: Store, client: Popen[str]) -> None:
        self._load = load
        self._store = store
        self._client = client
        self._template = encode(payload_of(load.payload_bytes)).replace(b"%d" % NUMBERS[0], b"%d", 1)
        self._messages = 0
        self._operations_per_s = 0.0

    def warm_up(self, duration_s: float) -> None:
        """Also finds the number of operations that fills a turn."""
        if self._read_line() != "ready\n":
            raise HarnessError("the client did not print `ready`")
        deadline_s = time.monotonic() + duration_s
        self.turn()
        while time.monotonic() < deadline_s:
            self.turn()

    def turn(self) -> Totals:
        slots = self._load.slots()
        per_slot = max(round(self._operations_per_s * self._load.turn_s() / slots), OPERATIONS_MIN)
        warmup, count = slots * math.ceil(per_slot * TURN_WARMUP_SHARE), slots * per_slot
        expected_sum = self._fill(warmup + count)
        assert self._client.stdin
        print(warmup, count, file=self._client.stdin, flush=True)
        result = json.loads(self._read_line())
        if result.get("sum", 0) != expected_sum:
            raise HarnessError("the worker did not handle each message exactly once")
        self._check_queues(warmup + count)
        self._store.clear()
        self._operations_per_s = count / result["seconds"]
        return Totals(count, result["seconds"], result.get("latencies_ns", []))

    def _fill(self, count: int) -> int:
        """Stores the messages that a turn consumes. Returns the sum of their numbers."""
        queues = self._load.queues()
        if self._load.role is Role.CALLS_BESIDE_POPS:
            self._store.fill(queues[0], [b'"%s"' % (b"x" * LARGE_BYTES)] * count)
        if self._load.role is not Role.WORK:
            return 0
        numbers = [NUMBERS[(self._messages + index) % len(NUMBERS)] for index in range(count)]
        self._messages += count
        for index, queue in enumerate(queues):
            self._store.fill(queue, [self._template % number for number in numbers[index :: len(queues)]])
        return sum(numbers)

    def _check_queues(self, operations: int) -> None:
        queues = self._load.queues()
        is_pushing = self._load.role in (Role.PUSH, Role.CALLS_BESIDE_PUSHES)
        expected = dict.fromkeys(queues, operations // len(queues) if is_pushing else 0)
        if self._load.role is Role.WORK:
            # The last acks follow the last handler. This limit is below a lease, whose end would repeat a message.
            wait_until(lambda: self._store.unfinished() == expected, "all are acked", timeout_s=10, interval_s=0.001)
        elif (stored := self._store.unfinished()) != expected:
            raise HarnessError(f"the queues have {stored} messages instead of {expected}")

    def _read_line(self) -> str:
        """A client prints one line at a time, so the pipe's buffer hides none from `select`."""
        assert self._client.stdout
        if not select.select([self._client.stdout], [], [], TIMEOUT_S)[0]:
            raise HarnessError(f"the client timed out: {self._load}")
        if not (line := self._client.stdout.readline()):
            raise HarnessError(f"the client failed: {self._load}")
        return str(line)


@contextmanager
def start_contestant(load: Load, server: Server, client: Sequence[object]) -> Iterator[Contestant]:
    with ExitStack() as stack:
        store: Store
        if server.scheme == "redis":
            connection = stack.enter_context(closing(Connection(server.url())))
            store = Streams(connection, load.queues()) if load.role is Role.WORK else Lists(connection, load.queues())
        else:
            store = EphemeralQueues(stack.enter_context(closing(server.http(keep_alive=True))), load.queues())
        command = [*on_cpus(CPUS[-1:]), *client, load.job(server.url())]
        child = stack.enter_context(running(command, env=os.environ | NO_PROXY, stdin=PIPE, stdout=PIPE))
        yield Contestant(load, store, child)


def run_round(contestants: Mapping[str, Contestant], duration_s: float, turn_s: float) -> dict[str, Totals]:
    """Gives each about `duration_s`, in turns that are so short that all see the host at the same speed."""
    totals = {label: Totals() for label in contestants}
    for number in range(max(round(duration_s / turn_s), 1)):
        for label in list(contestants)[:: -1 if number % 2 else 1]:
            totals[label].add(contestants[label].turn())
    return totals
