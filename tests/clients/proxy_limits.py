"""Tests that a proxy configuration of tuning/ does what docs/operations/security.md asks of it.

python3 tests/clients/proxy_limits.py haproxy|nginx BROKER

Each test enables TLS. A test of a limit lowers it, so that a slow machine reaches it, and a stub replaces the brokers.
"""

import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread

from harness import (
    Broker,
    Session,
    StatusError,
    create_certificate,
    reserve_port,
    running,
    temporary_directory,
    wait_until,
)

PROXY, BROKER = sys.argv[1:]
SAMPLE = Path(__file__).parents[2] / "tuning" / {"haproxy": "haproxy.cfg", "nginx": "nginx.conf"}[PROXY]
TRUSTED, ATTACKER, VISITOR = "127.0.0.1", "127.0.0.2", "127.0.0.3"
CLOSED = "closed without a response"
TIMEOUT_S = 30
# HAProxy checks the handshake. These are the example values of RFC 6455.
KEY, ACCEPT = "dGhlIHNhbXBsZSBub25jZQ==", "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
UPGRADE_REQUEST = {"Connection": "upgrade", "Upgrade": "websocket", "Sec-WebSocket-Key": KEY}
A, B = "6f0c1c1e-8d2b-4a57-9c3e-2f4b7a1d5e90", "6f0c1c1e-8d2b-4a57-9c3e-2f4b7a1d5e91"
UPGRADE_RESPONSE = f"101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: {ACCEPT}"


