"""What is specific to the large requests of the Python library. test_uploads.py has the rest."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from harness import wait_until
from queen_rpc import Client, _request
from servers import LONG, Broker, Proxy
from test_session_requests import payloads
from test_uploads import LARGE, SlowLink

Patch = pytest.MonkeyPatch


async def until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(wait_until, condition)


async def abandon(push: "asyncio.Future[Any]", client: Client, how: str) -> None:
    if how == "cancel":
        push.cancel()
    else:
        requests = client._connection().requests
        min([*requests.exchanges, *requests.uploads.exchanges], key=lambda it: it.number).on_deadline()
    await asyncio.gather(push, return_exceptions=True)


@pytest.mark.parametrize("how", ["cancel", "timeout"])
@pytest.mark.parametrize("is_started_first", [False, True])
@pytest.mark.parametrize("pushed", [["earlier", LARGE, 1], [f"earlier{LARGE}", 1, 2]], ids=["small", "large"])
def test_pushes_stay_behind_an_abandoned_one(
    proxy: Proxy, broker: Broker, name: str, monkeypatch: Patch, how: str, is_started_first: bool, pushed: list[object]
) -> None:
    link = SlowLink(monkeypatch)

    async def main() -> None:
        async with Client(proxy.url) as client:

            def push(payload: object) -> "asyncio.Future[Any]":
                return asyncio.ensure_future(client.ephemeral.push(name, payload, timeout=2 * LONG))

            link.held = b"earlier"
            try:
                earlier = push(pushed[0])
                await until(lambda: link.is_holding)
                later = [push(it) for it in pushed[1:] if is_started_first]
                await asyncio.sleep(0)
                await abandon(earlier, client, how)
                later = later or [push(it) for it in pushed[1:]]
                # This takes the session that is not held, after any push that has overtaken.
                other = LARGE if pushed[0] == "earlier" else 1
                await asyncio.ensure_future(client.ephemeral.push(f"{name}-other", other, timeout=LONG))
                assert payloads(broker, name) == []
            finally:
                link.held = b""
            await asyncio.gather(*later)
            requests = client._connection().requests
            await until(lambda: not (requests.abandoned or requests.uploads.abandoned))

    asyncio.run(main())
    assert payloads(broker, name) == pushed


def test_abandoned_pushes_leave_one_record_until_their_session_ends(proxy: Proxy, broker: Broker, name: str) -> None:
    async def main() -> None:
        async with Client(proxy.url) as client:
            proxy.held_response = b'"pushed"'
            pushes = [asyncio.ensure_future(client.ephemeral.push(name, it, timeout=LONG)) for it in range(10)]
            await until(lambda: proxy.count("/push") == 10 and proxy.has_held_response)
            for push in pushes:
                await abandon(push, client, "cancel")
            assert len(client._connection().requests.session.calls) == 1
            large = asyncio.ensure_future(client.ephemeral.push(name, LARGE, timeout=LONG))
            await asyncio.sleep(0)
            [main_session] = proxy.sessions
            main_session.disconnect()
            await until(lambda: main_session not in proxy.sessions)
            proxy.held_response = b""
            await large

    asyncio.run(main())
    assert payloads(broker, name) == [*range(10), LARGE]


def test_large_durable_push_is_not_repeated_during_its_upload(proxy: Proxy, queue: str, monkeypatch: Patch) -> None:
    monkeypatch.setattr(_request, "ATTEMPT_TIMEOUT_MIN_S", 0.05)

    async def main() -> None:
        async with Client(proxy.url) as client:
            proxy.held = "/push|/depth"
            push = asyncio.ensure_future(client.push(queue, "x" * 8_000_000, timeout=4 * LONG))
            await until(lambda: proxy.count("/push"))
            # The attempts of a request without a body show that the usual limit has passed several times.
            read = asyncio.ensure_future(client.ephemeral.depth(queue, timeout=4 * LONG))
            await until(lambda: proxy.count("/depth") > 3)
            read.cancel()
            attempts, proxy.held = proxy.count("/push"), None
            assert (attempts, (await push)["status"]) == (1, "queued")

    asyncio.run(main())
