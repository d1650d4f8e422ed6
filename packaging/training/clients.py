"""Blocking clients for HTTP and sessions. Encoding is separate from sending, so that the bytes can be sent again."""

import json
import struct
from collections.abc import Sequence
from typing import NamedTuple

from broker import HOST, Broker, TrainingError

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


class Connection:
    def __init__(self, broker: Broker) -> None:
        self._socket = broker.connect()
        self._input = self._socket.makefile("rb", 1 << 16)

    def close(self) -> None:
        self._input.close()
        self._socket.close()

    def _read_response(self) -> bytes:
        status = self._input.readline()
        length = 0
        while len(line := self._input.readline()) > 2:
            if line[:15].lower() == b"content-length:":
                length = int(line[15:])
        body = self._input.read(length)
        if not status.startswith((b"HTTP/1.1 2", b"HTTP/1.1 101")):
            raise TrainingError(f"a request failed: {status!r} {body!r}")
        return body


class Http(Connection):
    def __init__(self, broker: Broker, kind: int) -> None:
        """`kind` selects the headers."""
        super().__init__(broker)
        lines = list(HEADERS.values())[kind % len(HEADERS)].split("|")
        if token := broker.new_token():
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
        self._socket.sendall(requests.data)
        self._awaited += requests.responses

    def receive(self) -> bytes:
        """Checks the responses to all requests that were sent, and returns the body of the last."""
        body = b""
        for _ in range(self._awaited):
            body = self._read_response()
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
            event = self._input.read(int(self._input.readline() or b"0", 16) + 2)
            if event.startswith(start):
                count -= 1
            elif not event.startswith(b":"):
                raise TrainingError(f"a stream received {event[:200]!r}")


def exchange(clients: Sequence[Http], requests: Sequence[Requests]) -> list[bytes]:
    """Sends on all connections before it reads, so that a shard finds several of them ready."""
    for client, each in zip(clients, requests):
        client.send(each)
    return [client.receive() for client in clients]


# See docs/reference/sessions.md.
FRAME_HEADER = struct.Struct("<BBHIIIII")
CALL, REPLY, ERROR, END, CREDIT, PUBLISH, MESSAGE = 1, 2, 3, 5, 8, 9, 10
JSON, PART, TTL, OPTIONS = 1, 8, 16, 64
TEXT, BINARY, PING, PONG = 0x81, 0x82, 0x89, 0x8A


class Frame(NamedTuple):
    kind: int
    flags: int = 0
    id: int = 0
    member: int = 0
    value: int = 0
    name: bytes = b""
    headers: bytes = b""
    payload: bytes = b""

    def encode(self) -> bytes:
        kind, flags, number, member, value, name, headers, payload = self
        header = FRAME_HEADER.pack(kind, flags, len(name), number, member, value, len(headers), len(payload))
        return header + name + headers + payload


def websocket_message(opcode: int, body: bytes) -> bytes:
    """The mask is zero, which saves time here and runs the same code in the broker."""
    if len(body) < 126:
        return struct.pack("!BB4x", opcode, 0x80 | len(body)) + body
    if len(body) < 1 << 16:
        return struct.pack("!BBH4x", opcode, 0xFE, len(body)) + body
    return struct.pack("!BBQ4x", opcode, 0xFF, len(body)) + body


def encode_frames(frames: Sequence[Frame]) -> bytes:
    return websocket_message(BINARY, b"".join(map(Frame.encode, frames)))


class Session(Connection):
    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        self.send(
            f"GET /api/v1/ephemeral/session HTTP/1.1\r\nHost: {HOST_LINE}\r\nUpgrade: websocket\r\nConnection: Upgrade"
            "\r\nSec-WebSocket-Key: dHJhaW5pbmcgc2Vzc2lvbg==\r\nSec-WebSocket-Version: 13\r\n\r\n".encode()
        )
        self._read_response()
        token = broker.new_token()
        self.control("connect", version=2, **({"token": token} if token else {}))

    def send(self, message: bytes) -> None:
        self._socket.sendall(message)

    def _read_message(self, expected: int) -> bytes:
        while len(header := self._input.read(2)) == 2:
            opcode, length = header
            if length >= 126:
                length = int.from_bytes(self._input.read(2 if length == 126 else 8), "big")
            body = self._input.read(length)
            if opcode == PING:
                self.send(websocket_message(PONG, body))
            elif opcode == TEXT and all(frame["op"] == "ping" for frame in json.loads(body)):
                continue
            elif opcode == expected:
                return body
            else:
                raise TrainingError(f"a session received the message {opcode:#x} {body[:200]!r}")
        raise TrainingError("the broker closed a session")

    def control(self, op: str, **fields: object) -> None:
        """The id of a member is 1, unless `fields` has another."""
        self.send(websocket_message(TEXT, json.dumps([{"op": op, "id": 1} | fields]).encode()))
        results = json.loads(self._read_message(TEXT))
        if any(result.get("status", 200) != 200 for result in results):
            raise TrainingError(f"{op} failed: {results}")

    def receive(self, count: int, *kinds: int) -> list[Frame]:
        """Returns `count` frames, and fails if one is not of these kinds."""
        frames: list[Frame] = []
        while len(frames) < count:
            message, end = self._read_message(BINARY), 0
            while end < len(message):
                kind, flags, name, number, member, value, headers, payload = FRAME_HEADER.unpack_from(message, end)
                end += FRAME_HEADER.size + name + headers + payload
                if kind in kinds:
                    frames.append(Frame(kind, flags, number, member, value, b"", b"", message[end - payload : end]))
                elif kind != CREDIT:
                    raise TrainingError(f"a session received a frame of type {kind}: {message[end - payload : end]!r}")
        return frames
