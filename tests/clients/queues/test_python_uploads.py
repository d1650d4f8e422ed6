"""What is specific to the large requests of the Python library. test_uploads.py has the rest."""

import asyncio
from collections.abc import Callable

import pytest
from harness import wait_until
from queen_rpc import Client, _request
from servers import LONG, Broker, Proxy
from test_session_requests import payloads
from test_uploads import LARGE, SlowLink

Patch = pytest.MonkeyPatch


async def until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(wait_until, condition)


def test_large_push_stops_waiting_for_a_cancelled_one(
    proxy: Proxy, broker: Broker, name: str, monkeypatch: Patch
) -> None:
    link = SlowLink(monkeypatch)

    async def main() -> None:
        async with Client(proxy.url) as client:
            link.held = b"earlier"
            earlier = asyncio.ensure_future(client.ephemeral.push(name, "earlier", timeout=2 * LONG))
            await until(lambda: link.is_holding)
            later = [asyncio.ensure_future(client.ephemeral.push(name, it, timeout=2 * LONG)) for it in (LARGE, 1)]
            await asyncio.ensure_future(client.ephemeral.push(f"{name}-other", LARGE, timeout=LONG))
            assert payloads(broker, name) == []
            earlier.cancel()
            await asyncio.gather(*later)
            link.held = b""
            await asyncio.wait([earlier, *later])

    asyncio.run(main())
    assert payloads(broker, name)[:2] == [LARGE, 1]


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
