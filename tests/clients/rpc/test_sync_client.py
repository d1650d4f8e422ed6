"""Tests SyncClient, with the fixtures of docs/guides/testing.md."""

import asyncio
import gc
import linecache
import multiprocessing
import os
import queue
import random
import re
import runpy
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from inspect import getmembers, ismethod, signature
from pathlib import Path
from typing import get_args

import pytest
import queen_rpc
from harness import wait_until
from queen_rpc import ApplicationError, Client, GapError, QueenError, SyncClient

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "clients/python/examples/testing"
fixtures = runpy.run_path(str(EXAMPLE / "conftest.py"))
queen_url, client = fixtures["queen_url"], fixtures["client"]
LONG = 60


def test_guide_shows_the_tested_files():
    guide = (ROOT / "docs/guides/testing.md").read_text()
    for name in "conftest.py", "test_payments.py", "test_quotes.py":
        assert (EXAMPLE / name).read_text() in guide


def test_has_every_operation_of_client(client):
    other = Client()
    for blocking, asynchronous in (client, other), (client.kv, other.kv), (client.ephemeral, other.ephemeral):
        assert {name for name in dir(asynchronous) if not name.startswith("_")} <= set(dir(blocking))


def test_methods_have_the_parameters_of_client(client):
    def parameters(method):
        return [
            it.replace(annotation=it.empty) for it in signature(method).parameters.values() if it.name != "blocking"
        ]

    other = Client()
    assert parameters(SyncClient) == parameters(Client)
    for blocking, asynchronous in (client, other), (client.kv, other.kv), (client.ephemeral, other.ephemeral):
        for name, method in getmembers(asynchronous, ismethod):
            assert name.startswith("_") or parameters(getattr(blocking, name)) == parameters(method), name


def test_both_libraries_declare_the_documented_error_codes():
    def table(page, heading, column):
        section = (ROOT / "docs" / page).read_text().split(f"\n## {heading}\n")[1].split("\n#")[0]
        rows = [line.split("|") for line in section.splitlines() if line.startswith("|")]
        return {code for row in rows[2:] for code in re.findall(r"`(\w+)`", row[column])}

    declaration = re.search(r"type ErrorCode =([^;]*);", (ROOT / "clients/javascript/index.d.ts").read_text())[1]
    assert tuple(re.findall(r'"(\w+)"', declaration)) == get_args(queen_rpc.ErrorCode)
    documented = table("reference/libraries.md", "Errors", 1) | table("reference/http-api.md", "Errors", 2)
    documented |= table("guides/transactions.md", "Rollbacks", 1)
    assert documented - set(get_args(queen_rpc.ErrorCode)) == {"invalid_payload"}  # It is a handler's code.


def test_version_is_that_of_the_package():
    assert f'\nversion = "{queen_rpc.__version__}"\n' in (ROOT / "clients/python/pyproject.toml").read_text()


def test_subscriptions_and_watches_are_context_managers(client, queen_url):
    async def main():
        async with Client(queen_url) as other:
            async with await other.subscribe("news") as news, await other.watch_members("news") as watch:
                assert len((await anext(watch)).members) == 1
            assert [item for feed in (news, watch) async for item in feed] == []

    asyncio.run(main())
    with client.subscribe("news") as news, client.watch_members("news") as watch:
        pass
    assert [*news, *watch] == []


