"""Routing keys and wait limits of calls, and the warning about wildcards."""

import asyncio
import struct
import threading
from collections import Counter

import pytest
from aiohttp import WSMsgType, web
from harness import HOST, reserve_port, wait_until
from queen_rpc._protocol import CALL, FAILURE, HEADER, JSON
from remote import RemoteError
from servers import LONG, Broker

WORKERS = 8
KEYS = [f"conversation-é{n}" for n in range(1000)]


def serve(client, name):
    for label in range(WORKERS):
        client.serve_label(name, label, concurrency=16)


def members(broker, name):
    response = broker.http.request("GET", f"ephemeral/queues/{name}/members")
    return response.json() if response.status == 200 else {"members": [], "waitingCalls": 0}


def workers_of(client, name, keys):
    return [client.request(name, None, routing_key=key, timeout=LONG) for key in keys]


def test_each_key_keeps_its_worker_in_calls_and_streams_and_after_a_reconnect(connect, name):
    with Broker() as broker:
        client = connect(QUEEN_URL=broker.url)
        serve(client, name)
        workers = workers_of(client, name, KEYS)
        shares = Counter(workers)
        assert len(shares) == WORKERS and all(80 <= count <= 180 for count in shares.values()), shares
        assert [client.request_stream(name, None, routing_key=key, max_wait=30)[0] for key in KEYS] == workers
        broker.kill()
        broker.start()
        wait_until(lambda: len(members(broker, name)["members"]) == WORKERS)
        assert workers_of(client, name, KEYS) == workers


def test_nested_call_has_its_own_options_and_inherits_none(client, name):
    serve(client, name)
    client.serve_label(f"{name}-front", None, concurrency=1)

    def nested(service, **options):
        return client.request(f"{name}-front", [service, options], routing_key="outer", timeout=LONG)

    keys = KEYS[:20]
    workers = workers_of(client, name, keys)
    assert [nested(name, routing_key=key) for key in keys] == workers
    assert [nested(name, routing_key=key, timeout=LONG) for key in keys] == workers
    assert len({nested(name) for _ in keys}) > 1
    with pytest.raises(RemoteError, match="^handler_error"):
        nested(f"{name}-unserved", wait_for_responder=True, max_wait=0.05)


def test_wait_limit_gives_priority(client, broker, name):
    options = {"timeout": 10 * LONG, "wait_for_responder": True}
    client.request.begin(name, None, **options)
    wait_until(lambda: members(broker, name)["waitingCalls"] == 1)
    first = client.request.begin(name, [f"{name}-next", options], timeout=5 * LONG, wait_for_responder=True)
    urgent = client.request.begin(name, None, max_wait=LONG, **options)
    wait_until(lambda: members(broker, name)["waitingCalls"] == 3)
    # The handler of `first` takes the only slot for good.
    client.serve_label(name, "served", concurrency=1)
    assert urgent.result(LONG) == "served" and not first.done()


def test_wait_limit_ends_only_a_call_that_has_not_started(client, broker, name):
    client.serve_label(name, "front", concurrency=1)
    nested = [f"{name}-next", {"wait_for_responder": True}]
    running = client.request.begin(name, nested, max_wait=3, timeout=10 * LONG)
    wait_until(lambda: members(broker, nested[0])["waitingCalls"] == 1)
    for method, max_wait in (client.request, 3), (client.request_stream, 0.05):
        with pytest.raises(RemoteError, match="^service_overloaded"):
            method(name, None, max_wait=max_wait, timeout=10 * LONG)
    client.serve_label(nested[0], "next", concurrency=1)
    assert running.result(LONG) == "next"


@pytest.fixture
def moving_broker():
    """Rejects each call with `owner_moved`. Yields its URL, and the wait limit and routing key of each call."""
    calls = []

    async def session(request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            if message.type == WSMsgType.TEXT:
                frames = message.json()
                for frame in frames if isinstance(frames, list) else [frames]:
                    await socket.send_json(
                        [{"op": "result", "id": frame.get("id"), "status": 200, "maxMessageBytes": 9999}]
                    )
            elif message.data[0] == CALL:
                max_wait_ms, length = struct.unpack_from("<IB", message.data, HEADER.size)
                calls.append((max_wait_ms, message.data[HEADER.size + 5 :][:length].decode()))
                code, body = b"owner_moved", b'{"error":"moved"}'
                header = HEADER.pack(
                    FAILURE, JSON, len(code), HEADER.unpack_from(message.data)[3], 0, 503, 0, len(body)
                )
                await socket.send_bytes(header + code + body)
        return socket

    loop = asyncio.new_event_loop()
    runner = web.ServerRunner(loop.run_until_complete(create_server(session)), shutdown_timeout=0.1)
    loop.run_until_complete(runner.setup())
    loop.run_until_complete(web.TCPSite(runner, HOST, 0).start())
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield f"http://{HOST}:{runner.addresses[0][1]}", calls
    asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


async def create_server(handler):
    return web.Server(handler)


@pytest.mark.parametrize("method", ["request", "request_stream"])
def test_retries_keep_the_key_and_count_as_waiting(connect, moving_broker, method):
    url, calls = moving_broker
    request = getattr(connect(QUEEN_URL=url), method)
    request.begin("q", None, routing_key="é", max_wait=5 * LONG, timeout=10 * LONG)
    wait_until(lambda: len(calls) >= 5)
    limits, keys = zip(*calls[:5], strict=True)
    assert set(keys) == {"é"} and 4000 * LONG < limits[-1] < limits[0] <= 5000 * LONG


def test_wait_limit_ends_the_retries(connect, moving_broker):
    client = connect(QUEEN_URL=moving_broker[0])
    # The first attempts may end before there is a session.
    wait_until(lambda: error_of(client.request, "q", None, max_wait=0.2, timeout=10 * LONG) == "service_overloaded")


def error_of(method, *arguments, **options):
    return str(method.begin(*arguments, **options).exception(LONG)).partition(":")[0]


def test_wait_limit_applies_while_no_broker_is_reachable(connect, name):
    with reserve_port() as reservation:
        client = connect(QUEEN_URL=f"http://{HOST}:{reservation.getsockname()[1]}")
        for method in client.request, client.request_stream:
            with pytest.raises(RemoteError, match="^unavailable"):
                method(name, None, max_wait=0.1, timeout=10 * LONG)


def test_invalid_options_are_rejected_before_they_are_sent(client, name):
    client.serve_label(name, "served", concurrency=1)
    for options in [{"routing_key": key} for key in ("", "é" * 128, 7)] + [{"max_wait": n} for n in (0, -1)]:
        for method in client.request, client.request_with_headers, client.request_stream:
            with pytest.raises(RemoteError, match="^invalid:"):
                method(name, None, **options)
    assert client.request(name, None, routing_key="é" * 127 + "x", max_wait=1e12, timeout=LONG) == "served"
    assert client.request(name, None, routing_key=None, max_wait=None, timeout=LONG) == "served"


@pytest.mark.parametrize("topic", ["orders.*", "a:>:b", "*"])
def test_wildcard_causes_one_warning(connect, topic):
    for method, arguments in ("subscribe", []), ("publish", [None]):
        client = connect()
        for name in "a*.b", "a.**", "a->b", topic, topic, "other.>":
            getattr(client, method)(name, *arguments)
        [warning] = client.logs
        assert "no wildcards" in warning and topic in warning
