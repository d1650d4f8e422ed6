"""Tests that SyncClient shares switches between threads among calls and items, without weakening flow control."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from harness import wait_until
from queen_rpc import ApplicationError, GapError, QueenError
from queen_rpc._members import BUFFER_MESSAGES
from queen_rpc._streams import CREDIT_BYTES_MIN
from test_sync_client import LONG, fixtures, receive

queen_url, client = fixtures["queen_url"], fixtures["client"]


def count_switches(client, monkeypatch):
    """Returns a list that gets an entry whenever another thread wakes the client's thread."""
    switches, loop = [], client._loop.loop
    wake = loop.call_soon_threadsafe
    monkeypatch.setattr(loop, "call_soon_threadsafe", lambda *arguments: switches.append(1) or wake(*arguments))
    return switches


def only_call(client):
    (call,) = client._client._connections[client._loop.loop].caller.calls
    return call


@contextmanager
def busy_loop(client):
    is_busy, may_continue = threading.Event(), threading.Event()
    client._loop.loop.call_soon_threadsafe(lambda: is_busy.set() or may_continue.wait(LONG))
    assert is_busy.wait(LONG)
    try:
        yield
    finally:
        may_continue.set()


def test_calls_of_several_threads_share_a_switch(client, monkeypatch):
    client.serve("q", lambda number: number, concurrency=16, blocking=False)
    submitted, submit = [], client._loop.submit
    monkeypatch.setattr(client._loop, "submit", lambda work: submitted.append(submit(work)))
    with ThreadPoolExecutor(16) as threads, busy_loop(client):
        switches = count_switches(client, monkeypatch)
        replies = threads.map(lambda number: client.request("q", number, LONG), range(16))
        wait_until(lambda: len(submitted) == 16)
    assert (list(replies), len(switches)) == (list(range(16)), 1)


def test_results_of_blocking_handlers_share_a_switch(client, monkeypatch):
    started, may_return = [], threading.Event()
    service = client.serve("q", lambda number: started.append(number) or may_return.wait(LONG), concurrency=16)
    with ThreadPoolExecutor(16) as threads:
        replies = threads.map(lambda number: client.request("q", number, LONG), range(16))
        wait_until(lambda: len(started) == 16)
        with busy_loop(client):
            switches = count_switches(client, monkeypatch)
            may_return.set()
            wait_until(lambda: switches)
            wait_until(lambda: len(switches) > 1 or len(service._service._threads._ended) == 16)
    assert (list(replies), len(switches)) == ([True] * 16, 1)


def test_calls_and_blocking_handlers_need_no_task(client, monkeypatch):
    client.serve("q", lambda number: number, concurrency=1)
    tasks, create_task = [], client._loop.loop.create_task
    monkeypatch.setattr(client._loop.loop, "create_task", lambda work: tasks.append(work) or create_task(work))
    for number in range(10):
        assert client.request("q", number, LONG) == client.request_with_headers("q", number, LONG)[0] == number
        client.publish("news", number, timeout=LONG)
    assert len(tasks) == 0


def test_call_fails_and_frees_its_slot_if_no_thread_can_start(client, monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    client.serve("q", lambda number: number, concurrency=1)
    with monkeypatch.context() as patch, pytest.raises(QueenError, match="can't start new thread"):
        patch.setattr(threading.Thread, "start", refuse)
        client.request("q", 1, LONG)
    assert client.request("q", 2, LONG) == 2


def test_waiting_messages_share_a_switch(client, monkeypatch):
    news = client.subscribe("news")
    receive(client, news, range(500))
    assert news.next(LONG) == 0
    wait_until(lambda: len(news._inbox.items) >= 255)
    switches = count_switches(client, monkeypatch)
    assert [news.next(LONG) for _ in range(255)] == list(range(1, 256))
    assert not switches
    assert [news.next(LONG) for _ in range(244)] == list(range(256, 500))


def test_message_that_cannot_be_decoded_is_a_gap_in_its_place(client):
    async def add():
        for text in b"1", b"2", b"{", b"3":
            news._source._add((text, b"", None))

    news = client.subscribe("news")
    client._loop.run(add())
    assert [news.next(LONG), news.next(LONG)] == [1, 2]
    with pytest.raises(GapError):
        news.next(LONG)
    assert news.next(LONG) == 3


def test_messages_that_expire_after_they_were_read_ahead_become_a_gap(client, monkeypatch):
    messages = [{"payload": number, "ttlMs": 600_000} for number in range(2000)]
    messages[100] = {"payload": "lasting"}
    news = client.subscribe("news")
    client.http(
        "POST", "/api/v1/ephemeral/push", {"queue": "news", "publish": True, "messages": messages}, timeout=LONG
    )
    assert news.next(LONG) == 0
    wait_until(lambda: len(news._inbox.items) >= 255)
    for module in "_inbox", "_members":
        monkeypatch.setattr(f"queen_rpc.{module}.monotonic", lambda: time.monotonic() + 1000)
    client.publish("news", "last", ttl=3600, timeout=LONG)
    received = []
    while received[-1:] != ["last"]:
        try:
            received.append(news.next())
        except GapError:
            received.append("gap")
    assert received[:2] == ["gap", "lasting"]
    assert set(received[2:-1]) == {"gap"}


def test_messages_that_were_read_ahead_count_as_buffered(client):
    async def publish():
        await asyncio.gather(*(client._client.publish("news", number, timeout=LONG) for number in range(2000)))

    async def outstanding():
        return news._source._member.credit + len(news._source._received) + len(news._inbox.items)

    news = client.subscribe("news")
    client._loop.run(publish())
    for number in range(2000):
        assert news.next(LONG) == number
        if number % 50 == 0:
            assert client._loop.run(outstanding()) <= BUFFER_MESSAGES


def test_waiting_parts_share_a_switch_and_precede_the_error(client, monkeypatch):
    async def count(limit):
        yield 0
        await started.wait()
        for number in range(1, limit):
            yield number
        raise ApplicationError("broken", "no more")

    started = asyncio.Event()
    client.serve("q", count, concurrency=1)
    parts = client.request_stream("q", 600, LONG)
    assert next(parts) == 0
    call = only_call(client)
    client._loop.call_soon(started.set)
    wait_until(call.result.done)
    switches = count_switches(client, monkeypatch)
    assert [next(parts) for _ in range(599)] == list(range(1, 600))
    with pytest.raises(QueenError, match="no more"):
        next(parts)
    assert len(switches) < 10


def test_parts_that_were_read_ahead_get_no_credit(client):
    async def endless(_):
        while True:
            yield bytes(1000)

    client.serve("q", endless, concurrency=1)
    parts = client.request_stream("q", None, LONG)
    next(parts)
    call = only_call(client)
    wait_until(lambda: call.bodies.qsize() > 100)
    for _ in range(CREDIT_BYTES_MIN // 1256 - 1):
        next(parts)
    assert call.consumed_bytes > CREDIT_BYTES_MIN - 1256
    parts.close()


def test_waiting_replies_of_a_broadcast_share_a_switch(client, monkeypatch):
    async def reply(_):
        await started.wait()

    started = asyncio.Event()
    client.serve("q", lambda _: None, concurrency=1, broadcast=True, blocking=False)
    for _ in range(20):
        client.serve("q", reply, concurrency=1, broadcast=True)
    replies = client.request_many("q", None, LONG)
    next(replies)
    call = only_call(client)
    client._loop.call_soon(started.set)
    wait_until(call.result.done)
    switches = count_switches(client, monkeypatch)
    assert len(list(replies)) == 20
    assert len(switches) < 5
