"""The payloads and requests of the part `replay`. The training of the tuned build must not use them."""

import json
import string
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from random import Random

from replay import Protocol, Step

API = "/api/v1/ephemeral"
GROUP = "g"
# What each client sends with a body, in its order and spelling.
HEADERS = {
    "minimal": ["host: localhost", "content-length: LENGTH"],
    "fetch": [
        "host: 127.0.0.1:6632",
        "connection: keep-alive",
        "content-type: application/json",
        "accept: */*",
        "accept-language: *",
        "sec-fetch-mode: cors",
        "user-agent: node",
        "accept-encoding: gzip, deflate",
        "content-length: LENGTH",
    ],
    "k6": [
        "Host: 127.0.0.1:6632",
        "User-Agent: Grafana k6/1.0.0",
        "Content-Length: LENGTH",
        "Content-Type: application/json",
    ],
    "httpx": [
        "Host: 127.0.0.1:6632",
        "Accept: */*",
        "Accept-Encoding: gzip, deflate",
        "Connection: keep-alive",
        "User-Agent: python-httpx/0.28.1",
        "Content-Length: LENGTH",
        "Content-Type: application/json",
    ],
}

Payload = Callable[[Random], bytes]


def encode(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()


@cache
def records(count: int = 3) -> bytes:
    """Has 255 bytes, or about 4 KiB with 53 records."""
    record = {"name": "Desk lamp", "price": 24.5, "tags": ["office"], "inStock": True}
    return encode({"number": 0, "records": [{"id": 1000 + index, **record} for index in range(count)]})


def varied_records(random: Random) -> bytes:
    """The values differ in length, so that the processor cannot learn the branches of a JSON scanner."""

    def word() -> str:
        return "w" * random.randrange(3, 14)

    def record() -> dict[str, object]:
        return {
            "id": random.randrange(10 ** random.randrange(1, 7)),
            "name": word(),
            "price": random.randrange(20_000) / random.choice([1, 10, 100]),
            "tags": [word() for _ in range(random.randrange(3))],
            "inStock": random.random() < 0.5,
        }

    return encode({"number": 0, "records": [record() for _ in range(3)]})


def random_json(random: Random) -> bytes:
    """An object with random keys, types and nesting. Some strings have escapes or multi-byte characters."""

    def text(length_max: int, alphabet: str = string.ascii_lowercase) -> str:
        return "".join(random.choices(alphabet, k=random.randint(1, length_max)))

    def members(count_max: int, depth: int) -> dict[str, object]:
        return {text(10): value(depth) for _ in range(random.randint(1, count_max))}

    def value(depth: int) -> object:
        makers: list[Callable[[], object]] = [
            lambda: text(16),
            lambda: text(60, 4 * string.ascii_letters + 40 * " " + '"\nü✓'),
            lambda: random.getrandbits(random.randint(1, 40)),
            lambda: round(random.gauss(0, 500), 3),
            lambda: random.choice([True, False, None]),
            lambda: [value(depth - 1) for _ in range(random.randrange(4))],
            lambda: members(3, depth - 1),
        ]
        return random.choice(makers if depth else makers[:-2])()

    return encode(members(16, 2))


@cache
def payloads(payload: Payload, count: int) -> list[bytes]:
    """All servers and rounds get the same sequence."""
    random = Random(1)
    return [payload(random) for _ in range(count)]


def bulk_strings(words: Sequence[bytes | str | int]) -> bytes:
    encoded = (word if isinstance(word, bytes) else str(word).encode() for word in words)
    return b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in encoded)


def command(*words: bytes | str | int) -> bytes:
    return b"*%d\r\n" % len(words) + bulk_strings(words)


@dataclass
class Http:
    """The steps for queen."""

    headers: str = "minimal"
    has_acks: bool = False
    protocol = Protocol.HTTP

    def _post(self, route: str, length: str) -> bytes:
        lines = "\r\n".join(HEADERS[self.headers]).replace("LENGTH", length)
        return f"POST {API}/{route} HTTP/1.1\r\n{lines}\r\n\r\n".encode()

    def push(self, queue: str, batch: Sequence[bytes]) -> Step:
        body = b'{"queue":"%s","messages":[%s]}' % (queue.encode(), b",".join(b'{"payload":%s}' % p for p in batch))
        return Step(self._post("push", str(len(body))) + body)

    def consume(self, queue: str, count: int, payload_bytes_min: int) -> list[Step]:
        lines = "\r\n".join(line for line in HEADERS[self.headers] if not line.lower().startswith("content-"))
        query = f"queue={queue}&batch={count}" + ("" if self.has_acks else "&autoAck=true")
        pop = f"GET {API}/pop?{query} HTTP/1.1\r\n{lines}\r\n\r\n".encode()
        if not self.has_acks:
            return [Step(pop, operations=count, response_bytes_min=count * payload_bytes_min)]
        ack = self._post("ack", "LENGTH") + b'{"queue":"%s","acks":[' % queue.encode()
        return [Step(pop), Step(ack, operations=count, is_ack=True)]


class Lists:
    """The steps for Valkey without acks."""

    protocol = Protocol.RESP

    def push(self, queue: str, batch: Sequence[bytes]) -> Step:
        return Step(command("RPUSH", queue, *batch))

    def consume(self, queue: str, count: int, payload_bytes_min: int) -> list[Step]:
        return [Step(command("LPOP", queue, count), operations=count, response_bytes_min=count * payload_bytes_min)]


class Streams:
    """The steps for Valkey with acks. An ack does not remove an entry, so the streams are capped."""

    protocol = Protocol.RESP

    def push(self, queue: str, batch: Sequence[bytes]) -> Step:
        return Step(b"".join(command("XADD", queue, "MAXLEN", "~", 1000, "*", "p", p) for p in batch), len(batch))

    def consume(self, queue: str, count: int, _payload_bytes_min: int) -> list[Step]:
        read = command("XREADGROUP", "GROUP", GROUP, "c", "COUNT", count, "STREAMS", queue, ">")
        ack = b"*%d\r\n" % (3 + count) + bulk_strings(["XACK", queue, GROUP])
        return [Step(read), Step(ack, operations=count, is_ack=True)]
