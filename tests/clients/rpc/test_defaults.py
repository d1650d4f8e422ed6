"""Tests signals, the environment, tokens, inherited deadlines, payload types and blocked threads."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import json
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NewType
from unittest.mock import patch

import harness
import numpy
import pydantic
import pydantic.v1
import pytest
from harness import Broker, wait_until
from queen_rpc import Client, QueenError, SyncClient
from queen_rpc._tokens import TokenSource
from test_sync_client import LONG, fixtures
from typing_extensions import TypeAliasType

if TYPE_CHECKING:
    from queen_rpc import RequestContext

queen_url, client = fixtures["queen_url"], fixtures["client"]

WORKER = """
import asyncio, multiprocessing, signal, sys, time
from queen_rpc import Client, SyncClient

def handler(_):
    while signal.getsignal(signal.SIGINT) is print:
        time.sleep(0.01)
    child = multiprocessing.get_context("fork").Process(target=lambda: (print(flush=True), time.sleep(600)))
    child.start()
    sys.stdin.readline()
    child.terminate()
    child.join()
    print("ended", flush=True)
    return sys.stdin.readline()

async def main():
    clients = Client(), Client()
    await clients[1].serve("q", handler, concurrency=1, blocking=True)
    await asyncio.gather(*(client.run() for client in clients))

signal.signal(signal.SIGTERM, signal.SIG_DFL)
signal.signal(signal.SIGINT, print)
if sys.argv[1] == "async":
    asyncio.run(main())
else:
    client = SyncClient()
    client.serve("q", handler, concurrency=1)
    client.run()
assert (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)) == (signal.SIG_DFL, print)
"""


@pytest.mark.parametrize("kind", ["async", "sync"])
@pytest.mark.parametrize("signals", [[signal.SIGTERM], [signal.SIGINT], [signal.SIGINT, signal.SIGINT]])
def test_run_drains_at_a_signal_and_ends_only_at_a_second_interrupt(client, queen_url, kind, signals):
    wait_until(lambda: check_signals(client, queen_url, kind, signals))


def check_signals(client, queen_url, kind, signals):
    """Returns False if the repeated signal was late enough to count as a second interrupt."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    command = [sys.executable, "-Wignore", "-c", WORKER, kind]
    with ThreadPoolExecutor() as threads, subprocess.Popen(command, env=environment(queen_url), **pipes) as worker:
        try:
            reply = threads.submit(client.request, "q", None, LONG, wait_for_responder=True)
            worker.stdout.readline()
            worker.stdin.write(b"\n")
            assert worker.stdout.readline() == b"ended\n"  # A forked process still ends at SIGTERM.
            signalled_at = time.monotonic()
            worker.send_signal(signals[0])
            time.sleep(0.01)  # Signals that are pending together would arrive as one.
            worker.send_signal(signals[0])  # As a launcher does.
            wait_until(lambda: not client.members("q"))
            with contextlib.suppress(subprocess.TimeoutExpired):
                assert worker.wait(0.6) == -signal.SIGINT and time.monotonic() - signalled_at >= 0.5
                return False
            worker.terminate()
            if signals[1:]:
                worker.send_signal(signals[1])
                assert worker.wait(LONG) == -signals[1]
            else:
                worker.stdin.write(b"done\n")
                assert (reply.result(), worker.wait(LONG)) == ("done\n", 0)
            return True
        finally:
            worker.kill()


def test_run_ends_at_a_signal_that_another_thread_receives(queen_url):
    program = """
import signal, threading, time, queen_rpc

def send():
    while signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        time.sleep(0.5)
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

threading.Thread(target=send).start()
queen_rpc.SyncClient().run()
"""
    subprocess.run([sys.executable, "-c", program], env=environment(queen_url), check=True, timeout=LONG)


