"""Tests SyncClient, with the fixtures of docs/guides/testing.md."""

import asyncio
import linecache
import multiprocessing
import os
import queue
import runpy
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest
from queen_rpc import ApplicationError, Client, GapError, QueenError, SyncClient

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "clients/python/examples/testing"
fixtures = runpy.run_path(str(EXAMPLE / "conftest.py"))
queen_url, client = fixtures["queen_url"], fixtures["client"]
LONG = 60


def eventually(condition):
    deadline = time.monotonic() + LONG
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_guide_shows_the_tested_files():
    guide = (ROOT / "docs/guides/testing.md").read_text()
    for name in "conftest.py", "test_payments.py", "test_quotes.py":
        assert (EXAMPLE / name).read_text() in guide


def test_has_every_operation_of_client(client):
    other = Client()
    for blocking, asynchronous in (client, other), (client.kv, other.kv), (client.ephemeral, other.ephemeral):
        assert {name for name in dir(asynchronous) if not name.startswith("_")} <= set(dir(blocking))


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
        eventually(lambda: context.cancelled)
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
    contexts, submit = [], asyncio.run_coroutine_threadsafe

    def hang(_, context):
        contexts.append(context)
        eventually(lambda: context.cancelled)

    def submit_and_interrupt(*arguments):
        monkeypatch.undo()
        submit(*arguments)
        eventually(lambda: contexts)
        raise KeyboardInterrupt

    client.serve("early", hang, concurrency=1)
    monkeypatch.setattr(asyncio, "run_coroutine_threadsafe", submit_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        client.request("early", None, 600)
    eventually(lambda: contexts[0].cancelled)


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


def test_timeout_is_recognized_when_futures_are_instrumented(client, monkeypatch):
    exception, resume = Future.exception, threading.Event()
    monkeypatch.setattr(Future, "exception", lambda *arguments: exception(*arguments))
    client.publish("news", 1, timeout=LONG)
    client._loop.loop.call_soon_threadsafe(resume.wait, LONG)
    try:
        with pytest.raises(QueenError, match="did not respond in time"):
            client.publish("news", 2, timeout=0.01)
    finally:
        resume.set()


def test_repeated_waits_add_one_callback(client):
    future = Future()
    assert not any(client._loop.wait(future, 0) for _ in range(3))
    assert len(future._done_callbacks) == 1
    future.set_result(None)
    assert all(client._loop.wait(future, None) for _ in range(3))


@contextmanager
def interrupted_by(error):
    """Expects a signal handler to raise the error, while the main thread waits for the client's thread."""

    def interrupt(_number, frame):
        if "completion_lock(future).acquire(" in linecache.getline(frame.f_code.co_filename, frame.f_lineno):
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


def test_read_that_gevent_interrupts_loses_nothing(queen_url):
    program = """
from gevent import Timeout, monkey
monkey.patch_all()
import queen_rpc, sys

client = queen_rpc.SyncClient(sys.argv[1])
news = client.subscribe("news")
with Timeout(0.05, False):
    news.next()
for number in range(3):
    client.publish("news", number, timeout=60)
assert news.next() == 0
"""
    subprocess.run([sys.executable, "-c", program, queen_url], check=True, timeout=LONG)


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
    eventually(lambda: not client._loop.thread.is_alive())
    with pytest.raises(QueenError, match="closed"):
        client.publish("news", 1)


def test_handler_can_close_its_client(client, queen_url):
    worker = SyncClient(queen_url)
    worker.serve("stop", lambda _: worker.close() or "stopped", concurrency=64)
    assert client.request("stop", None, LONG) == "stopped"
    eventually(lambda: not worker._loop.thread.is_alive())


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