class Stub(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/evicted":
            return
        is_session = "Upgrade" in self.headers
        head = UPGRADE_RESPONSE if is_session else "200 OK\r\nConnection: close"
        with suppress(ConnectionError):
            self.wfile.write(f"HTTP/1.1 {head}\r\n\r\n".encode())
            if is_session:
                self.rfile.read()


def configuration(edits, broker_port):
    text = re.sub(r"# (bind |listen |ssl_)", r"\1", SAMPLE.read_text())
    for old, new in edits.items():
        text = re.sub(old, new, text)
    text = re.sub(r".*:6632.*", "", text)
    text = re.sub(r":?443 ssl", f"127.0.0.1:{port} ssl", text)
    text = re.sub(r":663[345]", f":{broker_port or stub.server_port}", text)
    text = text.replace("/etc/ssl/private", directory)
    if PROXY == "haproxy":
        # Only root can change the user or create the socket, and a slow stub would fail its health checks.
        return re.sub(r"(?m)^ *(user|group|stats|default-server) .*", "", text)
    paths = "".join(f"{name}_temp_path nginx;" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    return f"daemon off; pid nginx.pid; error_log stderr; events {{}} http {{ {paths}\n{text} }}"


@contextmanager
def proxy(edits, broker_port=None):
    path = Path(directory, SAMPLE.name)
    path.write_text(configuration(edits, broker_port))
    options = ["-db", "-f", path] if PROXY == "haproxy" else ["-p", directory, "-c", path]
    with running([PROXY, *options], env={"PATH": os.environ["PATH"] + ":/usr/sbin"}):
        wait_until_served(TRUSTED)
        yield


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
    wait_until(lambda: get(source) == 200, f"{source} is served", interval_s=0.1)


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


def evictions_take_no_broker_out():
    with proxy({}):
        assert [get(ATTACKER, "/evicted") for _ in range(3)] == [502] * 3
        assert get(TRUSTED) == 200


def http2_is_refused():
    """Each of its streams would hold a connection at a broker."""
    offering = ssl.create_default_context(cafile=Path(directory, "queen.pem"))
    offering.set_alpn_protocols(["h2", "http/1.1"])
    with proxy({}):
        for context in offering, tls:
            plain = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
            with context.wrap_socket(plain, server_hostname="127.0.0.1") as connection:
                assert connection.selected_alpn_protocol() == ("http/1.1" if context is offering else None)
                connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0")
                assert connection.recv(5) in (b"HTTP/", b"")


def members(connection, headers):
    """Returns the labels of the topic's members, or the status."""
    connection.request("GET", "/api/v1/ephemeral/queues/topic/members", headers=headers)
    response = connection.getresponse()
    body = response.read()
    return [member["label"] for member in json.loads(body)["members"]] if response.status == 200 else response.status


def open_session(source):
    return closing(Session(f"https://127.0.0.1:{port}", tls=tls, source=source))


def subscribe(session, headers, label, **fields):
    """Subscribes with `label`. Returns the status of the handshake or operation that fails, or else 200."""
    try:
        session.upgrade(headers)
        session.execute("connect", version=2, **fields)
        session.execute("subscribe", queue="topic", label=label)
    except StatusError as error:
        return error.status
    return 200


def client_cannot_choose_its_tenant():
    enable_tenant = {
        r"# (geo |    default |    192|}|location /api|if \(|proxy_set_header |http-request )": r"\1",
        "192.0.2.0/24": "127.0.0.0/31",
    }
    trusting = {"JWT_ENABLED": "on", "JWT_SECRET": "x" * 32, "JWT_TRUST_TENANT_HEADER": "on"}
    for settings, role in ({}, None), (trusting, "read-write"), (trusting, "admin"):
        token = role and subprocess.check_output([BROKER, "token", role], env=settings, text=True).strip()
        authorization = {"Authorization": f"Bearer {token}"} if token else {}
        broker = Broker(BROKER, {"QUEEN_TENANCY_HEADER": "on", **settings})
        with broker, proxy(enable_tenant, broker.port), ExitStack() as stack:
            expected = []
            for header in None, A, B, "acme":
                headers = {"x-queen-tenant": header} if header else {}
                for frame, status in (None, 200), (A, 200), (B, 403):
                    session, label = stack.enter_context(open_session(TRUSTED)), f"{header} {frame}"
                    assert subscribe(session, headers, label, token=token, tenant=frame) == status, (role, label)
                    expected += [label] if status == 200 else []
                with connect(TRUSTED) as mapped, connect(VISITOR) as unmapped:
                    assert sorted(members(mapped, headers | authorization)) == sorted(expected)
                    assert members(unmapped, headers | authorization) == 403
                with open_session(VISITOR) as unmapped:
                    assert subscribe(unmapped, headers, "unmapped", token=token, tenant=A) == 403
            with closing(HTTPConnection("127.0.0.1", broker.port)) as direct:
                assert len(members(direct, authorization | {"x-queen-tenant": A})) == len(expected)
                assert members(direct, authorization | {"x-queen-tenant": B}) == []
            assert get(TRUSTED, "/api/v1/system/ephemeral") == 403


def unix_socket_replaces_the_ports():
    with temporary_directory() as sockets:
        path = sockets / "queen.sock"
        edits = {r".*server .*:663[345].*": "", r"# (server .*)/run/queen/queen.sock": rf"\g<1>{path}"}
        if PROXY == "nginx" and os.getuid() == 0:
            # The workers of root's nginx run as another user, which connects as a member of the socket's group.
            shutil.chown(sockets, group="nogroup")
            os.chmod(sockets, 0o2711)
        with Broker(BROKER, {"QUEEN_SOCKET": path}), proxy(edits), open_session(TRUSTED) as session:
            assert subscribe(session, {}, "local") == 200
            with connect(VISITOR) as connection:
                assert members(connection, {}) == ["local"]


tests = [private_routes_are_blocked, sessions_are_limited, request_rate_is_limited]
tests += [evictions_take_no_broker_out, client_cannot_choose_its_tenant, unix_socket_replaces_the_ports]
if PROXY == "haproxy":
    tests += [connection_rate_is_limited, bandwidth_is_limited, http2_is_refused]

stub = ThreadingHTTPServer(("127.0.0.1", 0), Stub)
Thread(target=stub.serve_forever, daemon=True).start()
with TemporaryDirectory() as directory, reserve_port() as reservation:
    port = reservation.getsockname()[1]
    tls = create_certificate(Path(directory))
    Path(directory, "queen.pem").write_text(
        "".join(Path(directory, name).read_text() for name in ("key.pem", "cert.pem"))
    )
    for test in tests:
        test()
        print(f"ok: {test.__name__}", flush=True)