FORKS = """
import asyncio, ctypes, os, signal, subprocess, sys

def is_blocked():
    return signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [])

def on_fork():
    if is_terminated:
        os.kill(os.getpid(), signal.SIGTERM)
    blocked_in_hook.append(is_blocked())

is_terminated, blocked_in_hook = False, []
os.register_at_fork(after_in_child=on_fork)  # This runs before the library's hooks.
import queen_rpc

def exit_code(function, fork=os.fork):
    if not (pid := fork()):
        os._exit(function())
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

def fork_like_uwsgi():
    if sys.version_info >= (3, 13):  # Python itself then aborts without the hooks before the fork.
        return os.fork()
    if not (pid := ctypes.pythonapi.fork()):
        ctypes.pythonapi.PyOS_AfterFork_Child()
    return pid

def check_forks():
    global is_terminated
    is_terminated = True
    assert exit_code(lambda: 0) == -signal.SIGTERM
    is_terminated = False
    assert not exit_code(is_blocked) and not exit_code(is_blocked, fork_like_uwsgi) and not is_blocked()
    for hook in None, os.getpid:  # Only the second makes `subprocess` run the hooks.
        assert subprocess.run(["sh", "-c", "kill $$"], preexec_fn=hook).returncode == -signal.SIGTERM
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    assert exit_code(is_blocked, fork_like_uwsgi) and exit_code(is_blocked) and is_blocked()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

async def main():
    async with queen_rpc.Client() as client:
        running = asyncio.create_task(client.run())
        await asyncio.sleep(0)
        check_forks()
        await asyncio.to_thread(check_forks)
    await running

signal.signal(signal.SIGTERM, signal.SIG_DFL)
asyncio.run(main())
assert not exit_code(lambda: blocked_in_hook[0])
"""


def test_child_that_is_forked_during_run_ends_at_an_early_sigterm():
    subprocess.run([sys.executable, "-Wignore", "-c", FORKS], check=True, timeout=LONG)


def test_signal_handler_that_raises_after_a_fork_leaves_sigterm_unblocked():
    program = """
import asyncio, ctypes, functools, os, signal

# This hook runs no Python code, so the handler raises in the library's.
os.register_at_fork(after_in_parent=functools.partial(ctypes.CDLL(None)["raise"], signal.SIGALRM))
signal.signal(signal.SIGALRM, signal.default_int_handler)
import queen_rpc

async def main():
    running = asyncio.create_task(queen_rpc.Client().run())
    await asyncio.sleep(0)
    if not os.fork():
        os._exit(0)
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [])

asyncio.run(main())
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=LONG)
    assert ended.returncode == 0 and "KeyboardInterrupt" in ended.stderr, ended.stderr


def environment(url):
    return os.environ | {"QUEEN_URL": url}


def test_client_connects_while_the_interpreter_exits(client, queen_url):
    news = client.subscribe("news")
    program = "import atexit, queen_rpc; atexit.register(queen_rpc.SyncClient().publish, 'news', 1)"
    program += "; import concurrent.futures.thread"
    subprocess.run([sys.executable, "-c", program], env=environment(queen_url.replace("127.0.0.1", "localhost")))
    assert news.next(LONG) == 1


def test_run_returns_when_the_client_is_closed(client):
    client.serve("stop", lambda _: client.close(), concurrency=1)
    with ThreadPoolExecutor() as threads:
        reply = threads.submit(client.request, "stop", None, LONG)
        client.run()
        assert reply.result() is None
    client.run()


STREAMING_WORKER = """
import asyncio, signal, sys
from queen_rpc import Client, SyncClient

signal.signal(signal.SIGTERM, signal.SIG_IGN)

async def count(_):
    yield 1
    await asyncio.sleep(3600)

async def main():
    client = Client()
    await client.serve("q", count, concurrency=1)
    await client.run(timeout=0.01)

if sys.argv[1] == "async":
    asyncio.run(main())
else:
    client = SyncClient()
    client.serve("q", count, concurrency=1)
    client.run(timeout=0.01)
