"""Tests the calls that wait in the client after `overloaded`. waiting_lists.mjs does so for JavaScript."""

import asyncio
import os
import shlex
import subprocess
from collections import Counter
from pathlib import Path
from time import monotonic
from types import SimpleNamespace

import pytest
from queen_rpc import Client, QueenError
from queen_rpc._calls import Call
from queen_rpc._waiting_lists import WaitingList
from test_sync_client import LONG, fixtures

queen_url = fixtures["queen_url"]
CAPACITY = 200
# Half of it outlasts any test, so no call is sent merely because it is due.
HOURS = 7200


@pytest.fixture(autouse=True)
def small_services(tmp_path, monkeypatch):
    """The fixture `queen_url` passes no settings to the broker."""
    broker = shlex.quote(os.getenv("QUEEN_BROKER", "queen"))
    script = tmp_path / "queen"
    script.write_text(f"#!/bin/sh\nQUEEN_EPHEMERAL_QUEUE_MAX_LENGTH={CAPACITY} exec {broker}\n")
    script.chmod(0o755)
    monkeypatch.setenv("QUEEN_BROKER", str(script))


def run(queen_url, test):
    async def main():
        async with Client(queen_url) as client, Client(queen_url) as other:
            await asyncio.wait_for(test(client, other), LONG)

    asyncio.run(main())


def start(client, service, payloads, timeout=HOURS, **options):
    calls = [client.request(service, payload, timeout, wait_for_responder=True, **options) for payload in payloads]
    return list(map(asyncio.ensure_future, calls))


async def rejections(client, count):
    """Waits until the broker has rejected `count` of the calls in progress."""
    while sum(call.rejection is not None for call in client._connection().caller.calls) < count:
        await asyncio.sleep(0.01)


async def serve(client):
    """Returns the list of the payloads that the handler has received."""
    received = []
    await client.serve("q", lambda payload: received.append(payload) or payload, concurrency=8)
    return received


async def cancel(tasks):
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def test_rejected_calls_share_a_timer(queen_url):
    async def test(client, other):
        tasks = start(client, "q", range(2000), routing_key="key")
        await rejections(client, 2000 - CAPACITY)
        assert sum(not timer.cancelled() for timer in asyncio.get_running_loop()._scheduled) < 50
        received = await serve(other)
        assert await asyncio.gather(*tasks) == sorted(received) == list(range(2000))
        assert client._connection().caller.waiting_lists is None

    run(queen_url, test)


def test_service_that_others_have_filled_is_probed_despite_other_calls(queen_url):
    async def test(client, other):
        blocking = start(other, "q", range(CAPACITY + 1)) + start(client, "slow", range(CAPACITY))
        await rejections(other, 1)
        tasks = start(client, "q", range(500))
        await rejections(client, 500)
        await serve(other)
        assert await asyncio.gather(*tasks) == list(range(500))
        await cancel(blocking)

    run(queen_url, test)


def test_urgent_call_is_released_first_and_ended_calls_never(queen_url, monkeypatch):
    async def test(client, other):
        tasks = start(client, "q", range(1000)) + start(client, "q", ["urgent"], HOURS / 2)
        cancelled = start(client, "q", ["cancelled"], HOURS / 4)
        await rejections(client, 1002 - CAPACITY)
        await cancel(cancelled)
        with pytest.raises(QueenError) as late:
            await client.request("q", "late", HOURS, wait_for_responder=True, max_wait=0.05)
        assert late.value.code == "service_overloaded"
        sent, send = [], Call.send
        monkeypatch.setattr(Call, "send", lambda call, *rest: sent.append(call.body[2]) or send(call, *rest))
        received = await serve(other)
        await asyncio.gather(*tasks)
        assert sent[:3] == [b'"urgent"', b"%d" % CAPACITY, b"%d" % (CAPACITY + 1)]
        assert len(received) == len(tasks)

    run(queen_url, test)


def test_waiting_calls_and_streams_move_to_the_next_session(queen_url):
    async def stream(client):
        return [part async for part in client.request_stream("q", "part", HOURS, wait_for_responder=True)]

    async def test(client, other):
        sent = start(client, "q", range(CAPACITY))
        parts = asyncio.ensure_future(stream(client))
        waiting = start(client, "q", range(100))
        await rejections(client, 101)
        client._connection().caller.session.abort("a test")
        assert {error.code for error in await asyncio.gather(*sent, return_exceptions=True)} == {"outcome_unknown"}
        await serve(other)
        assert (await asyncio.gather(*waiting), await parts) == (list(range(100)), ["part"])

    run(queen_url, test)


def test_close_fails_waiting_calls(queen_url):
    async def test(client, _other):
        tasks = start(client, "q", range(500))
        await rejections(client, 500 - CAPACITY)
        await client.close()
        assert {error.code for error in await asyncio.gather(*tasks, return_exceptions=True)} == {"closed"}

    run(queen_url, test)


def fake_call():
    return SimpleNamespace(backoffs=1, resubmit=lambda: None)


def released_by_probes(sent, waiting, due_at, probes):
    """Returns how many calls have been released after each probe, if none is rejected again or ends."""

    async def main():
        calls = WaitingList(b"q", Counter({b"q": sent + waiting}))
        for _ in range(waiting):
            calls.add(fake_call(), due_at)
        return [calls.probe() or waiting - len(calls.calls) for _ in range(probes)]

    return asyncio.run(main())


def test_probes_double_the_window_until_it_is_large():
    assert released_by_probes(0, 5000, monotonic() + HOURS, 8) == [64, 128, 256, 512, 1024, 2048, 4096, 4096]


def test_all_due_calls_are_sent_once_the_rejections_stop():
    assert released_by_probes(CAPACITY, 1000, monotonic(), 2) == [64, 1000]


@pytest.mark.parametrize(("due_in_s", "expected"), [(HOURS, [0] * 100 + [2, 4, 6]), (0, [1, 2, 3])])
def test_each_end_releases_two_calls_within_the_window_and_a_due_one_beyond_it(due_in_s, expected):
    async def main():
        started = Counter({b"q": 1200})
        calls = WaitingList(b"q", started)
        for _ in range(1000):
            calls.add(fake_call(), monotonic() + due_in_s)
        released = []
        for _ in expected:
            started[b"q"] -= 1
            calls.on_ended(SimpleNamespace(ticket=0))
            released.append(1000 - len(calls.calls))
        return released

    assert asyncio.run(main()) == expected


@pytest.mark.parametrize("name", ["timers", "probes", "growth", "window", "order", "ending"])
def test_javascript(queen_url, name):
    script = Path(__file__).with_name("waiting_lists.mjs")
    subprocess.run([os.getenv("QUEEN_TEST_NODE", "node"), script, queen_url, name], check=True, timeout=LONG)
