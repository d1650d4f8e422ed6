"""The Python library's requests when a broker rejects them, pauses, closes their session or stops."""

import asyncio
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from harness import token, wait_until
from harness.frames import CLOSE, REQUEST, TEXT, Frame
from queen_rpc import Client, QueenError, SyncClient, _session, _timers
from queen_rpc._exchanges import Exchange
from servers import LONG, Broker, Proxy
from session_relay import SessionRelay
from test_ephemeral_workers import depth
from test_operations import SECRET
from test_session_requests import payloads

Patch = pytest.MonkeyPatch


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as executor:
        yield executor


def is_retired(session: _session.Session) -> Callable[[], bool]:
    return lambda: session.is_retired


@pytest.fixture
def sessions(monkeypatch: Patch) -> list[_session.Session]:
    """The sessions that have connected."""
    sessions, on_connected = [], _session.Session.on_ws_connected
    monkeypatch.setattr(_session.Session, "on_ws_connected", lambda *it: (sessions.append(it[0]), on_connected(*it)))
    return sessions


@pytest.mark.parametrize(("status", "code"), [(429, "queue_full"), (429, "rate_limited")])
def test_rejections_do_not_revisit_the_backlog(
    proxy: Proxy, broker: Broker, name: str, monkeypatch: Patch, status: int, code: str
) -> None:
    count, visits, send = 2000, [], Exchange.send
    monkeypatch.setattr(Exchange, "send", lambda *it: (visits.append(1), send(*it)))
    monkeypatch.setattr(_timers.random, "uniform", lambda *_: 0.01)
    rejected = 8 * 128  # Whole batches, so that no push overtakes a rejected one at the proxy.
    proxy.reject("/push", status, {"code": code, "error": "rejected"}, rejected)

    async def push_all() -> None:
        async with Client(proxy.url) as client:
            pushes = [client.ephemeral.push(name, number, timeout=LONG) for number in range(count)]
            await asyncio.gather(*pushes, return_exceptions=True)

    asyncio.run(push_all())
    stored = [payload for page in iter(lambda: payloads(broker, name), []) for payload in page]
    assert stored == list(range(rejected if code == "queue_full" else 0, count))
    assert len(visits) < 3 * count


def test_paused_broker_loses_no_request(
    name: str, threads: ThreadPoolExecutor, sessions: list[_session.Session], monkeypatch: Patch
) -> None:
    monkeypatch.setattr(_session, "PING_INTERVAL_S", 0.2)
    with Broker() as broker, SyncClient(broker.url) as client:
        client.ephemeral.configure(name, {})
        pop = threads.submit(client.ephemeral.pop, name, wait=LONG, auto_ack=True)
        wait_until(lambda: depth(broker, name)["waiting"])
        with broker.frozen():
            push = threads.submit(client.ephemeral.push, name, 1, timeout=LONG)
            wait_until(is_retired(sessions[-1]))
        assert (push.result()["pushed"], pop.result()[0]["payload"]) == (1, 1)


def test_push_to_a_paused_broker_does_not_delay_the_next_broker(broker: Broker, name: str, monkeypatch: Patch) -> None:
    monkeypatch.setattr(_session, "PING_INTERVAL_S", 0.2)

    async def push_twice(paused: Broker) -> None:
        async with Client([paused.url, broker.url], shuffle_urls=False) as client:
            await client.ephemeral.configure(name, {})
            session = client._connection().requests.session
            with paused.frozen():
                first = asyncio.ensure_future(client.ephemeral.push(name, 1, timeout=2 * LONG))
                await asyncio.to_thread(wait_until, is_retired(session))
                await client.ephemeral.push(name, 2, timeout=LONG)
                with pytest.raises(QueenError, match="does not answer pings"):
                    await first

    with Broker() as paused:
        asyncio.run(push_twice(paused))
    assert payloads(broker, name) == [2]


@pytest.mark.parametrize("close_code", [1008, 1013])
def test_pushes_of_a_drained_session_are_resent_in_order(
    proxy: Proxy, broker: Broker, name: str, threads: ThreadPoolExecutor, close_code: int
) -> None:
    with SyncClient(proxy.url) as client:
        client.ephemeral.configure(name, {})
        [session] = proxy.sessions
        session.forward_requests = lambda _frames: None
        pushes = []
        for number in range(5):
            pushes.append(threads.submit(client.ephemeral.push, name, number, timeout=LONG))
            wait_until(lambda: proxy.count("/push") == len(pushes))
        session.send_to_client(TEXT, b'[{"op":"drained"}]')
        session.send_to_client(CLOSE, close_code.to_bytes(2, "big"))
        assert [push.result()["pushed"] for push in pushes] == [1] * 5
    assert payloads(broker, name) == list(range(5))