"""


@pytest.mark.parametrize("kind", ["async", "sync"])
def test_run_logs_the_streams_that_it_cuts_at_its_timeout(client, queen_url, kind):
    command = [sys.executable, "-c", STREAMING_WORKER, kind]
    with subprocess.Popen(command, env=environment(queen_url), stderr=subprocess.PIPE, text=True) as worker:
        try:
            wait_until(lambda: client.members("q", LONG) or worker.poll() is not None)
            parts = client.request_stream("q", None, 10 * LONG)
            assert next(parts) == 1
            wait_until(lambda: worker.terminate() or worker.poll() is not None)  # `run` may not have started.
            assert "'q': close timed out; cancelled calls and streams: 1;" in worker.stderr.read()
            assert (worker.returncode, code_of(next, parts)) == (0, "worker_lost")
        finally:
            worker.kill()


def test_environment_applies_only_without_a_url(monkeypatch):
    def settings(*urls, **options):
        it = SyncClient(*urls, **options)._client._settings
        return [url.host for url in it.urls], it.token, it.tenant

    for name, value in ("URL", "http://a, http://b"), ("TOKEN", "secret"), ("TENANT", "shop"):
        monkeypatch.setenv(f"QUEEN_{name}", value)
    assert settings() == (["a", "b"], "secret", "shop")
    assert settings(token="own", tenant="other") == (["a", "b"], "own", "other")
    assert settings("http://a") == (["a"], None, None)
    for name in "URL", "TOKEN", "TENANT":
        monkeypatch.setenv(f"QUEEN_{name}", "")
    assert settings() == (["127.0.0.1:6632"], None, None)


def test_token_may_have_a_byte_order_mark_and_a_line_break(monkeypatch, tmp_path):
    monkeypatch.setenv("QUEEN_TOKEN", "\ufeffsecret\r\n")
    assert Client()._settings.token == "secret"
    (tmp_path / "token").write_text("\ufeffsecret\r\n", encoding="utf-8")
    monkeypatch.setenv("QUEEN_TOKEN_FILE", str(tmp_path / "token"))
    assert Client()._settings.get_token() == "secret"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_token_file_in_utf_16_is_named(monkeypatch, tmp_path, encoding):
    (tmp_path / "token").write_text("secret\r\n", encoding=encoding)
    monkeypatch.setenv("QUEEN_TOKEN_FILE", str(tmp_path / "token"))
    with pytest.raises(ValueError, match="/token' is not UTF-8"):
        Client()


SECRET = "0123456789abcdef" * 2


@pytest.fixture
def secured_url():
    with Broker(os.getenv("QUEEN_BROKER", "queen"), {"JWT_ENABLED": "on", "JWT_SECRET": SECRET}, stderr=None) as broker:
        yield broker.url


def make_token(lifetime_s):
    """The library takes the lifetime from `iat`, so a slow machine does not let the token expire."""
    expiry = int(time.time()) + 600
    return harness.token(SECRET, sub="ada", role="admin", exp=expiry, iat=expiry - lifetime_s)


def test_token_function_is_retried_and_renewed_without_blocking(secured_url):
    tokens, waiting = queue.Queue(), threading.Semaphore(0)

    def get_token():
        waiting.release()
        return tokens.get(timeout=LONG) or sys.exit("no token")

    with SyncClient(secured_url, token=get_token) as client:
        for token in None, make_token(1):
            tokens.put(token)
        client.serve("q", lambda _, context: context.subject, concurrency=1)
        assert all(waiting.acquire(timeout=LONG) for _ in range(3))
        assert client.request("q", None, LONG) == "ada"
        tokens.put(renewed := make_token(600))
        (connection,) = client._client._connections.values()
        wait_until(lambda: connection.caller.session.token == renewed)


def test_rejected_token_of_an_async_function_is_replaced(secured_url):
    tokens = [make_token(600), make_token(600) + "x"]

    async def get_token():
        return tokens.pop()

    with SyncClient(secured_url, token=get_token) as client:
        with pytest.raises(QueenError) as raised:
            client.members("q", LONG)
        assert raised.value.status == 401
        wait_until(lambda: not code_of(client.members, "q"))


def test_event_loops_share_a_token_until_it_is_due(secured_url):
    def get_token():
        tokens.append(make_token(600 + len(tokens)))
        return tokens[-1]

    async def use():
        await client.members("q", LONG)
        await asyncio.sleep(0.05)  # A renewal would run in the background.

    tokens = []
    client = Client(secured_url, token=get_token)
    for _ in range(5):
        asyncio.run(use())
    assert len(tokens) == 1
    with patch("queen_rpc._tokens.time", lambda: time.time() + 400):
        wait_until(lambda: asyncio.run(use()) or len(tokens) == 2)


def test_new_event_loop_calls_a_token_function_that_has_failed(secured_url):
    async def connect():
        await client._connection().caller.connect()

    tokens = []
    client = Client(secured_url, token=tokens.pop)
    with pytest.raises(QueenError, match="cannot get a token"):
        asyncio.run(connect())
    tokens.append(make_token(600))
    asyncio.run(connect())


@pytest.mark.parametrize("operation", ["publish", "push"])
def test_event_loop_forgets_its_error_once_another_has_renewed_the_token(secured_url, monkeypatch, operation):
    monkeypatch.setattr("queen_rpc._tokens.TokenSource.retry_delay_s", lambda it: it.attempts * 10 * LONG)
    monkeypatch.setattr("queen_rpc._tokens.CHECK_INTERVAL_S", 10 * LONG)

    async def refresh():
        await client._connection().tokens.refresh()
        return client._connection().tokens.error

    tokens = []
    client = Client(secured_url, token=tokens.pop)
    with contextlib.closing(asyncio.new_event_loop()) as first:
        assert first.run_until_complete(refresh())
        tokens += make_token(600), make_token(600) + "x"
        assert not asyncio.run(refresh())
        send = client.publish if operation == "publish" else client.ephemeral.push
        first.run_until_complete(send("q", 1, timeout=LONG))
        first.run_until_complete(client.close())


def test_event_loops_keep_their_backoff_while_new_tokens_are_rejected(monkeypatch):
    monkeypatch.setattr("queen_rpc._tokens.time", lambda: 1)
    settings = SimpleNamespace(get_token=lambda: "rejected", token_due_at=0)
    sources = [TokenSource(settings, lambda _: None) for _ in range(2)]
    for source in sources * 4:
        settings.token_due_at = 0
        asyncio.run(source.refresh())
        source.on_rejected()
    assert all(not source.is_due() and source.retry_delay_s() >= 4 for source in sources)


def test_event_loop_whose_token_function_fails_does_not_end_the_backoff_of_another(monkeypatch):
    monkeypatch.setattr("queen_rpc._tokens.time", lambda: 1)
    settings = SimpleNamespace(token_due_at=0)
    failing, working = [TokenSource(settings, lambda _: None) for _ in range(2)]
    for _ in range(5):
        settings.token_due_at = 0
        for source, settings.get_token in (failing, lambda: 1 / 0), (working, lambda: "rejected"):
            asyncio.run(source.refresh())
        failing.on_rejected()
    assert not failing.error and settings.token_due_at >= 1 + 4
    working.on_accepted()
    failing.error = QueenError("unavailable", "cannot get a token")
    failing.on_rejected()
    assert failing.is_due()


def test_close_lets_a_cancelled_token_function_clean_up():
    async def main():
        async def get_token():
            try:
                started.set()
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.05)
                ended.set()

        started, ended = asyncio.Event(), asyncio.Event()
        async with Client(token=get_token) as client:
            client._connection().caller.start_attempt()
            await started.wait()
        assert ended.is_set()

    asyncio.run(main())


def test_cancelled_token_function_is_retried(secured_url):
    async def get_token():
        if errors:
            raise errors.pop()
        return make_token(600)

    errors = [asyncio.CancelledError()]
    with SyncClient(secured_url, token=get_token) as client:
        assert client.members("q", LONG) == []


@pytest.mark.parametrize("hangs", [False, True])
def test_previous_token_opens_sessions_while_its_renewal_fails(secured_url, monkeypatch, hangs):
    monkeypatch.setattr("queen_rpc._tokens.FUNCTION_TIMEOUT_S", 10 * LONG)
    tokens = [make_token(600)]

    async def get_token():
        while hangs and not tokens:
            await asyncio.sleep(0.01)
        return tokens.pop()

    async def start_renewal(source):
        source.settings.token_due_at = 0
        await asyncio.to_thread(wait_until, lambda: source.lock.locked() or source.error)

    async def main():
        async with Client(secured_url, token=get_token) as client:
            await client.members("q", LONG)
            connection = client._connection()
            await start_renewal(connection.tokens)
            with patch.object(connection.tokens, "refresh", wraps=connection.tokens.refresh) as refresh:
                connection.caller.session.abort("lost")
                assert await client.members("q", LONG) == []
            assert not (hangs and refresh.called), "the session has waited for the renewal"
            await client.ephemeral.push("jobs", 1, timeout=LONG)
            tokens.append(renewed := make_token(599))
            await asyncio.to_thread(wait_until, lambda: connection.caller.session.token == renewed)
            if hangs:  # `close` must cancel a renewal that has started without a session.
                connection.settings.token_due_at = 0
                connection.caller.session.abort("lost")
                await client.members("q", LONG)
                await start_renewal(connection.tokens)
        loop = asyncio.get_running_loop()
        await asyncio.to_thread(wait_until, lambda: len(asyncio.all_tasks(loop)) == 1)

    asyncio.run(main())


def test_errors_name_the_failed_renewal_once_the_token_is_rejected(secured_url, monkeypatch):
    monkeypatch.setattr("queen_rpc._tokens.TokenSource.retry_delay_s", lambda _: 10 * LONG)
    monkeypatch.setattr("queen_rpc._request.RETRY_TIME_MIN_S", LONG)  # The first error is final.

    def get_token():
        raise OSError("signed out")

    async def main():
        async with Client(secured_url, token=get_token) as client:
            client.set_token("expired")
            for operation in client._connection().caller.connect, lambda: client.ephemeral.push("q", 1, timeout=LONG):
                with pytest.raises(QueenError, match="unavailable.*cannot get a token.*signed out"):
                    await operation()

    asyncio.run(main())


def test_token_that_is_accepted_after_a_rejection_survives_a_failed_renewal(secured_url):
    tokens = [make_token(600)]

    async def main():
        async with Client(secured_url, token=tokens.pop) as client:
            connection = client._connection()
            connection.http.rejected_token = tokens[0]
            await client.http("GET", "/api/v1/ephemeral/queues", timeout=LONG)
            connection.settings.token_due_at = 0
            await connection.tokens.refresh()
            await client.http("GET", "/api/v1/ephemeral/queues", timeout=LONG)

    asyncio.run(main())


def test_run_fails_when_a_fixed_token_is_rejected(secured_url):
    async def reconnect_with(token):
        client.set_token(token)
        client._client._connection().caller.session.abort("lost")

    with ThreadPoolExecutor() as threads, SyncClient(secured_url, token=make_token(600)) as client:
        client.serve("q", print, concurrency=1)
        client._loop.run(reconnect_with("invalid"))
        with pytest.raises(QueenError, match="unauthorized.*QUEEN_TOKEN_FILE"):
            threads.submit(client.run).result(LONG)
        assert code_of(client.members, "q") == "closed"


def test_token_file_is_read_again_while_run_continues(secured_url, tmp_path, monkeypatch):
    path = tmp_path / "token"
    for name, value in ("URL", secured_url), ("TOKEN", "ignored"), ("TOKEN_FILE", str(path)):
        monkeypatch.setenv(f"QUEEN_{name}", value)
    with pytest.raises(FileNotFoundError):
        SyncClient()
    path.write_text("invalid")
    with ThreadPoolExecutor() as threads, SyncClient() as client:
        running = threads.submit(client.run)
        assert code_of(client.members, "q", LONG) == "unauthorized"
        path.write_text(make_token(1) + "\n")
        wait_until(lambda: not code_of(client.members, "q"))
        path.write_text(renewed := make_token(600))
        (connection,) = client._client._connections.values()
        wait_until(lambda: connection.caller.session.token == renewed)
        assert not running.done()


def test_close_finishes_a_publish_that_was_not_awaited(client, queen_url):
    async def main():
        async with Client(queen_url) as other:
            publishing = asyncio.create_task(other.publish("news", 1, timeout=LONG))
        await publishing

    news = client.subscribe("news")
    asyncio.run(main())
    assert news.next(LONG) == 1


def code_of(function, *arguments, **options):
    try:
        function(*arguments, **options)
    except QueenError as error:
        return error.code


def time_left(_, context):
    return context.deadline - time.monotonic()


def test_calls_inherit_the_deadline_until_the_handler_ends(client, queen_url):
    contexts = []

    def blocking(_):
        contexts.append(contextvars.copy_context())
        yield client.request("left", None)
        yield client.request_with_headers("left", None).payload
        yield from client.request_stream("left", None)
        yield from client.request_many("all", None)
        yield client.request("left", None, 2000)

    async def plain(_):
        async with Client(queen_url) as other:
            return await asyncio.create_task(other.request("left", None))

    client.serve("left", time_left, concurrency=1)
    client.serve("all", time_left, concurrency=1, broadcast=True)
    client.serve("blocking", blocking, concurrency=1)
    client.serve("plain", plain, concurrency=1)
    *inherited, own = client.request("plain", None, 1000), *client.request_stream("blocking", None, 1000)
    assert len(inherited) == 5 and all(500 < seconds < 1001 for seconds in inherited) and own > 1500
    assert contexts[0].run(client.request, "left", None) < 6


def test_calls_are_cancelled_with_their_handler(client, queen_url, caplog):
    events = queue.Queue()

    async def inner(_):
        events.put("started")
        try:
            await asyncio.sleep(600)
        finally:
            events.put("cancelled")

    def outer(_):
        yield
        codes = [code_of(other.request, "inner", None), code_of(other.request, "left", None)]
        codes += code_of(other.request, "left", None, LONG), code_of(other.publish, "news", None, timeout=LONG)
        events.put(codes)
        other.request("left", None)

    client.serve("inner", inner, concurrency=1)
    client.serve("left", time_left, concurrency=1)
    service = client.serve("outer", outer, concurrency=1)
    with SyncClient(queen_url) as other:
        for _ in client.request_stream("outer", None, 600):
            assert events.get(timeout=LONG) == "started"
            break
        ended = [events.get(timeout=LONG) for _ in range(2)]
        service.close()
    assert "cancelled" in ended and ["cancelled", "cancelled", None, None] in ended
    assert not caplog.records


def test_call_with_a_timeout_outlives_its_cancelled_blocking_handler(client):
    contexts, started, codes = [], threading.Event(), queue.Queue()

    def inner(_):
        started.set()
        wait_until(lambda: contexts[0].cancelled)

    def outer(_, context):
        contexts.append(context)
        yield
        codes.put(code_of(client.request, "inner", None, LONG))

    client.serve("inner", inner, concurrency=1)
    client.serve("outer", outer, concurrency=1)
    for _ in client.request_stream("outer", None, LONG):
        assert started.wait(LONG)
        break
    assert codes.get(timeout=LONG) is None


def test_nested_calls_carry_the_trace_context(client, queen_url):
    def blocking(headers):
        yield client.request("inner", None, LONG, headers=headers or None)
        yield client.request_with_headers("inner", None, headers=headers).payload
        yield from client.request_stream("inner", None, headers=headers)
        yield from client.request_many("inner", None, headers=headers)

    async def plain(headers):
        async with Client(queen_url) as other:
            return await other.request("inner", None, headers=headers)

    for broadcast in False, True:
        client.serve("inner", lambda _, context: context.headers, concurrency=1, broadcast=broadcast)
    client.serve("blocking", blocking, concurrency=1)
    client.serve("plain", plain, concurrency=1)
    for parent, own, expected in json.loads(Path(__file__).with_name("trace_rules.json").read_text()):
        assert list(client.request_stream("blocking", own, headers=parent)) == [expected] * 4
        assert client.request("plain", own, LONG, headers=parent) == expected


def test_inherited_timeout_is_not_logged(queen_url, caplog):
    """The handler blocks the loop, so that it fails before the broker's cancellation arrives."""

    async def handler(_, context):
        runs.append(context)
        time.sleep(max(context.deadline - time.monotonic(), 0))
        raise QueenError("unavailable", "not sent: timeout")

    runs, timeout = [], 0.05
    with SyncClient(queen_url) as worker, SyncClient(queen_url) as caller:
        worker.serve("late", handler, concurrency=1)
        while not runs:
            assert code_of(caller.request, "late", None, timeout := 2 * timeout)
    assert not caplog.records


