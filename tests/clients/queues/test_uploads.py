"""Large requests on a slow link."""

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
from harness import token, wait_until
from remote import RemoteClient
from servers import LONG, Broker, Proxy
from session_relay import SessionRelay
from test_operations import SECRET, fails_with
from test_session_requests import payloads

Connect = Callable[..., RemoteClient]
LARGE = "x" * 100_000

# Pushes from several threads have no order.
pytestmark = pytest.mark.parametrize("connect", ["asyncio", "javascript"], indirect=True)


class SlowLink:
    """Stops reading a session at a message that contains `held`, as if its upload took that long."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.held, self.is_holding = b"", False
        forward = SessionRelay.on_client_message

        def on_client_message(relay: SessionRelay, opcode: int, body: bytes) -> None:
            if (held := self.held) and held in body:
                self.is_holding = True
                wait_until(lambda: self.held != held, timeout_s=4 * LONG)
            forward(relay, opcode, body)

        monkeypatch.setattr(SessionRelay, "on_client_message", on_client_message)


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowLink]:
    link = SlowLink(monkeypatch)
    yield link
    link.held = b""


def test_large_push_delays_only_later_pushes_to_its_queue(
    client: RemoteClient, proxy: Proxy, broker: Broker, name: str, link: SlowLink
) -> None:
    link.held = LARGE.encode()
    pushes = [client.ephemeral.push.begin(name, it, timeout=2 * LONG) for it in (LARGE, 1)]
    wait_until(lambda: link.is_holding)
    client.kv.put(name, "key", 1, ttl=None, timeout=LONG)
    client.ephemeral.push(f"{name}-other", 2, timeout=LONG)
    assert client.ephemeral.pop(name, timeout=LONG) == []
    assert len(proxy.sessions) == 2 and not any(push.done() for push in pushes)
    client.close.begin()
    link.held = b""
    assert [push.result(LONG)["pushed"] for push in pushes] == [1, 1]
    assert payloads(broker, name) == [LARGE, 1]
    assert client.process.wait(LONG) == 0


def test_large_push_waits_for_earlier_pushes_to_its_queue(
    client: RemoteClient, broker: Broker, name: str, link: SlowLink
) -> None:
    link.held = b"earlier"
    earlier = client.ephemeral.push.begin(name, "earlier", timeout=2 * LONG)
    wait_until(lambda: link.is_holding)
    later = [client.ephemeral.push.begin(name, it, timeout=2 * LONG) for it in (LARGE, 1)]
    client.ephemeral.push(f"{name}-other", LARGE, timeout=LONG)
    assert payloads(broker, name) == []
    link.held = b""
    assert all(push.result(LONG) for push in [earlier, *later])
    assert payloads(broker, name) == ["earlier", LARGE, 1]


def test_large_and_small_pushes_keep_their_order(client: RemoteClient, broker: Broker, name: str) -> None:
    pushes = []
    for number in range(100):
        pushes.append(client.ephemeral.push.begin(name, [number, LARGE if number % 7 == 3 else ""], timeout=LONG))
        if number % 11 == 0:
            pushes[-1].result(LONG)
    assert all(push.result(LONG) for push in pushes)
    assert [number for page in iter(lambda: payloads(broker, name), []) for number, _ in page] == list(range(100))


def test_only_a_large_body_takes_the_further_session(
    client: RemoteClient, proxy: Proxy, name: str, link: SlowLink
) -> None:
    client.ephemeral.push(name, "x" * 60_000, timeout=LONG)
    assert proxy.connections == 1
    client.ephemeral.push(name, "€" * 30_000, timeout=LONG)
    assert proxy.connections == 2
    link.held = LARGE.encode()
    client.ephemeral.push.begin(f"{name}-other", LARGE, timeout=2 * LONG)
    wait_until(lambda: link.is_holding)
    assert client.ephemeral.push(name, 1, timeout=LONG)["pushed"] == 1, "the queue is back on the main session"


def test_close_fails_an_upload_at_its_timeout(client: RemoteClient, name: str, link: SlowLink) -> None:
    link.held = LARGE.encode()
    push = client.ephemeral.push.begin(name, LARGE, timeout=LONG)
    wait_until(lambda: link.is_holding)
    client.close.begin(timeout=0)
    with fails_with("closed"):
        push.result(LONG)


def test_upload_has_the_rights_of_the_current_token(connect: Connect, name: str) -> None:
    with Broker(JWT_ENABLED="on", JWT_SECRET=SECRET) as secured:
        client = connect(QUEEN_URL=secured.url, QUEEN_TOKEN=token(SECRET, sub="test", role="read-only"))
        with fails_with("forbidden"):
            client.ephemeral.push(name, LARGE, timeout=LONG)
        client.set_token(token(SECRET, sub="test", role="read-write"))
        assert client.ephemeral.push(name, LARGE, timeout=LONG)["pushed"] == 1


def test_uploads_move_to_the_next_url(connect: Connect, proxy: Proxy, broker: Broker, name: str) -> None:
    with closing(Proxy(broker)) as second:
        client = connect(QUEEN_URL=f"{proxy.url},{second.url}")
        client.ephemeral.push(name, LARGE, timeout=LONG)
        proxy.send_reconnect()
        wait_until(lambda: not proxy.sessions)
        client.ephemeral.push(name, LARGE, timeout=LONG)
        assert (proxy.count("/push"), second.count("/push")) == (1, 1)