@pytest.mark.parametrize("status", [401, 403])
def test_refused_handshake_is_not_a_rejection_of_the_token(status):
    class Refusal(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(b'{"error":"not this host","code":"host_not_allowed"}')

    async def main(url):
        async with Client(url, token="fixed") as client:
            running = asyncio.create_task(client.run())
            for _ in range(2):
                with pytest.raises(QueenError, match=r"^host_not_allowed: not this host$"):
                    await asyncio.wait_for(client.subscribe("news"), LONG / 6)
            assert not running.done()
        await running

    with HTTPServer(("127.0.0.1", 0), Refusal) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            asyncio.run(main(f"http://127.0.0.1:{server.server_port}"))
        finally:
            server.shutdown()


def test_serve_requires_concurrency(client):
    with pytest.raises(TypeError, match="concurrency is required: set it to the number of handlers"):
        client.serve("q", print)
    with pytest.raises(TypeError, match="positional"):
        client.serve("q", print, 1)


def test_threads_share_one_session_and_handlers_may_block(queen_url):
    sessions, barrier = [], threading.Barrier(8)

    def handler(number):
        barrier.wait(LONG)
        return client.request("double", number, LONG)

    async def double(number):
        return 2 * number

    with SyncClient(queen_url, on_connected=sessions.append) as client:
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(partial(client.serve, concurrency=64), ["double", "outer"], [double, handler]))
            replies = threads.map(lambda number: client.request("outer", number, LONG), range(32))
            assert list(replies) == list(range(0, 64, 2))
    assert len(sessions) == 1


def test_leaving_a_stream_ends_its_generator(client):
    ended = threading.Event()

    def count(limit):
        try:
            yield from range(limit)
        finally:
            ended.set()

    client.serve("q", count, concurrency=64)
    for number in client.request_stream("q", 10**12, 10 * LONG):
        if number == 2:
            break
    assert ended.wait(LONG)
    assert list(client.request_stream("q", 3)) == [0, 1, 2]


def test_errors_and_headers_reach_the_caller(client):
    client.serve("q", lambda _, context: context.reply_headers.update(context.headers), concurrency=64)
    assert client.request_with_headers("q", 1, LONG, headers={"a": "b"}) == (None, {"a": "b"})
    client.serve("failing", lambda _: ApplicationError("sold_out", "no tea"), concurrency=64)
    with pytest.raises(QueenError, match="no tea"):
        client.request("failing", 1, LONG)

    async def deadlocking(_):
        return client.request("q", 1, LONG)

    client.serve("deadlocking", deadlocking, concurrency=64)
    with pytest.raises(QueenError, match="cannot use its SyncClient"):
        client.request("deadlocking", 1, LONG)


def test_leaving_or_interrupting_a_call_cancels_its_handler(client):
    started, cancelled = threading.Semaphore(0), threading.Semaphore(0)

    def hang(_, context):
        started.release()
        wait_until(lambda: context.cancelled)
        cancelled.release()

    client.serve("many", hang, concurrency=64, broadcast=True)
    client.serve("many", lambda _: started.acquire(timeout=LONG), concurrency=64, broadcast=True)
    for reply in client.request_many("many", None, 600):
        assert reply is True
        break
    assert cancelled.acquire(timeout=LONG)

    def interrupt(*arguments):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        hang(*arguments)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    client.serve("one", lambda payload, context: interrupt(payload, context), concurrency=64)
    with pytest.raises(KeyboardInterrupt):
        client.request("one", None, 600)
    assert cancelled.acquire(timeout=LONG)


