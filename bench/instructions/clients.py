"""Blocking clients for HTTP and sessions. Each write waits until the shards are idle."""

import json
import socket

import harness
from harness.frames import CALL, CREDIT, JSON, MESSAGE, PING, PONG, PUBLISH, RECEIPT, REPLY, REQUEST, RESPONSE, Frame

API = "/api/v1/ephemeral"

# A library's subscriber returns credit for this many messages at a time.
CREDIT_STEP = 128


def encode(value):
    return json.dumps(value, separators=(",", ":")).encode()


def http_request(path, body=None, headers=()):
    """Encodes a POST, or a GET if there is no body."""
    content = b"" if body is None else encode(body)
    head = [f"{'POST' if content else 'GET'} {API}/{path} HTTP/1.1", "host: localhost", *headers]
    if content:
        head += ["content-type: application/json", f"content-length: {len(content)}"]
    return "\r\n".join(head).encode() + b"\r\n\r\n" + content


class Connection(harness.Connection):
    def __init__(self, broker):
        super().__init__(broker.url)
        self._broker = broker

    def write(self, data):
        self._broker.wait_until_idle()
        super().write(data)


class Http(Connection):
    def send(self, path, body=None):
        self.write(http_request(path, body))

    def pipeline(self, *requests):
        self.write(b"".join(http_request(path, body) for path, body in requests))

    def receive(self, status):
        return json.loads(self.read_response(status))

    def call(self, status, path, body=None):
        self.send(path, body)
        return self.receive(status)

    def frames_between_shards(self):
        self.write(b"GET /metrics/prometheus HTTP/1.1\r\nhost: localhost\r\n\r\n")
        lines = self.read_response(200).splitlines()
        return sum(int(line.split()[1]) for line in lines if line.startswith(b"queen_core_hops_total{"))


class Session(Connection, harness.Session):
    """Sends the same frames as the libraries; see docs/reference/sessions.md."""

    mask = b"\x01\x02\x03\x04"
    separators = (",", ":")

    def __init__(self, broker):
        super().__init__(broker)
        headers = ["connection: upgrade", "upgrade: websocket", "sec-websocket-version: 13"]
        self.write(http_request("session", headers=[*headers, "sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA=="]))
        self.read_response(101)
        self.execute("connect", id=0, version=2)
        self._used_credit = 0

    def has_frames(self):
        """Whether the readable socket has more than a ping, which this answers."""
        if self.socket.recv(1, socket.MSG_PEEK)[0] != PING:
            return True
        self.socket.recv(2)
        self.send_message(PONG, b"")
        return False

    def serve(self, queue, slots):
        self.execute("serve", queue=queue, slots=slots)

    def subscribe(self, queue):
        self.execute("subscribe", queue=queue, credit=1000)

    def _receive(self, count, kind):
        """Returns the id, member and payload of the next data frames."""
        frames = [(frame.id, frame.member, frame.payload) for frame in self.receive(count, kind)]
        assert len(frames) == count, frames
        return frames

    def call(self, queue, payload, count):
        """Sends `count` calls in one message."""
        self.send(Frame(CALL, JSON, number, 0, 30_000, queue.encode(), payload=payload) for number in range(count))

    def echo(self, count=1):
        """Receives calls, and replies to all of them in one message, with their payloads."""
        calls = self._receive(count, CALL)
        self.send(Frame(REPLY, JSON, number, member, payload=payload) for number, member, payload in calls)

    def receive_replies(self, payload, count):
        assert self._receive(count, REPLY) == [(number, 0, payload) for number in range(count)]

    def requests(self, *requests, receipts=()):
        """Sends each path and body in one message, after the receipts for these ids. Returns the responses."""
        frames = [Frame(RECEIPT, 0, number) for number in receipts]
        for number, (path, body) in enumerate(requests):
            line = f"{'GET' if body is None else 'POST'} {API}/{path}".encode()
            frames.append(Frame(REQUEST, 0, number, name=line, payload=b"" if body is None else encode(body)))
        self.send(frames)
        responses = self.receive(len(requests), RESPONSE)
        assert all(frame.value < 300 for frame in responses), responses
        return [json.loads(frame.payload) for frame in responses]

    def publish(self, queue, payload, count):
        """Publishes `count` messages at once, and waits for their results."""
        self.send(Frame(PUBLISH, JSON, number, name=queue.encode(), payload=payload) for number in range(count))
        self.receive_replies(b"", count)

    def receive_messages(self, payload, count):
        assert self._receive(count, MESSAGE) == [(0, 1, payload)] * count
        self._used_credit += count
        if self._used_credit >= CREDIT_STEP:
            self.send([Frame(CREDIT, member=1, value=self._used_credit)])
            self._used_credit = 0
