"""Tests that a proxy configuration of tuning/ does what docs/operations/security.md asks of it.

python3 tests/clients/proxy_limits.py haproxy|nginx

Each test enables TLS and lowers one limit, so that a slow machine reaches it. A stub replaces the brokers.
"""

import os
import re
import socket
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread

PROXY = sys.argv[1]
SAMPLE = Path(__file__).parents[2] / "tuning" / {"haproxy": "haproxy.cfg", "nginx": "nginx.conf"}[PROXY]
TRUSTED, ATTACKER, VISITOR = "127.0.0.1", "127.0.0.2", "127.0.0.3"
CLOSED = "closed without a response"
TIMEOUT_S = 30
# HAProxy checks the handshake. These are the example values of RFC 6455.
KEY, ACCEPT = "dGhlIHNhbXBsZSBub25jZQ==", "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
UPGRADE_REQUEST = {"Connection": "upgrade", "Upgrade": "websocket", "Sec-WebSocket-Key": KEY}
UPGRADE_RESPONSE = f"101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: {ACCEPT}"


class Stub(BaseHTTPRequestHandler):
    def do_GET(self):
        is_session = "Upgrade" in self.headers
        head = UPGRADE_RESPONSE if is_session else "200 OK\r\nConnection: close"
        with suppress(ConnectionError):
            self.wfile.write(f"HTTP/1.1 {head}\r\n\r\n".encode())
            if is_session:
                self.rfile.read()


def configuration(edits):
    text = re.sub(r"# (bind |listen |ssl_)", r"\1", SAMPLE.read_text())
    for old, new in edits.items():
        text = text.replace(old, new)
    text = re.sub(r".*:6632.*", "", text)
    text = re.sub(r":?443 ssl", f"127.0.0.1:{port} ssl", text)
    text = re.sub(r":663[345]", f":{stub.server_port}", text)
    text = text.replace("/etc/ssl/private", directory)
    if PROXY == "haproxy":
        # Only root can change the user, and a slow stub would fail its health checks.
        return re.sub(r"(?m)^ *(user|group|default-server) .*", "", text)
    paths = "".join(f"{name}_temp_path nginx;" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    return f"daemon off; pid nginx.pid; error_log stderr; events {{}} http {{ {paths}\n{text} }}"


@contextmanager
def proxy(edits):
    path = Path(directory, SAMPLE.name)
    path.write_text(configuration(edits))
    options = ["-db", "-f", path] if PROXY == "haproxy" else ["-p", directory, "-c", path]
    with subprocess.Popen([PROXY, *options], env={"PATH": os.environ["PATH"] + ":/usr/sbin"}) as process:
        try:
            wait_until_served(TRUSTED)
            yield
        finally:
            process.terminate()


def connect(source):
    return closing(HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT_S, source_address=(source, 0), context=tls))


def get(source, path="/readyz"):
    with connect(source) as connection:
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            response.read()
            return response.status
        except (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError):
            return CLOSED


def wait_until_served(source):
    deadline = time.monotonic() + TIMEOUT_S
    while get(source) != 200:
        assert time.monotonic() < deadline, f"{source} is not served"
        time.sleep(0.1)


def assert_only_the_attacker_gets(rejection):
    assert {get(ATTACKER) for _ in range(12)} == {200, rejection}
    assert {get(TRUSTED) for _ in range(12)} == {200}
    assert get(VISITOR) == 200


def private_routes_are_blocked():
    with proxy({}):
        for path in "/metrics", "/metrics/prometheus":
            assert (get(VISITOR, path), get(TRUSTED, path)) == (403, 200)
        assert get(VISITOR, "/internal/v1/peer") == get(TRUSTED, "/internal/v1/peer") == 403


def sessions_are_limited():
    with proxy({"conn_cur gt 100": "conn_cur gt 3", "queen_connections 100": "queen_connections 3"}):
        with ExitStack() as sessions:
            for source in [ATTACKER, TRUSTED] * 3:
                session = sessions.enter_context(connect(source))
                session.request("GET", "/", headers=UPGRADE_REQUEST)
                status = session.getresponse().status
                assert status == 101, status
            assert get(ATTACKER) in (429, CLOSED)
            assert get(VISITOR) == get(TRUSTED) == 200
        wait_until_served(ATTACKER)


def request_rate_is_limited():
    with proxy({"req_rate gt 3000": "req_rate gt 3", "3000r/m": "1r/m", "burst=200": "burst=3"}):
        assert_only_the_attacker_gets(429)


def connection_rate_is_limited():
    with proxy({"conn_rate gt 600": "conn_rate gt 3"}):
        assert_only_the_attacker_gets(CLOSED)


def bandwidth_is_limited():
    for counter in "bytes_in_rate", "bytes_out_rate":
        with proxy({f"{counter} gt 100000000": f"{counter} gt 300"}):
            assert_only_the_attacker_gets(429)


tests = [private_routes_are_blocked, sessions_are_limited, request_rate_is_limited]
if PROXY == "haproxy":
    tests += [connection_rate_is_limited, bandwidth_is_limited]

stub = ThreadingHTTPServer(("127.0.0.1", 0), Stub)
Thread(target=stub.serve_forever, daemon=True).start()
with TemporaryDirectory() as directory, socket.socket() as reservation:
    # The proxy can bind this port too, but the kernel assigns it to no other socket.
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    port = reservation.getsockname()[1]

    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=queen "
        "-addext subjectAltName=IP:127.0.0.1 -keyout queen.pem -out queen.pem"
    )
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
    tls = ssl.create_default_context(cafile=Path(directory, "queen.pem"))
    for test in tests:
        test()
        print(f"ok: {test.__name__}", flush=True)
