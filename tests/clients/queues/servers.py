"""A broker and a proxy, both of which a test can make fail."""

import json
import os
import re
import select
import socket
import socketserver
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress

import harness
from harness import HOST, TIMEOUT_S, Postgres, is_listening, reserve_port, temporary_directory, wait_until
from harness.frames import TEXT
from session_relay import SessionRelay

# The limit of every wait, in seconds.
LONG = TIMEOUT_S


class Broker(harness.Broker):
    """Keeps its port when it restarts. It logs errors to the output of the test."""

    def __init__(self, has_tls=False, **settings):
        self.reservation = reserve_port()
        settings |= {"PORT": self.reservation.getsockname()[1], "QUEEN_LOG": "error"}
        super().__init__(os.environ["QUEEN_TEST_BROKER"], settings, has_tls=has_tls, stdout=None, stderr=None)

    def wait_until_healthy(self):
        wait_until(lambda: self.http.request("POST", "configure", {"queue": "health", "options": {}}).status == 200)
        wait_until(lambda: "buffered" not in self.http.request("GET", "/health").json())

    def kill(self):
        super().kill()
        # io_uring closes the listener after the process has ended, and until then it accepts connections.
        wait_until(lambda: not is_listening(self.port))

    def close(self):
        """Does not wait for the broker to stop, because its PostgreSQL is external."""
        super().close(timeout_s=0)
        self.reservation.close()

    def api(self, method, path, body=None):
        return self.http.call(method, path, body)

    def configure(self, queue, **options):
        self.api("POST", "configure", {"queue": queue, "options": options})

    def push(self, queue, *payloads, partition="Default"):
        self.api("POST", "push", {"items": [{"queue": queue, "partition": partition, "payload": p} for p in payloads]})

    def stored(self, queue, partition=None):
        """Returns the payloads in one partition or in all, including consumed ones."""
        if partition is None:
            partitions = self.http.request("GET", f"resources/queues/{queue}/depth").json().get("partitions", [])
            return [payload for each in partitions for payload in self.stored(queue, each["partition"])]
        entry, payloads = {"queue": queue, "partition": partition, "offset": 0}, []
        while page := self.api("POST", "fetch", {"entries": [entry]})["entries"][0]["records"]:
            payloads += [record["payload"] for record in page]
            entry["offset"] = page[-1]["offset"] + 1
        return payloads

    def depth(self, queue):
        return self.api("GET", f"resources/queues/{queue}/depth")

    def wait_until_consumed(self, queue):
        wait_until(lambda: self.depth(queue)["pending"] == 0)

    def dead_letters(self, queue):
        return self.api("GET", f"dlq?queue={queue}")["messages"]

    def value(self, namespace, key):
        return self.api("GET", f"kv/{namespace}/{key}").get("value")

    def has_timer(self, queue, key):
        return self.api("GET", f"timers/{queue}/{key}")["found"]


@contextmanager
def cluster(size, **settings):
    """Yields a PostgreSQL server and the brokers that use it."""
    with temporary_directory() as directory, ExitStack() as stack:
        postgres = stack.enter_context(closing(Postgres(directory / "postgres")))
        postgres.create()
        brokers = [stack.enter_context(Broker(**settings, **postgres.settings())) for _ in range(size)]
        for broker in brokers:
            broker.wait_until_healthy()
        yield postgres, brokers


