"""PostgreSQL, brokers and a proxy, each of which a test can make fail."""

import json
import os
import re
import select
import signal
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

HOST = "127.0.0.1"
# The limit of every wait, in seconds.
LONG = float(os.environ.get("QUEEN_TEST_WAIT_SECONDS", 60))


def eventually(condition):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + LONG
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.03)
    return result


def reserve_port():
    """Returns a socket that refuses connections, and keeps others from taking the port of a stopped broker."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((HOST, 0))
    return reservation


class Postgres:
    def __init__(self, directory):
        self.directory = directory
        # PostgreSQL does not run as root.
        self.user = "nobody" if os.getuid() == 0 else None
        assert self.spawn("initdb", "-D", directory, *"-U queen -A trust -E UTF8 --no-locale -N".split()).wait() == 0
        self.start()

    def spawn(self, program, *arguments):
        command = [Path(os.environ["QUEEN_PG_BIN"], program), *arguments]
        return subprocess.Popen(command, user=self.user, cwd="/", env={}, stdout=subprocess.DEVNULL)

    def start(self):
        def spawn_server():
            return self.spawn(
                "postgres", "-D", self.directory, "-k", self.directory, "-h", "", "--log-min-messages=panic"
            )

        def is_ready():
            # The server does not start until all processes of a killed one have exited.
            if self.process.poll() is not None:
                self.process = spawn_server()
            return self.spawn("pg_isready", "-h", self.directory).wait() == 0

        self.process = spawn_server()
        eventually(is_ready)

    def kill(self):
        self.process.send_signal(signal.SIGSTOP)
        subprocess.run(["pkill", "-KILL", "--parent", str(self.process.pid)])
        self.process.kill()
        self.process.wait()

    def close(self):
        self.process.send_signal(signal.SIGQUIT)
        self.process.wait()


class Broker:
    def __init__(self, directory, **settings):
        self.reservation = reserve_port()
        self.port = self.reservation.getsockname()[1]
        self.url = f"http://{HOST}:{self.port}"
        self.env = {"PORT": str(self.port), "QUEEN_BIND_ADDR": HOST, "QUEEN_DATA_DIR": directory, "QUEEN_LOG": "error"}
        self.env |= {"QUEEN_SHARDS": "1", "QUEEN_PIN": "off", "QUEEN_SPIN_US": "0"} | settings
        self.start()

    def start(self):
        def has_started():
            assert self.process.poll() is None, "the broker exited"
            return self.is_listening()

        self.process = subprocess.Popen([os.environ["QUEEN_TEST_BROKER"]], env=self.env)
        eventually(has_started)

    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex((HOST, self.port)) == 0

    def wait_until_healthy(self):
        eventually(lambda: self.request("POST", "/api/v1/configure", {"queue": "health", "options": {}})[0] == 200)
        eventually(lambda: "buffered" not in self.request("GET", "/health")[1])

    def kill(self):
        self.process.kill()
        self.process.wait()
        # io_uring closes the listener after the process has ended, and `start` would take it for the new one.
        eventually(lambda: not self.is_listening())

    def close(self):
        self.kill()
        self.reservation.close()

    @contextmanager
    def frozen(self):
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def request(self, method, path, body=None):
        with closing(HTTPConnection(HOST, self.port, timeout=LONG)) as connection:
            connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body)
            response = connection.getresponse()
            return response.status, json.loads(response.read() or "null")

    def api(self, method, path, body=None):
        status, response = self.request(method, f"/api/v1/{path}", body)
        assert status < 300, (path, status, response)
        return response

    def configure(self, queue, **options):
        self.api("POST", "configure", {"queue": queue, "options": options})

    def push(self, queue, *payloads, partition="Default"):
        self.api("POST", "push", {"items": [{"queue": queue, "partition": partition, "payload": p} for p in payloads]})

    def stored(self, queue, partition=None):
        """Returns the payloads in one partition or in all, including consumed ones."""
        if partition is None:
            partitions = self.request("GET", f"/api/v1/resources/queues/{queue}/depth")[1].get("partitions", [])
            return [payload for each in partitions for payload in self.stored(queue, each["partition"])]
        entry, payloads = {"queue": queue, "partition": partition, "offset": 0}, []
        while page := self.api("POST", "fetch", {"entries": [entry]})["entries"][0]["records"]:
            payloads += [record["payload"] for record in page]
            entry["offset"] = page[-1]["offset"] + 1
        return payloads

    def depth(self, queue):
        return self.api("GET", f"resources/queues/{queue}/depth")

    def wait_until_consumed(self, queue):
        eventually(lambda: self.depth(queue)["pending"] == 0)

    def dead_letters(self, queue):
        return self.api("GET", f"dlq?queue={queue}")["messages"]

    def value(self, namespace, key):
        return self.api("GET", f"kv/{namespace}/{key}").get("value")

    def has_timer(self, queue, key):
        return self.api("GET", f"timers/{queue}/{key}")["found"]


@contextmanager
def cluster(size, **settings):
    """Yields a PostgreSQL server and the brokers that use it."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        # The user of PostgreSQL creates its own directory.
        os.chmod(directory, 0o1777)
        postgres = stack.enter_context(closing(Postgres(f"{directory}/postgres")))
        settings |= {"PG_HOST": postgres.directory, "PG_USER": "queen"}
        brokers = [stack.enter_context(closing(Broker(f"{directory}/{n}", **settings))) for n in range(size)]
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