def test_interruption_just_after_a_call_is_submitted_cancels_it(client, monkeypatch):
    contexts, submit = [], client._loop.submit

    def hang(_, context):
        contexts.append(context)
        wait_until(lambda: context.cancelled)

    def submit_and_interrupt(*arguments):
        monkeypatch.undo()
        submit(*arguments)
        wait_until(lambda: contexts)
        raise KeyboardInterrupt

    client.serve("early", hang, concurrency=1)
    monkeypatch.setattr(client._loop, "submit", submit_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        client.request("early", None, 600)
    wait_until(lambda: contexts[0].cancelled)


def test_subscriptions_and_watches_are_iterators(client):
    gaps = []
    watch = client.watch_members("news")
    assert watch.next(LONG).members == []
    plain = client.subscribe("news", label="plain")
    assert watch.next(LONG).member == client.members("news")[0] == watch.members[0]
    handled = client.subscribe("news", on_gap=lambda: gaps.append(threading.current_thread()))
    with pytest.raises(TimeoutError):
        plain.next(0.01)
    for subscription in plain, handled:
        source = subscription._source
        client._loop.loop.call_soon_threadsafe(source._add, sys.modules["queen_rpc._members"].MISSING)
    client.publish("news", 1)
    with pytest.raises(GapError):
        next(plain)
    assert (next(plain), next(handled), gaps) == (1, 1, [threading.current_thread()])
    plain.close()
    assert list(plain) == []


def test_timeout_of_zero_returns_what_has_arrived(client):
    def poll(feed):
        deadline = time.monotonic() + LONG
        while time.monotonic() < deadline:
            with suppress(TimeoutError):
                return feed.next(0)
        pytest.fail("nothing has arrived")

    gaps = []
    watch = client.watch_members("news")
    assert poll(watch).members == []
    news = client.subscribe("news", on_gap=lambda: gaps.append(1))
    assert poll(watch).type == "joined"
    for feed in watch, news:
        with pytest.raises(TimeoutError):
            feed.next(0)
    for source in watch._source._changes, news._source:
        client._loop.loop.call_soon_threadsafe(source._add, sys.modules["queen_rpc._members"].MISSING)
    for number in range(3):
        client.publish("news", number, timeout=LONG)
    assert ([poll(news) for _ in range(3)], gaps) == ([0, 1, 2], [1])
    assert poll(watch).members == client.members("news", LONG)


@contextmanager
def interrupted_by(error):
    """Expects a signal handler to raise the error, while the main thread waits for the client's thread."""

    def interrupt(_number, frame):
        if ".acquire(timeout=" in linecache.getline(frame.f_code.co_filename, frame.f_lineno):
            signal.setitimer(signal.ITIMER_REAL, LONG)
            signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the wait has ignored the error"))
            raise error

    previous = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
    try:
        with pytest.raises(error):
            yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit, ValueError, TimeoutError])
@pytest.mark.parametrize("timeout", [None, LONG])
def test_interrupted_read_loses_and_repeats_nothing(client, error, timeout):
    news, watch = client.subscribe("news"), client.watch_members("chat")
    assert watch.next(LONG).members == []
    for feed in news, news, watch, watch:
        with interrupted_by(error):
            feed.next(timeout)
    for number in range(3):
        client.publish("news", number, timeout=LONG)
        client.subscribe("chat", label=number)
    assert [(news.next(LONG), watch.next(LONG).member.label) for _ in range(3)] == [(0, 0), (1, 1), (2, 2)]
    with pytest.raises(TimeoutError):
        news.next(0)


def test_gap_that_an_interrupted_read_has_taken_is_raised_once(client):
    news = client.subscribe("news")
    with interrupted_by(ValueError):
        news.next()
    client._loop.loop.call_soon_threadsafe(news._source._add, sys.modules["queen_rpc._members"].MISSING)
    client.publish("news", 1, timeout=LONG)
    with pytest.raises(GapError):
        news.next(LONG)
    assert news.next(LONG) == 1


class Interrupt(Exception):
    pass


@contextmanager
def frequent_interrupts():
    """Raises Interrupt at random points in the library, but not in the functions of this file that it calls."""

    def interrupt(_number, frame):
        signal.setitimer(signal.ITIMER_REAL, random.uniform(5e-6, 3e-4))
        while frame and "queen_rpc" not in frame.f_code.co_filename and frame.f_code.co_filename != __file__:
            frame = frame.f_back
        if frame and frame.f_code.co_filename != __file__:
            raise Interrupt

    gc.disable()  # Python would only print an exception in a finalizer.
    previous = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, 1e-3)
    try:
        yield
    finally:
        signal.signal(signal.SIGALRM, lambda *_: None)
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
        gc.enable()


def receive(client, subscription, items):
    """Adds messages, and a gap for each "gap", as if the broker had sent them."""

    async def add():
        missing = sys.modules["queen_rpc._members"].MISSING
        for item in items:
            subscription._source._add(missing if item == "gap" else (b"%d" % item, b"", None))

    client._loop.run(add())