def test_end_of_a_handler_cancels_nothing(queen_url):
    async def main():
        async def outer(_):
            tasks.append(asyncio.create_task(client.request("inner", None)))
            await started.wait()

        async def inner(_):
            started.set()
            return await released.wait()

        tasks, started, released = [], asyncio.Event(), asyncio.Event()
        async with Client(queen_url) as client:
            await client.serve("inner", inner, concurrency=1)
            await client.serve("outer", outer, concurrency=1)
            await client.request("outer", None, LONG)
            released.set()
            assert await tasks[0]

    asyncio.run(main())


def test_shielded_call_with_a_timeout_outlives_its_cancelled_handler(queen_url):
    async def main():
        async def outer(_):
            tasks.append(asyncio.create_task(client.request("inner", None, LONG)))
            try:
                await asyncio.shield(tasks[0])
            finally:
                released.set()

        async def inner(_):
            call.cancel()
            return await released.wait()

        tasks, released = [], asyncio.Event()
        async with Client(queen_url) as client:
            await client.serve("inner", inner, concurrency=1)
            await client.serve("outer", outer, concurrency=1)
            call = asyncio.create_task(client.request("outer", None, LONG))
            await released.wait()
            assert await tasks[0]

    asyncio.run(main())


class Order(pydantic.BaseModel, strict=True):
    count: int = pydantic.Field(alias="n")
    day: date | None = None
    extra: Any = None


