"""The argument, the counting and the output that ephemeral.py and ephemeral_threads.py share."""

import sys
from dataclasses import dataclass
from time import perf_counter
from typing import Any

import orjson

GROUP = "workers"
SERVICE = "echo"
# redis-py does not pipeline by itself. Its pool and its default timeout each cost CPU time for every command.
VALKEY_OPTIONS = {"single_connection_client": True, "socket_timeout": None, "protocol": 2}

Result = dict[str, object]


@dataclass
class Job:
    role: str
    url: str
    count: int
    queues: list[str]
    payload: dict[str, Any]
    large_bytes: int
    warmup_s: float
    duration_s: float
    pace_s: float = 0

    @property
    def is_valkey(self) -> bool:
        return self.url.startswith("redis:")

    def queue_of_each_task(self) -> list[str]:
        return [self.queues[task % len(self.queues)] for task in range(self.count)]


JOB = Job(**orjson.loads(sys.argv[1]))


class Tally:
    """Counts the messages of one turn, and times those after the warm-up."""

    def __init__(self, warmup: int, count: int) -> None:
        self.remaining = warmup + count
        self._count = count
        self._sum = 0
        self._started_s = self._ended_s = 0.0

    def add(self, payload: Any) -> bool:
        """Returns whether this was the last message."""
        self._sum += payload["number"]
        self.remaining -= 1
        if self.remaining == self._count:
            self._started_s = perf_counter()
        elif not self.remaining:
            self._ended_s = perf_counter()
        return not self.remaining

    def add_entries(self, streams: list[Any]) -> list[list[object]]:
        """Takes the reply to `XREADGROUP`, and returns the arguments of an `XACK` for each stream."""
        assert streams, "the streams are empty"
        acks = []
        for name, entries in streams:
            ack = [name, GROUP]
            for entry_id, fields in entries:
                self.add(orjson.loads(fields[b"payload"]))
                ack.append(entry_id)
            acks.append(ack)
        return acks

    def result(self) -> Result:
        return {"seconds": self._ended_s - self._started_s, "sum": self._sum}


def parse_turn(line: bytes) -> tuple[int, int]:
    warmup, count = map(int, line.split())
    return warmup, count


def print_result(result: Result) -> None:
    print(orjson.dumps(result).decode(), flush=True)