@pytest.mark.parametrize("has_on_gap", [False, True])
@pytest.mark.parametrize("method", ["next", "__next__"])
def test_signals_at_any_point_of_a_read_lose_nothing(client, method, has_on_gap):
    sent, received = [number if number % 10 else "gap" for number in range(5000)], []
    news = client.subscribe("news", on_gap=(lambda: received.append("gap")) if has_on_gap else None)
    receive(client, news, [*sent, -1, -1, -1])
    read, deadline = getattr(news, method), time.monotonic() + LONG
    with frequent_interrupts():
        while received[-1:] != [-1] and time.monotonic() < deadline:
            try:
                received.append(read())
            except GapError:
                received.append("gap")
            except Interrupt:
                pass
    # A gap is reported again if the signal comes as `on_gap` returns.
    assert [item for item, previous in zip(received, [None, *received]) if not item == previous == "gap"] == [*sent, -1]


def test_signals_at_any_point_of_a_call_leave_the_client_usable(queen_url):
    program = """
import queen_rpc, sys
from test_sync_client import LONG, Interrupt, frequent_interrupts

client = queen_rpc.SyncClient(sys.argv[1])
client.members("news", LONG)
with frequent_interrupts():
    for _ in range(3000):
        try:
            client.members("news", LONG)
        except Interrupt:
            pass
client.members("news", LONG)
"""
    command = [sys.executable, "-Wignore", "-c", program, queen_url]
    subprocess.run(command, cwd=Path(__file__).parent, check=True, timeout=2 * LONG)


def test_gap_is_reported_until_on_gap_has_returned(client):
    errors = [KeyboardInterrupt, ValueError]

    def on_gap():
        if errors:
            raise errors.pop()
        drained.append(news.next(LONG))

    news, drained = client.subscribe("news", on_gap=on_gap), []
    receive(client, news, ["gap", 1, 2])
    for error in ValueError, KeyboardInterrupt:
        with pytest.raises(error):
            news.next(LONG)
    assert (news.next(LONG), drained) == (2, [1])


def test_threads_that_share_a_subscription_get_each_item_once(client):
    gaps = []
    news = client.subscribe("news", on_gap=lambda: gaps.append(1))
    with ThreadPoolExecutor() as threads:
        readers = [threads.submit(list, news) for _ in range(4)]
        receive(client, news, [*range(1000), "gap", *range(1000, 2000)])
        news.close()
        assert sorted(item for reader in readers for item in reader.result(LONG)) == list(range(2000))
    assert gaps == [1]


def test_subscription_that_is_not_read_stays_bounded(client):
    news = client.subscribe("news")
    receive(client, news, range(500))
    assert news.next(LONG) == 0
    assert len(news._source._received) > 200


def test_members_of_a_watch_are_those_of_the_last_event_that_was_read(client):
    watch = client.watch_members("news")
    assert watch.next(LONG).members == []
    subscriptions = [client.subscribe("news", label=label) for label in range(2)]
    subscriptions[0].close()
    for labels in [0], [0, 1], [1]:
        watch.next(LONG)
        assert [member.label for member in watch.members] == labels
    subscriptions[1].close()
    watch.close()
    assert list(watch) == []


@pytest.mark.parametrize("first_import", ["gevent", "queen_rpc"])
def test_read_that_gevent_interrupts_loses_nothing(queen_url, first_import):
    program = f"""
import {first_import}
from gevent import Timeout, monkey, spawn
monkey.patch_all()
import queen_rpc, sys

client = queen_rpc.SyncClient(sys.argv[1])
news = client.subscribe("news")
with Timeout(0.05, False):
    news.next()
for number in range(3):
    client.publish("news", number, timeout=60)
assert [news.next() for _ in range(3)] == [0, 1, 2]

# Polling must let the other greenlets run.
spawn(client.publish, "news", 3, timeout=60)
while True:
    try:
        assert news.next(0) == 3
        break
    except TimeoutError:
        pass
"""
    subprocess.run([sys.executable, "-Wignore", "-c", program, queen_url], check=True, timeout=LONG)


