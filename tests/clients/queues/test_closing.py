"""Subscriptions and watches stay open until a closing client has no handler left that is not cancelled.

`start_relays` starts two services and two workers. The payload of each handler is a list of steps.
The steps "subscribe" and "watch" log "reading NAME", wait for one message or change, and leave the
subscription or watch open. The step "close" closes the client. The services reply with what they have read.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import wait_until
from queen_rpc import QueenError, SyncClient
from servers import LONG

KINDS = ["stream", "reply", "jobs", "ephemeral"]


@pytest.fixture
def peer(broker):
    with SyncClient(broker.url) as peer:
        yield peer


@pytest.fixture
def start_handler(client, peer, name, queue):
    """Returns a function that gives the steps to one handler. For a service, that returns a future of the reply."""

    def start(kind, steps):
        target = f"{name}-{kind}"
        match kind:
            case "stream":
                return threads.submit(list, peer.request_stream(target, steps, 2 * LONG))
            case "reply":
                return threads.submit(peer.request, target, steps, 2 * LONG)
            case "jobs":
                peer.push(target, steps, timeout=LONG)
            case "ephemeral":
                peer.ephemeral.push(target, steps, timeout=LONG)

    peer.ephemeral.configure(f"{name}-ephemeral", {"leaseSeconds": 3600}, timeout=LONG)
    client.start_relays(name)
    with ThreadPoolExecutor() as threads:
        yield start
        peer.close()  # Ends the calls of a test that has failed.


def wait_until_closing(peer, name):
    wait_until(lambda: not peer.members(f"{name}-reply", LONG))


@pytest.mark.parametrize("last", ["stream", "jobs"])
def test_handlers_read_and_subscribe_after_sigterm(client, broker, peer, name, queue, start_handler, last):
    kinds = sorted(KINDS, key=lambda kind: kind == last)
    replies = {}
    for kind in kinds:
        steps = [["subscribe", "before"], ["watch", "room"], ["subscribe", "during"]]
        replies[kind] = start_handler(kind, [[step, f"{name}-{kind}-{topic}"] for step, topic in steps])
        client.wait_for_log(f"reading {name}-{kind}-before")
    client.process.terminate()
    wait_until_closing(peer, name)
    for kind in kinds:
        prefix = f"{name}-{kind}"
        if kind == last and not replies[kind]:  # Only a job outlasts its client's session.
            [connection] = broker.api("GET", f"activity/connections?search={prefix}-before")["connections"]
            broker.api("DELETE", f"activity/connections/{connection['id']}")
            client.wait_for_log(f"gap in {prefix}-before")
        peer.publish(f"{prefix}-before", 1, timeout=LONG)
        client.wait_for_log(f"reading {prefix}-room")
        peer.subscribe(f"{prefix}-room")
        client.wait_for_log(f"reading {prefix}-during")
        peer.publish(f"{prefix}-during", 2, timeout=LONG)
        if replies[kind]:
            assert replies[kind].result(LONG) == [1, "joined", 2]
    assert client.process.wait(LONG) == 0
    assert (broker.depth(queue)["pending"], broker.dead_letters(queue)) == (0, [])
    assert peer.ephemeral.pop(f"{name}-ephemeral", timeout=LONG) == []


def test_time_limit_fails_handlers_that_wait_for_a_message(client, broker, peer, name, queue, start_handler):
    replies = {}
    for kind in ["stream", "jobs", "ephemeral"]:
        replies[kind] = start_handler(kind, [["subscribe", f"{name}-{kind}-topic"]])
        client.wait_for_log(f"reading {name}-{kind}-topic")
    replies["reply"] = start_handler("reply", [["close", None], ["watch", f"{name}-room"]])
    client.wait_for_log(f"reading {name}-room")
    # The limit of the handler's own `close` is longer than LONG.
    client.close.begin(timeout=0)
    for kind in ["stream", "reply"]:
        with pytest.raises(QueenError) as raised:
            replies[kind].result(LONG)
        assert raised.value.code == "worker_lost"
    assert client.process.wait(LONG) == 0
    assert (broker.depth(queue)["pending"], broker.dead_letters(queue)) == (1, [])
    assert wait_until(lambda: peer.ephemeral.pop(f"{name}-ephemeral", timeout=LONG))


def test_cancelled_handlers_that_wait_for_a_message_do_not_delay_sigterm(client, broker, peer, name, queue):
    client.start_relays(name, timeout=0.05)
    peer.push(queue, [["subscribe", f"{name}-job"]], timeout=LONG)
    with ThreadPoolExecutor() as threads, peer:  # Closing the caller cancels the handler of its stream.
        threads.submit(list, peer.request_stream(f"{name}-stream", [["subscribe", f"{name}-topic"]], 2 * LONG))
        client.wait_for_log(f"reading {name}-topic")
    client.wait_for_log("timed out")
    client.process.terminate()
    assert client.process.wait(LONG) == 0
    [letter] = broker.dead_letters(queue)
    assert "timed out" in letter["errorMessage"]


def test_program_with_only_subscriptions_stops_without_waiting_for_the_time_limit(client, name):
    client.subscribe(name)
    client.process.terminate()
    assert client.process.wait(LONG) == 0
