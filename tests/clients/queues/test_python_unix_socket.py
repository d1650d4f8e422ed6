"""The Python library over the broker's Unix socket."""

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from urllib.parse import quote

import pytest
from harness import HOST, reserve_port, temporary_directory, token, wait_until
from queen_rpc import Client, GapError, QueenError, SyncClient
from servers import LONG, Broker, cluster
from test_operations import SECRET

Patch = pytest.MonkeyPatch
NOBODY = 65534


def url_of(path: Path | str) -> str:
    return f"unix://{quote(str(path))}"


@pytest.fixture
def path() -> Iterator[Path]:
    with temporary_directory() as directory:
        yield directory / "queen.sock"


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """Of a broker with a database. Its path needs percent-encoding."""
    with temporary_directory() as directory, cluster(1, QUEEN_SOCKET=(path := directory / "a b?%41é.sock")):
        yield url_of(path)


@contextmanager
def bound(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.settimeout(LONG)
        yield listener


@contextmanager
def full_backlog(path: Path) -> Iterator[None]:
    with bound(path) as listener, ExitStack() as stack:
        listener.listen(0)
        while True:
            waiting = stack.enter_context(socket.socket(socket.AF_UNIX))
            waiting.setblocking(False)
            if waiting.connect_ex(str(path)):
                break
        yield


def assert_each_transport_fails(path: Path, cause: str) -> None:
    """The writes are not idempotent, so `unavailable` also shows that nothing was sent."""
    with SyncClient(url_of(path)) as client:
        operations: list[Callable[[], object]] = [
            lambda: client.request("service", 1, timeout=0.2),
            lambda: client.ephemeral.push("queue", 1, timeout=0.2),
            lambda: client.http("POST", "/api/v1/ephemeral/push", {}, timeout=0.2),
        ]
        expected = f"unavailable: (not sent: )?cannot connect to {re.escape(str(path))}: {cause}"
        for operation in operations:
            # On a busy machine, the time can end before the first attempt has.
            wait_until(lambda it=operation: re.match(expected, str(pytest.raises(QueenError, it).value)), expected)


def test_sync_client_has_all_operations(url: str, name: str) -> None:
    connected, jobs, large = [], [], "x" * 3_000_000
    with SyncClient(url, on_connected=connected.append) as client:
        client.serve(name, lambda payload: payload, concurrency=1)
        assert client.request(name, large, timeout=LONG) == large
        with client.subscribe(f"{name}-topic") as subscription:
            client.publish(f"{name}-topic", 1, timeout=LONG)
            assert subscription.next(LONG) == 1
        client.ephemeral.push(f"{name}-queue", large, timeout=LONG)
        assert client.ephemeral.pop(f"{name}-queue", timeout=LONG)[0]["payload"] == large
        client.push(name, 2, timeout=LONG)
        client.work(name, lambda job: jobs.append(job.payload), concurrency=1)
        assert wait_until(lambda: jobs) == [2]
        with client.kv.lock(name, timeout=LONG):
            assert client.http("GET", "/health", timeout=LONG)["database"] == "connected"
    assert connected == [url]


def test_client_takes_the_socket_from_the_environment_and_ignores_proxies(
    url: str, name: str, monkeypatch: Patch
) -> None:
    async def main() -> None:
        async with Client() as client:
            await client.serve(name, lambda number: number + 1, concurrency=1)
            assert await client.request(name, 1, timeout=LONG) == 2
            assert (await client.push(name, 1, timeout=LONG))["status"] == "queued"
            assert await client.http("GET", "/health", timeout=LONG)

    with closing(reserve_port()) as refusing:
        monkeypatch.setenv("QUEEN_URL", url)
        monkeypatch.setenv("http_proxy", f"http://{HOST}:{refusing.getsockname()[1]}")
        monkeypatch.setenv("all_proxy", f"socks5://{HOST}:{refusing.getsockname()[1]}")
        for variable in "no_proxy", "NO_PROXY":
            monkeypatch.delenv(variable, raising=False)
        asyncio.run(asyncio.wait_for(main(), LONG))


# What precedes the import of the library, and what runs a coroutine.
HOSTS = {
    "asyncio": "from asyncio import run",
    "uvloop": "from uvloop import run",
    "gevent": "from gevent import monkey; monkey.patch_all(); run = lambda coroutine: coroutine.close()",
}
PROGRAM = """
import os, stat
from queen_rpc import Client, SyncClient

async def main():
    client = Client()
    await client.ephemeral.push("hosts", "x" * 1_000_000, timeout=60)
    await client.http("GET", "/livez", timeout=60)

run(main())
client = SyncClient()
client.ephemeral.push("hosts", 1, timeout=60)
client.http("GET", "/livez", timeout=60)
[connection] = client._client._connections.values()
sockets = [connection.requests.session.unix_socket, *connection.http.pool.sockets]
if not os.fork():
    assert [stat.S_ISSOCK(os.fstat(it.fileno()).st_mode) for it in sockets] == [False, False]
else:
    assert os.wait()[1] == 0
client.ephemeral.push("hosts", 2, timeout=60)
client.http("GET", "/livez", timeout=60)
"""


@pytest.mark.parametrize("host", HOSTS, ids=["standard", "uvloop", "gevent"])
def test_program_forks_and_exits_without_warnings(url: str, host: str) -> None:
    command = [sys.executable, "-c", HOSTS[host] + PROGRAM]
    ended = subprocess.run(command, env=os.environ | {"QUEEN_URL": url}, capture_output=True, timeout=2 * LONG)
    assert (ended.returncode, ended.stderr.decode()) == (0, "")


def test_token_is_required_and_sent(path: Path) -> None:
    with Broker(QUEEN_SOCKET=path, JWT_ENABLED="on", JWT_SECRET=SECRET), SyncClient(url_of(path)) as client:
        operations = [client.ephemeral.queues, lambda **it: client.http("GET", "/api/v1/ephemeral/queues", **it)]
        for operation in operations:
            with pytest.raises(QueenError, match="^unauthorized"):
                operation(timeout=LONG)
        client.set_token(token(SECRET, sub="test", role="read-write"))
        assert [operation(timeout=LONG)["queues"] for operation in operations] == [[], []]


@pytest.mark.parametrize("end", [Broker.stop, Broker.kill])
def test_client_continues_after_a_restart(path: Path, name: str, end: Callable[[Broker], None]) -> None:
    with Broker(QUEEN_SOCKET=path) as broker, SyncClient(url_of(path)) as client:
        client.serve(name, lambda number: number + 1, concurrency=1)
        subscription = client.subscribe(f"{name}-topic")
        operations = [client.ephemeral.queues, lambda **it: client.http("GET", "/livez", **it)]
        assert all(operation(timeout=LONG) for operation in operations)
        end(broker)
        broker.start()
        with pytest.raises(GapError):
            subscription.next(LONG)
        assert client.request(name, 1, timeout=LONG, wait_for_responder=True) == 2
        assert all(operation(timeout=LONG) for operation in operations)


@pytest.mark.parametrize("first", ["missing", "stale", "full"])
@pytest.mark.parametrize("second", ["unix", "http"])
def test_next_url_follows_a_dead_socket(url: str, broker: Broker, path: Path, first: str, second: str) -> None:
    urls = [url_of(path), url if second == "unix" else broker.url]
    with {"missing": lambda _: ExitStack(), "stale": bound, "full": full_backlog}[first](path):
        # Each has its own client, because `http` follows the sessions.
        with SyncClient(urls, shuffle_urls=False) as client:
            assert client.ephemeral.push("next", 1, timeout=LONG)["pushed"] == 1
        with SyncClient(urls, shuffle_urls=False) as client:
            body = {"queue": "next", "messages": [{"payload": 1}]}
            assert client.http("POST", "/api/v1/ephemeral/push", body, timeout=LONG)["pushed"] == 1


@pytest.mark.parametrize("route", ["ephemeral/session", "dlq"])
def test_host_is_localhost(path: Path, route: str) -> None:
    with bound(path) as listener, ThreadPoolExecutor() as executor, SyncClient(url_of(path)) as client:
        listener.listen()
        operation = client.ephemeral.queues if route != "dlq" else lambda **it: client.http("GET", "/api/v1/dlq", **it)
        executor.submit(operation, timeout=LONG)
        with listener.accept()[0] as connection, connection.makefile("rb") as lines:
            head = list(iter(lines.readline, b"\r\n"))
            error = json.dumps({"code": "forbidden", "error": "no"}).encode()
            fields = b"Content-Type: application/json\r\nContent-Length: %d" % len(error)
            connection.sendall(b"HTTP/1.1 403 Forbidden\r\n%s\r\n\r\n%s" % (fields, error))
    assert head[0] == b"GET /api/v1/%s HTTP/1.1\r\n" % route.encode()
    assert b"Host: localhost\r\n" in head


def test_error_names_a_missing_file(path: Path) -> None:
    assert_each_transport_fails(path, "no such file")


def test_error_names_a_stale_socket(path: Path) -> None:
    with bound(path):
        assert_each_transport_fails(path, "nobody is listening")


def test_error_names_a_full_backlog(path: Path) -> None:
    with full_backlog(path):
        assert_each_transport_fails(path, "the broker's listen backlog is full")


def test_error_names_a_long_path(path: Path) -> None:
    assert_each_transport_fails(path.with_name("x" * 200), "the path is too long")


def test_error_names_a_missing_permission(path: Path) -> None:
    program = f"""
import os, sys
from pathlib import Path
import queen_rpc._pool
from test_python_unix_socket import assert_each_transport_fails
if os.getuid() == 0:
    os.setuid({NOBODY})
assert_each_transport_fails(Path(sys.argv[1]), "permission denied")
"""
    with bound(path) as listener:
        listener.listen()
        path.chmod(0)
        subprocess.run([sys.executable, "-c", program, path], cwd=Path(__file__).parent, check=True, timeout=4 * LONG)


@pytest.mark.parametrize(
    "url", ["unix://relative/x", "unix:x", "unix:/x", "unix://", "unix:///x?", "unix:///x#y", "unix:///x%00"]
)
def test_malformed_url_is_refused_with_the_right_form(url: str) -> None:
    with pytest.raises(ValueError, match=f"such as unix:///run/queen/queen.sock, got '{re.escape(url)}'"):
        SyncClient(["http://localhost", url])