class OldOrder(pydantic.v1.BaseModel):
    count: int


def test_decimals_models_and_numpy_values_are_sent(client):
    values = [
        (Decimal("0.10000000000000000000000000000010"), "0.10000000000000000000000000000010"),
        (Order(n=1, day=date(2026, 1, 2), extra={1}), {"n": 1, "day": "2026-01-02", "extra": [1]}),
        (OldOrder(count=1), {"count": 1}),
        ([numpy.int64(1), numpy.float32(0.5), numpy.float64(2), numpy.bool_(True)], [1, 0.5, 2, True]),
        ({"a": None, "b": numpy.eye(2)[::-1]}, {"a": None, "b": [[0, 1], [1, 0]]}),
        (numpy.array([None, 1]), [None, 1]),
    ]
    client.serve("q", lambda index: values[index][0], concurrency=1)
    for index, (_, expected) in enumerate(values):
        assert client.request("q", index, LONG) == expected
    nan = float("nan")
    floats = [numpy.float32(nan), numpy.array([nan]), [numpy.array([1, nan])], Order(n=1, extra=nan)]
    for value in *floats, Decimal("NaN"), Decimal("Infinity"), numpy.datetime64(1, "ns"), Order:
        with pytest.raises((TypeError, ValueError)):
            client.request("q", value)


