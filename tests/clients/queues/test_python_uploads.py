"""The Python library's large requests on a slow link."""

import asyncio
from collections.abc import Callable, Iterator

import pytest
from harness import wait_until
from queen_rpc import Client, QueenError, _request
from servers import LONG, Broker, Proxy
from session_relay import SessionRelay
from test_session_requests import payloads

Patch = pytest.MonkeyPatch
LARGE = "x" * 100_000


async def until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(wait_until, condition)


class SlowLink:
    """Stops reading a session at a message that contains `held`, as if its upload took that long."""

    def __init__(self, monkeypatch: Patch) -> None:
        self.held, self.is_holding = b"", False
        forward = SessionRelay.on_client_message

        def on_client_message(relay: SessionRelay, opcode: int, body: bytes) -> None:
            if (held := self.held) and held in body:
                self.is_holding = True
                wait_until(lambda: self.held != held, timeout_s=4 * LONG)
            forward(relay, opcode, body)

        monkeypatch.setattr(SessionRelay, "on_client_message", on_client_message)


@pytest.fixture
def link(monkeypatch: Patch) -> Iterator[SlowLink]:
    link = SlowLink(monkeypatch)
    yield link
    link.held = b""


def test_large_push_delays_only_later_pushes_to_its_queue(
    proxy: Proxy, broker: Broker, name: str, link: SlowLink
) -> None:
    async def main() -> None:
        async with Client(proxy.url) as client:
            link.held = LARGE.encode()
            pushes = asyncio.gather(*(client.ephemeral.push(name, it, timeout=2 * LONG) for it in (LARGE, 1)))
            await until(lambda: link.is_holding)
            await client.kv.put(name, "key", 1, ttl=None, timeout=LONG)
            await client.ephemeral.push(f"{name}-other", 2, timeout=LONG)
            assert await client.ephemeral.pop(name, timeout=LONG) == []
            assert len(proxy.sessions) == 2 and not pushes.done()
            link.held = b""
            closing = asyncio.ensure_future(client.close())
            await asyncio.gather(pushes, closing)

    asyncio.run(main())
    assert payloads(broker, name) == [LARGE, 1]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_large_push_waits_for_earlier_pushes_to_its_queue(
    proxy: Proxy, broker: Broker, name: str, link: SlowLink, is_cancelled: bool
) -> None:
    async def main() -> None:
        async with Client(proxy.url) as client:
            link.held = b"earlier"
            earlier = asyncio.ensure_future(client.ephemeral.push(name, "earlier", timeout=2 * LONG))
            await until(lambda: link.is_holding)
            later = [asyncio.ensure_future(client.ephemeral.push(name, it, timeout=2 * LONG)) for it in (LARGE, 1)]
            await asyncio.ensure_future(client.ephemeral.push(f"{name}-other", LARGE, timeout=LONG))
            assert payloads(broker, name) == []
            if is_cancelled:
                earlier.cancel()
                await asyncio.gather(*later)
            link.held = b""
            await asyncio.wait([earlier, *later])

    asyncio.run(main())
    stored = payloads(broker, name)
    assert (stored[:2] == [LARGE, 1]) if is_cancelled else (stored == ["earlier", LARGE, 1])


def test_large_and_small_pushes_keep_their_order(proxy: Proxy, broker: Broker, name: str) -> None:
    sent = [[number, LARGE if number % 7 == 3 else ""] for number in range(100)]

    async def main() -> None:
        async with Client(proxy.url) as client:
            pushes = []
            for payload in sent:
                pushes.append(asyncio.ensure_future(client.ephemeral.push(name, payload, timeout=LONG)))
                await asyncio.sleep(0.001 * (payload[0] % 5))
            await asyncio.gather(*pushes)

    asyncio.run(main())
    assert [number for page in iter(lambda: payloads(broker, name), []) for number, _ in page] == list(range(100))


def test_close_fails_an_upload_at_its_timeout(proxy: Proxy, name: str, link: SlowLink) -> None:
    async def main() -> None:
        client = Client(proxy.url)
        link.held = LARGE.encode()
        push = asyncio.ensure_future(client.ephemeral.push(name, LARGE, timeout=LONG))
        await until(lambda: link.is_holding)
        await client.close(timeout=0)
        with pytest.raises(QueenError, match="^closed"):
            await push

    asyncio.run(main())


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