class Proxy(socketserver.ThreadingTCPServer):
    """Forwards connections to a broker. Patterns are regular expressions for `METHOD /path?query`.

    `requests`, `count`, `blocked`, `held`, `held_response`, `unknown_fields`, `reject` and `lose_response` treat a
    request in a session like one over HTTP. The handshake of a session is the request `GET /api/v1/ephemeral/session`.
    In a session, other frames overtake a held request or response. A blocked request or a lost response ends the
    whole session, and cancels its other pops. A held request still reaches the broker after its client has left.

    Only for sessions: `receipts` and `cancellations` list the requests for which those frames have arrived,
    `send_reconnect()` and `disconnect()` affect all open sessions, and `strips_upgrade` prevents new ones.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, broker):
        super().__init__((HOST, 0), None)
        self.broker = broker
        self.url = f"http://{HOST}:{self.server_address[1]}"
        self.connections = 0
        self.requests = []
        # Requests that match close their connection instead of reaching the broker.
        self.blocked = None
        # Requests that match wait until this is reset.
        self.held = None
        # Responses that contain these bytes wait until this is reset.
        self.held_response = b""
        self.has_held_response = False
        # These names are changed in requests, so that the broker rejects them with 400.
        self.unknown_fields = ()
        self.pending_loss = None
        # Removes the `Upgrade` header, as a proxy without WebSockets does.
        self.strips_upgrade = False
        self.rejections = []
        self.sessions = []
        self.receipts, self.cancellations = [], []
        threading.Thread(target=self.serve_forever, args=[0.02]).start()

    def close(self):
        self.shutdown()
        self.server_close()

    def lose_response(self, pattern, containing=b"", then=lambda: None):
        """Calls `then` and closes the connection, instead of forwarding the next such response."""
        self.pending_loss = pattern, containing, then

    def count(self, pattern):
        return sum(bool(re.search(pattern, request)) for request in self.requests)

    def reject(self, pattern, status, error, count=1):
        """Answers the next `count` matching requests with this status and JSON body."""
        self.rejections += [(pattern, status, json.dumps(error).encode())] * count

    def rejection_of(self, request):
        """Returns the status and body, or None."""
        return self.rejections.pop(0)[1:] if self.rejections and re.search(self.rejections[0][0], request) else None

    def send_reconnect(self):
        """Sends the frame of a broker that is stopping."""
        for session in list(self.sessions):
            session.send_to_client(TEXT, b'[{"op":"reconnect"}]')

    def disconnect(self):
        for session in list(self.sessions):
            session.disconnect()

    def admits(self, request):
        """Records the request, and returns whether it may reach the broker."""
        self.requests.append(request)
        return not ((blocked := self.blocked) and re.search(blocked, request))

    def holds_request(self, request):
        return bool((held := self.held) and re.search(held, request))

    def with_unknown_fields(self, data):
        for field in self.unknown_fields:
            data = data.replace(field, field[::-1])
        return data

    def holds_response(self, data):
        if is_held := bool((text := self.held_response) and text in data):
            self.has_held_response = True
        return is_held

    def loses_response(self, request, data):
        if is_lost := bool((loss := self.pending_loss) and re.search(loss[0], request) and loss[1] in data):
            self.pending_loss = None
            loss[2]()
        return is_lost

    def finish_request(self, client, _address):
        self.connections += 1
        with suppress(OSError), socket.create_connection((HOST, self.broker.port)) as broker:
            for side in (client, broker):
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.forward(client, broker)

    def forward(self, client, broker):
        request = ""
        while True:
            source = select.select([client, broker], [], [])[0][0]
            if not (data := source.recv(1 << 16)):
                return
            if source is broker:
                if data.startswith(b"HTTP/1.1 101"):
                    return self.forward_session(client, broker, data)
                while self.holds_response(data):
                    time.sleep(0.03)
                if self.loses_response(request, data):
                    return
                client.sendall(data)
                continue
            # The libraries do not pipeline, so each request begins a read.
            if line := re.match(rb"([A-Z]+ /\S*) HTTP/1", data):
                request = line[1].decode()
                if not self.admits(request):
                    return
                if rejection := self.rejection_of(request):
                    head = "HTTP/1.1 %d No\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n"
                    return client.sendall((head % rejection[0]).encode() + rejection[1])
                while self.holds_request(request):
                    time.sleep(0.1)
                if self.strips_upgrade:
                    data = re.sub(rb"(?im)^(upgrade|connection):.*\n", b"", data)
            broker.sendall(self.with_unknown_fields(data))

    def forward_session(self, client, broker, handshake_response):
        client.sendall(handshake_response)
        self.sessions.append(session := SessionRelay(self, client, broker))
        try:
            session.run()
        finally:
            self.sessions.remove(session)