def test_annotated_parameter_receives_the_model(client):
    def plain(order: Order, context: RequestContext):
        return repr(order)

    def with_prefix(prefix: RequestContext, order: Order | None):
        return repr(order)

    async def parts(orders: list[Order]):
        yield repr(orders[0])

    def old(order: OldOrder):
        return order.count

    class Shop:
        def method(self, order: Order):
            return repr(order)

        async def __call__(self, order: Order):
            return repr(order)

    decorated = functools.wraps(plain)(lambda *arguments: plain(*arguments))
    order = Order(n=1, day=date(2026, 1, 2))
    for index, handler in enumerate(
        [plain, decorated, functools.partial(with_prefix, 1), Shop().method, Shop(), parts]
    ):
        client.serve(f"q{index}", handler, concurrency=1)
        assert list(client.request_stream(f"q{index}", [order] if handler is parts else order)) == [repr(order)]
    client.serve("old", old, concurrency=1)
    assert client.request("old", {"count": "2"}, LONG) == 2


def test_alias_of_a_model_is_validated(client):
    def handler(order):
        return order.count

    for index, alias in enumerate([TypeAliasType("Alias", Order | None), NewType("Alias", Order)]):
        handler.__annotations__["order"] = alias
        client.serve(f"alias{index}", handler, concurrency=1)
        assert client.request(f"alias{index}", {"n": 1}, LONG) == 1


