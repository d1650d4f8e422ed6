"""The order of the Python library's pushes while the broker rejects some of them."""

import asyncio
from typing import Any

import pytest
from harness.frames import BINARY, JSON, REQUEST, RESPONSE, Frame, decode_frames
from queen_rpc import Client, _push_order, _request
from queen_rpc._exchanges import Exchange
from queen_rpc._protocol import decode
from queen_rpc._request import REQUESTS_MAX
from servers import LONG, Proxy
from session_relay import SessionRelay

ACCEPTED = b'{"pushed":1}'
REJECTED = b'{"error":"slow down","code":"rate_limited"}'


def limit_rate(monkeypatch: pytest.MonkeyPatch, count: int) -> list[int]:
    """Accepts the first `count` pushes of each message. Returns the list of their numbers."""
    stored: list[int] = []
    forward = SessionRelay.on_client_message

    def on_client_message(relay: SessionRelay, opcode: int, body: bytes) -> None:
        if opcode != BINARY:
            return forward(relay, opcode, body)
        pushes = [frame for frame in decode_frames(body) if frame.kind == REQUEST]
        stored.extend(decode(it.payload)["messages"][0]["payload"][0] for it in pushes[:count])
        responses = [Frame(RESPONSE, JSON, it.id, value=201, payload=ACCEPTED) for it in pushes[:count]]
        responses += [Frame(RESPONSE, JSON, it.id, value=429, payload=REJECTED) for it in pushes[count:]]
        relay.send_to_client(BINARY, b"".join(map(Frame.encode, responses)))

    monkeypatch.setattr(SessionRelay, "on_client_message", on_client_message)
    return stored


def test_waiting_push_does_not_overtake_a_rejection_that_has_arrived(
    proxy: Proxy, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = limit_rate(monkeypatch, REQUESTS_MAX - 10)
    numbers = list(range(3 * REQUESTS_MAX))

    async def main() -> None:
        async with Client(proxy.url) as client:
            await asyncio.gather(*[client.ephemeral.push(name, [it], timeout=LONG) for it in numbers])

    asyncio.run(main())
    assert stored == numbers


@pytest.mark.parametrize("padding_bytes", [0, 2000])
def test_pushes_leave_one_message_at_a_time_after_a_rejection(
    proxy: Proxy, name: str, monkeypatch: pytest.MonkeyPatch, padding_bytes: int
) -> None:
    """Further pushes start whenever a rejected one is sent again."""
    monkeypatch.setattr(_push_order, "ROUNDS_DURATION_S", 10 * LONG, raising=False)
    monkeypatch.setattr(_request, "backoff_s", lambda _failures: 0.001)
    stored = limit_rate(monkeypatch, 5)

    async def main() -> None:
        async with Client(proxy.url) as client:
            pushes: list[asyncio.Future[Any]] = []

            def start(count: int) -> None:
                for number in range(len(pushes), min(len(pushes) + count, 100)):
                    payload = [number, "x" * padding_bytes]
                    pushes.append(asyncio.ensure_future(client.ephemeral.push(name, payload, timeout=4 * LONG)))

            send = Exchange.send
            monkeypatch.setattr(Exchange, "send", lambda it, *rest: (send(it, *rest), it.rejection and start(10)))
            start(10)
            for push in pushes:
                await push

    asyncio.run(main())
    assert stored == list(range(100))