@pytest.mark.parametrize("has_started", [False, True])
def test_listener_that_gevent_carries_into_a_fork_ends_silently(queen_url, has_started):
    program = f"""
from gevent import monkey
monkey.patch_all()
import os, queen_rpc, queue, sys, time
from queen_rpc._loop_thread import SIGNAL_CHECK_INTERVAL_S

client, events = queen_rpc.SyncClient(sys.argv[1]), queue.Queue()
client.listen("news", events.put, on_gap=lambda: events.put("gap"))
if {has_started}:
    time.sleep(0.01)
if os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
assert events.get() == "gap"
time.sleep(2 * SIGNAL_CHECK_INTERVAL_S)
for number in range(2):
    client.publish("news", number, timeout=60)
assert [events.get() for _ in range(2)] == [0, 1]
"""
    command = [sys.executable, "-Wignore", "-c", program, queen_url]
    result = subprocess.run(command, capture_output=True, text=True, timeout=LONG)
    assert (result.returncode, result.stderr) == (0, "")


def test_blocking_generator_that_outlasts_its_client_ends_silently(queen_url):
    program = """
import queen_rpc, sys, threading

def count(_):
    yield 1
    closed.wait()
    yield 2

client, worker, closed = queen_rpc.SyncClient(sys.argv[1]), queen_rpc.SyncClient(sys.argv[1]), threading.Event()
worker.serve("q", count, concurrency=1)
parts = client.request_stream("q", None)
next(parts)
worker.close(0)
worker._loop.thread.join()
closed.set()
"""
    result = subprocess.run([sys.executable, "-c", program, queen_url], capture_output=True, text=True, timeout=LONG)
    assert (result.returncode, "never awaited" in result.stderr) == (0, False), result.stderr


def test_failure_of_a_listener_counts_as_a_gap(client):
    events = queue.Queue()
    listener = client.listen("news", lambda n: events.put(1 / n), on_gap=lambda: events.put("gap"))
    for number in 0, 1:
        client.publish("news", number)
    assert [events.get(timeout=LONG) for _ in range(2)] == ["gap", 1]
    listener.close()
    assert client.members("news") == []


def test_close_ends_waiting_calls_and_the_thread(client):
    with ThreadPoolExecutor() as threads:
        reading = threads.submit(list, client.subscribe("news"))
        calling = threads.submit(client.request, "nobody", 1, 600, wait_for_responder=True)
        client.close()
        assert reading.result(LONG) == []
        assert calling.exception(LONG).code == "closed"
    wait_until(lambda: not client._loop.thread.is_alive())
    with pytest.raises(QueenError, match="closed"):
        client.publish("news", 1)


def test_handler_can_close_its_client(client, queen_url):
    worker = SyncClient(queen_url)
    worker.serve("stop", lambda _: worker.close() or "stopped", concurrency=64)
    assert client.request("stop", None, LONG) == "stopped"
    wait_until(lambda: not worker._loop.thread.is_alive())


@pytest.mark.filterwarnings("ignore:.*fork")
def test_inherited_subscription_fails_loudly_and_stays_in_the_parent(client, caplog):
    def child():
        assert "'news' is not followed after a fork" in caplog.text
        with pytest.raises(QueenError, match="fork"):
            next(subscription)
        client.publish("news", client.request("pid", None, LONG))
        for inherited in subscription, service, client:
            inherited.close()

    subscription = client.subscribe("news")
    with interrupted_by(ValueError):  # The child must not wait for this read.
        next(subscription)
    service = client.serve("pid", lambda _: os.getpid(), concurrency=64)
    process = multiprocessing.get_context("fork").Process(target=child, daemon=True)
    process.start()
    process.join(LONG)
    assert process.exitcode == 0
    assert subscription.next(LONG) == client.request("pid", None, LONG) == os.getpid()