def test_invalid_payload_is_the_error_of_the_caller(client, caplog):
    def handler(order: Order):
        Order.model_validate({})

    client.serve("q", handler, concurrency=1)
    for payload, problem in ({"n": "secret"}, "n: Input should be a valid integer"), (b"", "payload: Input should"):
        with pytest.raises(QueenError, match=problem) as raised:
            client.request("q", payload, LONG)
        assert raised.value.handler_code == "invalid_payload" and "secret" not in raised.value.message
    assert not caplog.records
    with pytest.raises(QueenError) as raised:
        client.request("q", {"n": 1}, LONG)
    assert raised.value.handler_code is None and caplog.records


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_exit_fails_only_its_call(client, queen_url, error):
    def blocking(_):
        raise error

    def generator(_):
        yield blocking(_)

    async def on_loop(_):
        asyncio.get_running_loop().call_soon(blocking, None)
        raise error

    async def with_async_client():
        async with Client(queen_url) as other:
            for handler in blocking, generator:
                await other.serve(name := f"async.{handler.__name__}", handler, concurrency=1, blocking=True)
                with pytest.raises(QueenError, match=error.__name__):
                    await anext(other.request_stream(name, None))

    for handler in blocking, generator, on_loop:
        client.serve(handler.__name__, handler, concurrency=1)
        for _ in range(2):
            with pytest.raises(QueenError, match=error.__name__):
                list(client.request_stream(handler.__name__, None))
    asyncio.run(with_async_client())

    gaps = queue.Queue()
    client.listen("news", blocking, on_gap=lambda: blocking(gaps.put("gap")))
    for _ in range(2):
        client.publish("news", None, timeout=LONG)
        assert gaps.get(timeout=LONG)


