"""Blocking clients for HTTP and sessions. Encoding is separate from sending, so that the bytes can be sent again."""

import json
from collections.abc import Sequence
from typing import NamedTuple

import harness
from broker import new_token
from harness import HOST, Broker, Connection, HarnessError

HOST_LINE = f"{HOST}:6632"
JSON_TYPE = "application/json"
# The headers of each client, in its order and spelling. A request without a body leaves out those about the content.
HEADERS = {
    "fetch": f"host: {HOST_LINE}|connection: keep-alive|content-type: {JSON_TYPE}|accept: */*|accept-language: *"
    "|sec-fetch-mode: cors|user-agent: node|accept-encoding: gzip, deflate|content-length: LENGTH",
    "k6": f"Host: {HOST_LINE}|User-Agent: Grafana k6/1.3.0|Content-Length: LENGTH|Content-Type: {JSON_TYPE}",
    "httpx, and the Python SDK": f"Host: {HOST_LINE}|Accept: */*|Accept-Encoding: gzip, deflate|Connection: keep-alive"
    f"|User-Agent: python-httpx/0.28.1|Content-Length: LENGTH|Content-Type: {JSON_TYPE}",
    "curl": f"Host: {HOST_LINE}|User-Agent: curl/8.14.1|Accept: */*|Content-Length: LENGTH"
    "|Content-Type: application/x-www-form-urlencoded",
    "the Rust SDK": f"content-type: {JSON_TYPE}|accept: */*|host: {HOST_LINE}|content-length: LENGTH",
    "the JavaScript SDK": f"host: {HOST_LINE}|connection: keep-alive|Content-Type: {JSON_TYPE}|accept: */*"
    "|accept-language: *|sec-fetch-mode: cors|user-agent: undici|accept-encoding: gzip, deflate|content-length: LENGTH",
    "Go, through a proxy": f"Host: {HOST_LINE}|X-Forwarded-For: 192.0.2.17|X-Forwarded-Proto: https"
    f"|Content-Length: LENGTH|User-Agent: Go-http-client/1.1|Content-Type: {JSON_TYPE}|Accept-Encoding: gzip",
    "http.client": f"Host: {HOST_LINE}|Accept-Encoding: identity|Content-Length: LENGTH",
}


class Requests(NamedTuple):
    """Encoded requests for one write."""

    data: bytes
    responses: int = 1


def pipeline(requests: Sequence[Requests]) -> Requests:
    return Requests(b"".join(each.data for each in requests), sum(each.responses for each in requests))


class Http(Connection):
    def __init__(self, broker: Broker, kind: int) -> None:
        """`kind` selects the headers."""
        super().__init__(broker.url, tls=broker.tls)
        lines = list(HEADERS.values())[kind % len(HEADERS)].split("|")
        if token := new_token(broker):
            lines.insert(2, f"Authorization: Bearer {token}")
        self._headers = "\r\n".join(lines)
        self._headers_without_body = "\r\n".join(line for line in lines if not line.lower().startswith("content-"))
        self._awaited = 0

    def get(self, path: str) -> Requests:
        return Requests(f"GET {path} HTTP/1.1\r\n{self._headers_without_body}\r\n\r\n".encode())

    def post(self, path: str, body: object, method: str = "POST") -> Requests:
        """Encodes `body` as JSON, unless it is bytes."""
        content = body if isinstance(body, bytes) else json.dumps(body, separators=(",", ":")).encode()
        headers = self._headers.replace(": LENGTH", f": {len(content)}")
        return Requests(f"{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n".encode() + content)

    def send(self, requests: Requests) -> None:
        self.write(requests.data)
        self._awaited += requests.responses

    def receive(self) -> bytes:
        """Checks the responses to all requests that were sent, and returns the body of the last."""
        body = b""
        for _ in range(self._awaited):
            body = self.read_response()
        self._awaited = 0
        return body

    def call(self, requests: Requests) -> bytes:
        self.send(requests)
        return self.receive()


class EventStream(Http):
    """A subscriber that reads server-sent events, each of which is a chunk."""

    def subscribe(self, topic: str) -> None:
        self.call(self.get(f"/api/v1/ephemeral/subscribe?queue={topic}"))
        self.receive_events(1, b"event: gap")

    def receive_events(self, count: int, start: bytes = b"data: ") -> None:
        """Skips comments, and fails if an event has another start."""
        while count > 0:
            event = self.input.read(int(self.input.readline() or b"0", 16) + 2)
            if event.startswith(start):
                count -= 1
            elif not event.startswith(b":"):
                raise HarnessError(f"a stream received {event[:200]!r}")


def exchange(clients: Sequence[Http], requests: Sequence[Requests]) -> list[bytes]:
    """Sends on all connections before it reads, so that a shard finds several of them ready."""
    for client, each in zip(clients, requests):
        client.send(each)
    return [client.receive() for client in clients]


class Session(harness.Session):
    """A connected session."""

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker.url, tls=broker.tls)
        self.write(
            f"GET /api/v1/ephemeral/session HTTP/1.1\r\nHost: {HOST_LINE}\r\nUpgrade: websocket\r\nConnection: Upgrade"
            "\r\nSec-WebSocket-Key: dHJhaW5pbmcgc2Vzc2lvbg==\r\nSec-WebSocket-Version: 13\r\n\r\n".encode()
        )
        self.read_response(101)
        token = new_token(broker)
        self.execute("connect", version=2, **({"token": token} if token else {}))