@pytest.mark.parametrize("has_acked", [False, True])
def test_ack_with_a_pop_may_have_run_in_a_drained_session(
    proxy: Proxy, broker: Broker, name: str, caplog: pytest.LogCaptureFixture, has_acked: bool
) -> None:
    """Its repeat then finds no lease, which is no sign of a lost one."""
    jobs = []
    with SyncClient(proxy.url) as client:
        client.ephemeral.configure(name, {"leaseSeconds": 3600})
        [session] = proxy.sessions
        if has_acked:
            proxy.held_response = b'"results"'
        else:
            proxy.held = "/ack/next"
        client.ephemeral.work(name, lambda job: jobs.append(job.payload), concurrency=1)
        client.ephemeral.push(name, 1, timeout=LONG)
        wait_until(lambda: session.held_responses if has_acked else session.held_requests)
        session.forward_requests = lambda _frames: session.held_requests.clear()
        session.forward_responses = lambda _frames: None
        proxy.held, proxy.held_response = None, b""
        session.send_to_client(TEXT, b'[{"op":"drained"}]')
        session.send_to_client(CLOSE, (1008).to_bytes(2, "big"))
        client.ephemeral.configure(f"{name}-other", {}, timeout=LONG)
        client.ephemeral.push(name, 2, timeout=LONG)
        wait_until(lambda: len(jobs) == 2)
    assert (jobs, payloads(broker, name)) == ([1, 2], [])
    assert "lost the lease" not in caplog.text


@pytest.fixture
def old_broker(proxy: Proxy, monkeypatch: Patch) -> str:
    """The URL of a broker whose sessions are like those of 0.8.0."""
    send, forward = SessionRelay.send_to_client, SessionRelay.forward_requests

    def forward_requests(relay: SessionRelay, frames: list[Frame]) -> None:
        forward(relay, [it._replace(kind=255) if it.kind == REQUEST else it for it in frames])

    def send_to_client(relay: SessionRelay, opcode: int, body: bytes) -> None:
        send(relay, opcode, re.sub(rb',"clockMs":\d+', b"", body))

    monkeypatch.setattr(SessionRelay, "forward_requests", forward_requests)
    monkeypatch.setattr(SessionRelay, "send_to_client", send_to_client)
    return proxy.url


def test_error_asks_for_the_upgrade_of_an_old_broker(old_broker: str, name: str) -> None:
    with SyncClient(old_broker) as client:
        for operation in (
            lambda: client.ephemeral.push(name, 1, timeout=LONG),
            lambda: client.push(name, "x" * 100_000, timeout=LONG),
            lambda: client.kv.get(name, "key", timeout=LONG),
            lambda: client.kv.lock(name, timeout=LONG).__enter__(),
            lambda: client.work(name, print, concurrency=1),
        ):
            with pytest.raises(QueenError, match="^unsupported_version: .*; upgrade the broker$"):
                operation()
        client.publish(name, 1, timeout=LONG)


def test_requests_skip_an_old_broker(old_broker: str, broker: Broker, name: str) -> None:
    with SyncClient([old_broker, broker.url], shuffle_urls=False) as client:
        assert client.ephemeral.push(name, 1, timeout=LONG)["pushed"] == 1


def test_pop_is_empty_if_the_only_broker_stops(name: str, threads: ThreadPoolExecutor) -> None:
    with Broker() as broker, SyncClient(broker.url) as client:
        client.ephemeral.configure(name, {})
        pop = threads.submit(client.ephemeral.pop, name, wait=1.5, timeout=LONG)
        wait_until(lambda: depth(broker, name)["waiting"] or pop.done())
        broker.process.terminate()
        assert pop.result(LONG / 2) == []


def test_rejected_token_leaves_a_waiting_pop_in_place(name: str, threads: ThreadPoolExecutor) -> None:
    with Broker(JWT_ENABLED="on", JWT_SECRET=SECRET) as broker, closing(Proxy(broker)) as proxy:
        with SyncClient(proxy.url, token=token(SECRET, sub="test", role="read-write")) as client:
            pop = threads.submit(client.ephemeral.pop, name, wait=1)
            wait_until(lambda: proxy.count("/pop"))
            client.set_token("invalid")
            assert (pop.result(), proxy.cancellations) == ([], [])


def test_new_push_does_not_wait_for_the_backoff(
    proxy: Proxy, name: str, threads: ThreadPoolExecutor, monkeypatch: Patch
) -> None:
    delays = []

    def long_backoff_s(failures: int) -> float:
        delays.append(failures and 10 * LONG)
        return delays[-1]

    monkeypatch.setattr(_timers, "backoff_s", long_backoff_s)
    monkeypatch.setattr(_timers, "BACKOFF_MAX_S", 10 * LONG)
    proxy.blocked = "/session"
    with SyncClient(proxy.url) as client:
        first = threads.submit(client.ephemeral.push, name, 1, timeout=LONG)
        wait_until(lambda: any(delays))
        proxy.blocked = None
        assert client.ephemeral.push(name, 2, timeout=LONG)["pushed"] == first.result()["pushed"] == 1