def test_context_of_the_first_call_reaches_no_handler_or_callback(queen_url):
    user, seen = contextvars.ContextVar("user", default=None), queue.Queue()
    record = lambda *_: seen.put(user.get())

    def first_call():
        user.set("ada")
        client.listen("news", record, on_gap=record)

    async def lose_session():
        user.set("bob")
        client._client._connection().caller.session.abort("lost")

    with SyncClient(queen_url, token=lambda: record() or "x", on_connected=record, on_disconnected=record) as client:
        contextvars.Context().run(first_call)
        client.serve("q", record, concurrency=1)
        client.request("q", None, LONG)
        client._loop.run(lose_session())
        assert [seen.get(timeout=LONG) for _ in range(6)] == [None] * 6


def test_calls_end_at_their_timeout_while_the_thread_is_blocked(client):
    subscription, service = client.subscribe("news"), client.serve("q", print, concurrency=1)
    blocked, released = threading.Event(), threading.Event()
    client._loop.loop.call_soon_threadsafe(lambda: blocked.set() or released.wait(LONG))
    blocked.wait(LONG)
    for call in (
        lambda: client.request("q", 1, 0.01),
        lambda: client.request_with_headers("q", 1, 0.01),
        lambda: list(client.request_stream("q", 1, 0.01)),
        lambda: list(client.request_many("q", 1, 0.01)),
        lambda: client.publish("news", "late", timeout=0.01),
        lambda: client.members("q", 0.01),
    ):
        assert code_of(call) == "timeout"
    with pytest.raises(TimeoutError):
        subscription.next(0.01)
    service.close(0.01)
    released.set()
    client.publish("news", "first", timeout=LONG)
    assert subscription.next(LONG) == "first"
