"""A broker and a proxy, both of which a test can make fail."""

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
    """Forwards connections to a broker. Patterns are regular expressions for `METHOD /path?query`."""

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
        threading.Thread(target=self.serve_forever, args=[0.02]).start()

    def close(self):
        self.shutdown()
        self.server_close()

    def lose_response(self, pattern, containing=b"", then=lambda: None):
        """Calls `then` and closes the connection, instead of forwarding the next such response."""
        self.pending_loss = pattern, containing, then

    def count(self, pattern):
        return sum(bool(re.search(pattern, request)) for request in self.requests)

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
            # The libraries do not pipeline, so each request begins a read.
            if source is client and (line := re.match(rb"([A-Z]+ /\S*) HTTP/1", data)):
                request = line[1].decode()
                self.requests.append(request)
                if (blocked := self.blocked) and re.search(blocked, request):
                    return
                while (held := self.held) and re.search(held, request):
                    time.sleep(0.1)
            for field in self.unknown_fields if source is client else ():
                data = data.replace(field, field[::-1])
            while source is broker and (text := self.held_response) and text in data:
                self.has_held_response = True
                time.sleep(0.03)
            if source is broker and (loss := self.pending_loss) and re.search(loss[0], request) and loss[1] in data:
                self.pending_loss = None
                loss[2]()
                return
            (broker if source is client else client).sendall(data)
