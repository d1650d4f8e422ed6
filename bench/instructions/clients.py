"""Blocking clients for HTTP and sessions. Each write waits until the shards are idle."""

import json
import socket
import struct

from broker import TIMEOUT_S

API = "/api/v1/ephemeral"

HEADER = struct.Struct("<BBHIIIII")
CALL, REPLY, CREDIT, PUBLISH, MESSAGE = 1, 2, 8, 9, 10
JSON_FLAG = 1
# A library's subscriber returns credit for this many messages at a time.
CREDIT_STEP = 128


def encode(value):
    return json.dumps(value, separators=(",", ":")).encode()


def data_frame(kind, number, member, payload, name=b"", value=0):
    return HEADER.pack(kind, JSON_FLAG, len(name), number, member, value, 0, len(payload)) + name + payload


def http_request(path, body=None, headers=()):
    """Encodes a POST, or a GET if there is no body."""
    content = b"" if body is None else encode(body)
    head = [f"{'POST' if content else 'GET'} {API}/{path} HTTP/1.1", "host: localhost", *headers]
    if content:
        head += ["content-type: application/json", f"content-length: {len(content)}"]
    return "\r\n".join(head).encode() + b"\r\n\r\n" + content


class Connection:
    def __init__(self, broker):
        self._broker = broker
        self._socket = socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb")

    def fileno(self):
        return self._socket.fileno()

    def _write(self, data):
        self._broker.wait_until_idle()
        self._socket.sendall(data)

    def _read_response(self, status):
        status_line = self._input.readline()
        length = 0
        while line := self._input.readline().strip().lower():
            if line.startswith(b"content-length:"):
                length = int(line.partition(b":")[2])
        body = self._input.read(length)
        assert status_line.startswith(b"HTTP/1.1 %d " % status), status_line + body
        return body


class Http(Connection):
    def send(self, path, body=None):
        self._write(http_request(path, body))

    def pipeline(self, *requests):
        self._write(b"".join(http_request(path, body) for path, body in requests))

    def receive(self, status):
        return json.loads(self._read_response(status))

    def call(self, status, path, body=None):
        self.send(path, body)
        return self.receive(status)

    def frames_between_shards(self):
        self._write(b"GET /metrics/prometheus HTTP/1.1\r\nhost: localhost\r\n\r\n")
        lines = self._read_response(200).splitlines()
        return sum(int(line.split()[1]) for line in lines if line.startswith(b"queen_core_hops_total{"))


class Session(Connection):
    """Sends the same frames as the libraries; see docs/reference/sessions.md."""

    TEXT, BINARY, PING, PONG = 0x81, 0x82, 0x89, 0x8A
    MASK = b"\x01\x02\x03\x04"

    def __init__(self, broker):
        super().__init__(broker)
        headers = ["connection: upgrade", "upgrade: websocket", "sec-websocket-version: 13"]
        self._write(http_request("session", headers=[*headers, "sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA=="]))
        self._read_response(101)
        self._execute({"op": "connect", "id": 0, "version": 2})
        self._used_credit = 0

    def _write_message(self, kind, body):
        if len(body) < 126:
            length = bytes([0x80 | len(body)])
        elif len(body) < 1 << 16:
            length = b"\xfe" + len(body).to_bytes(2, "big")
        else:
            length = b"\xff" + len(body).to_bytes(8, "big")
        mask = (self.MASK * (len(body) // 4 + 1))[: len(body)]
        masked = int.from_bytes(body, "big") ^ int.from_bytes(mask, "big")
        self._write(bytes([kind]) + length + self.MASK + masked.to_bytes(len(body), "big"))

    def _read_message(self):
        while True:
            kind, length = self._input.read(2)
            if length >= 126:
                length = int.from_bytes(self._input.read(2 if length == 126 else 8), "big")
            body = self._input.read(length)
            if kind != self.PING:
                assert kind in (self.TEXT, self.BINARY), (kind, body)
                return body
            self._write_message(self.PONG, body)

    def has_frames(self):
        """Whether the readable socket has more than a ping, which this answers."""
        if self._socket.recv(1, socket.MSG_PEEK)[0] != self.PING:
            return True
        self._socket.recv(2)
        self._write_message(self.PONG, b"")
        return False

    def _execute(self, frame):
        self._write_message(self.TEXT, encode([frame]))
        [result] = json.loads(self._read_message())
        assert result["status"] == 200, result

    def serve(self, queue, slots):
        self._execute({"op": "serve", "id": 1, "queue": queue, "slots": slots})

    def subscribe(self, queue):
        self._execute({"op": "subscribe", "id": 1, "queue": queue, "credit": 1000})

    def _receive(self, count):
        """Returns the type, id, member and payload of the next data frames."""
        frames = []
        while len(frames) < count:
            message = self._read_message()
            start = 0
            while start < len(message):
                kind, _, name_bytes, number, member, _, headers_bytes, payload_bytes = HEADER.unpack_from(
                    message, start
                )
                start += HEADER.size + name_bytes + headers_bytes + payload_bytes
                frames.append((kind, number, member, message[start - payload_bytes : start]))
        assert len(frames) == count, frames
        return frames

    def call(self, queue, payload, count):
        """Sends `count` calls in one message."""
        frames = (data_frame(CALL, number, 0, payload, queue.encode(), 30_000) for number in range(count))
        self._write_message(self.BINARY, b"".join(frames))

    def echo(self, count=1):
        """Receives calls, and replies to all of them in one message, with their payloads."""
        replies = (data_frame(REPLY, number, member, payload) for _, number, member, payload in self._receive(count))
        self._write_message(self.BINARY, b"".join(replies))

    def receive_replies(self, payload, count):
        assert self._receive(count) == [(REPLY, number, 0, payload) for number in range(count)]

    def publish(self, queue, payload, count):
        """Publishes `count` messages at once, and waits for their results."""
        frames = (data_frame(PUBLISH, number, 0, payload, queue.encode()) for number in range(count))
        self._write_message(self.BINARY, b"".join(frames))
        self.receive_replies(b"", count)

    def receive_messages(self, payload, count):
        assert self._receive(count) == [(MESSAGE, 0, 1, payload)] * count
        self._used_credit += count
        if self._used_credit >= CREDIT_STEP:
            self._write_message(self.BINARY, HEADER.pack(CREDIT, 0, 0, 0, 1, self._used_credit, 0, 0))
            self._used_credit = 0
