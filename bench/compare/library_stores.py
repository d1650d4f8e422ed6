"""Fills, counts and empties the queues of the part `libraries`, without the libraries under test."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from harness import Connection, HarnessError, Http
from replay_requests import command

GROUP = "workers"
# Keeps a request well below the broker's limit on bodies.
FILL_BYTES_MAX = 1 << 20


class Store(Protocol):
    def fill(self, queue: str, payloads: Sequence[bytes]) -> None: ...

    def unfinished(self) -> dict[str, int]:
        """Returns for each queue the number of messages that are not acked yet."""

    def clear(self) -> None:
        """Frees the memory of all messages, including the acked ones, and keeps the groups."""


def batches(payloads: Sequence[bytes]) -> list[Sequence[bytes]]:
    size = max(FILL_BYTES_MAX // len(payloads[0]), 1)
    return [payloads[first : first + size] for first in range(0, len(payloads), size)]


@dataclass
class EphemeralQueues:
    http: Http
    queues: Sequence[str]

    def fill(self, queue: str, payloads: Sequence[bytes]) -> None:
        for batch in batches(payloads):
            messages = b'},{"payload":'.join(batch)
            body = b'{"queue":%s,"messages":[{"payload":%s}]}' % (json.dumps(queue).encode(), messages)
            self.http.post("ephemeral/push", body)

    def unfinished(self) -> dict[str, int]:
        listed = self.http.get("ephemeral/queues")["queues"]
        if dropping := [each for each in listed if any(each["drops"].values())]:
            raise HarnessError(f"messages were dropped: {dropping}")
        depths = {each["queue"]: each["depth"] for each in listed}
        return {queue: depths.get(queue, 0) for queue in self.queues}

    def clear(self) -> None:
        for queue in self.queues:
            self.http.post("ephemeral/reset", {"queue": queue})


@dataclass
class Valkey:
    connection: Connection
    queues: Sequence[str]

    def run(self, commands: Sequence[bytes]) -> list[Any]:
        self.connection.write(b"".join(commands))
        return [self._read_reply() for _ in commands]

    def _read_reply(self) -> Any:
        line = self.connection.input.readline()
        kind, value = line[:1], line[1:-2]
        if kind == b"$":
            return None if value == b"-1" else self.connection.input.read(int(value) + 2)[:-2]
        if kind == b"*":
            return [self._read_reply() for _ in range(int(value))]
        if kind not in (b":", b"+"):
            raise HarnessError(f"a command failed: {line!r}")
        return int(value) if kind == b":" else value


class Lists(Valkey):
    def fill(self, queue: str, payloads: Sequence[bytes]) -> None:
        self.run([command("RPUSH", queue, *batch) for batch in batches(payloads)])

    def unfinished(self) -> dict[str, int]:
        return dict(zip(self.queues, self.run([command("LLEN", queue) for queue in self.queues])))

    def clear(self) -> None:
        self.run([command("DEL", *self.queues)])


class Streams(Valkey):
    def __init__(self, connection: Connection, queues: Sequence[str]) -> None:
        super().__init__(connection, queues)
        self.run([command("XGROUP", "CREATE", queue, GROUP, "$", "MKSTREAM") for queue in queues])

    def fill(self, queue: str, payloads: Sequence[bytes]) -> None:
        """All payloads have the same length."""
        head = command("XADD", queue, "*", "payload", payloads[0])[: -len(payloads[0]) - 2]
        for batch in batches(payloads):
            self.run([b"%s%s\r\n" % (head, payload) for payload in batch])

    def unfinished(self) -> dict[str, int]:
        replies = self.run([command("XINFO", "GROUPS", queue) for queue in self.queues])
        groups = (dict(zip(fields[::2], fields[1::2])) for [fields] in replies)
        return {queue: group[b"pending"] + group[b"lag"] for queue, group in zip(self.queues, groups)}

    def clear(self) -> None:
        self.run([command("XTRIM", queue, "MAXLEN", 0) for queue in self.queues])
