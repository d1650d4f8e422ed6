"""Queue operations on their session: cancellation, order, changes of session, tokens and proxies."""

import time
from contextlib import closing

import pytest
from harness import token, wait_until
from servers import LONG, Broker, Proxy
from test_ephemeral_workers import depth
from test_faults import fixed_response
from test_operations import SECRET, fails_with
from test_workers import LONG_LEASE, assert_completed

SHORT_TIMEOUT_S = 0.5


@pytest.fixture(scope="module")
def secured():
    with Broker(JWT_ENABLED="on", JWT_SECRET=SECRET) as broker:
        yield broker


def payloads(broker, queue):
    messages = broker.api("GET", f"ephemeral/pop?queue={queue}&batch=100&autoAck=true")["messages"]
    return [message["payload"] for message in messages]


def begin_push(client, proxy, queue, payload):
    """Returns the future of a push that has reached the proxy."""
    count = proxy.count("/push")
    push = client.ephemeral.push.begin(queue, payload, timeout=LONG)
    wait_until(lambda: proxy.count("/push") > count)
    return push


@pytest.mark.parametrize("auto_ack", [False, True])
def test_response_that_crosses_a_timeout_delivers_nothing(client, broker, proxy, name, auto_ack):
    client.ephemeral.configure(name, {"leaseSeconds": LONG_LEASE})
    client.ephemeral.push(name, "crossing")
    proxy.held_response = b"crossing"
    with fails_with("outcome_unknown"):
        client.ephemeral.pop(name, auto_ack=auto_ack, timeout=SHORT_TIMEOUT_S)
    wait_until(lambda: proxy.has_held_response and proxy.cancellations)
    proxy.held_response = b""
    [message] = client.ephemeral.pop(name, wait=LONG)
    assert (message["payload"], message["attempts"]) == ("crossing", 1)


@pytest.mark.parametrize("kind", ["durable", "ephemeral"])
def test_response_that_crosses_the_close_of_a_worker_spends_no_attempt(client, proxy, queue, kind):
    queues, options = (client, {"lease": LONG_LEASE}) if kind == "durable" else (client.ephemeral, {})
    client.ephemeral.configure(queue, {"leaseSeconds": LONG_LEASE})
    queues.work(queue, concurrency=1, **options)
    proxy.held_response = b"crossing"
    queues.push(queue, "crossing")
    wait_until(lambda: proxy.has_held_response)
    client.close_worker()
    proxy.held_response = b""
    queues.work(queue, concurrency=1, **options)
    assert client.expect_job("crossing").attempt == 1


def test_pop_that_is_taken_gets_a_receipt_and_stays_delivered(client, broker, proxy, name):
    client.ephemeral.push(name, 1)
    assert client.ephemeral.pop(name, auto_ack=True)
    assert client.ephemeral.pop(name, auto_ack=True) == []
    assert (len(proxy.receipts), proxy.cancellations) == (1, [])


def test_waiting_pop_delays_no_other_request(client, broker, proxy, name):
    client.ephemeral.configure(name, {})
    pop = client.ephemeral.pop.begin(name, wait=LONG)
    wait_until(lambda: depth(broker, name)["waiting"])
    client.ephemeral.push(name, 1)
    assert pop.result(LONG)[0]["payload"] == 1
    assert proxy.connections == 1


def test_push_whose_session_ends_has_an_unknown_outcome_and_is_not_resent(client, broker, proxy, name):
    proxy.held_response = b'"pushed"'
    push = begin_push(client, proxy, name, 1)
    wait_until(lambda: proxy.has_held_response)
    proxy.disconnect()
    with fails_with("outcome_unknown"):
        push.result(LONG)
    proxy.held_response = b""
    client.ephemeral.push(name, 2, timeout=LONG)
    assert payloads(broker, name) == [1, 2]


def test_push_that_was_never_written_waits_for_a_session(client, broker, proxy, name):
    proxy.blocked = "/session"
    with fails_with("unavailable"):
        client.ephemeral.push(name, 1, timeout=SHORT_TIMEOUT_S)
    handshakes = proxy.count("/session")
    push = client.ephemeral.push.begin(name, 2, timeout=LONG)
    wait_until(lambda: proxy.count("/session") > handshakes)
    proxy.blocked = None
    assert push.result(LONG)["pushed"] == 1
    assert payloads(broker, name) == [2]


def test_push_waits_for_an_earlier_one_in_the_previous_session(connect, broker, proxy, name):
    with closing(Proxy(broker)) as second:
        client = connect(QUEEN_URL=f"{proxy.url},{second.url}")
        proxy.held = "/push"
        first = begin_push(client, proxy, name, 1)
        proxy.send_reconnect()
        # The client has seen `reconnect` once a read takes another session, or is held back like a push.
        wait_until(lambda: client.ephemeral.queues.begin(timeout=SHORT_TIMEOUT_S).exception(LONG) or second.sessions)
        later = client.ephemeral.push.begin(name, 2, timeout=LONG)
        with fails_with("unavailable"):
            client.ephemeral.push(name, "late", timeout=SHORT_TIMEOUT_S)
        proxy.held = None
        assert first.result(LONG)["pushed"] == later.result(LONG)["pushed"] == 1
        assert (payloads(broker, name), second.count("/push")) == ([1, 2], 1)
        wait_until(lambda: not proxy.sessions, "the previous session is closed")


def test_waiting_pop_and_worker_move_to_the_next_session(connect, broker, proxy, name):
    with closing(Proxy(broker)) as second:
        client = connect(QUEEN_URL=f"{proxy.url},{second.url}")
        client.ephemeral.configure(name, {})
        client.ephemeral.work(f"{name}-jobs", concurrency=1)
        pop = client.ephemeral.pop.begin(name, wait=LONG)
        wait_until(lambda: depth(broker, name)["waiting"])
        proxy.send_reconnect()
        wait_until(lambda: second.count(f"/pop.*{name}&") and not proxy.sessions)
        client.ephemeral.push(name, 1)
        client.ephemeral.push(f"{name}-jobs", 2)
        assert (pop.result(LONG)[0]["payload"], client.expect_job(2).attempt, client.logs) == (1, 1, [])


def test_drain_fails_no_push_and_a_waiting_pop_continues(connect, broker, name):
    with Broker() as stopping:
        client = connect(QUEEN_URL=f"{stopping.url},{broker.url}")
        client.ephemeral.configure(name, {})
        pop = client.ephemeral.pop.begin(name, wait=LONG)
        wait_until(lambda: depth(stopping, name)["waiting"])
        stopping.process.terminate()
        push = lambda: client.ephemeral.push(f"{name}-other", 1, timeout=LONG)["pushed"]
        wait_until(lambda: push() and stopping.process.poll() is not None)
        client.ephemeral.push(name, "after", timeout=LONG)
        assert pop.result(LONG)[0]["payload"] == "after"


def test_renewal_keeps_the_session_and_its_waiting_pop(connect, secured, name):
    expires_at = int(time.time()) + 3
    with closing(Proxy(secured)) as proxy:
        client = connect(QUEEN_URL=proxy.url)
        client.set_token(token(SECRET, sub="test", role="read-write", exp=expires_at))
        pop = client.ephemeral.pop.begin(name, wait=LONG)
        wait_until(lambda: proxy.count("/pop") or pop.done())
        client.set_token(token(SECRET, sub="test", role="read-write"))
        was_in_time = time.time() < expires_at - 1
        wait_until(lambda: time.time() > expires_at + 1)
        client.ephemeral.push(name, 1, timeout=LONG)
        if was_in_time:  # On a busy machine, the token can expire first.
            assert (pop.result(LONG)[0]["payload"], proxy.connections) == (1, 1)


def test_request_has_the_rights_of_the_current_token(connect, secured, name):
    client = connect(QUEEN_URL=secured.url, QUEEN_TOKEN=token(SECRET, sub="test", role="read-only"))
    assert client.ephemeral.queues(prefix=name)["queues"] == []
    with fails_with("forbidden"):
        client.ephemeral.push(name, 1)
    client.set_token(token(SECRET, sub="test", role="read-write"))
    assert client.ephemeral.push(name, 1)["pushed"] == 1
    client.set_token("invalid")
    with fails_with("unauthorized"):
        client.ephemeral.push(name, 2)


def test_error_names_websockets_if_a_proxy_lacks_them(connect, proxy, name):
    proxy.strips_upgrade = True
    with fixed_response("403 Forbidden", "text/html", "<p>Denied</p>") as refusing:
        for url in proxy.url, refusing:
            client = connect(QUEEN_URL=url)
            # On a busy machine, the time can end before the first handshake has.
            wait_until(lambda it=client: "WebSockets" in str(it.ephemeral.push.begin(name, 1, timeout=1).exception()))
    assert not proxy.count("/push"), "there is no fallback to HTTP"


def test_large_push_and_calls_have_separate_sessions(client, broker, proxy, name):
    client.serve(name, concurrency=1)
    [calls] = proxy.sessions
    proxy.held = "/push"
    push = begin_push(client, proxy, name, "x" * 500_000)
    assert client.request(name, 1, timeout=LONG) == 1
    assert (len(proxy.sessions), calls.requests) == (2, {})
    proxy.held = None
    assert push.result(LONG)["pushed"] == 1


def test_oversized_push_fails_alone(connect, name):
    with Broker(QUEEN_MAX_BODY_BYTES=100_000) as broker:
        client = connect(QUEEN_URL=broker.url)
        pop = client.ephemeral.pop.begin(name, wait=LONG)
        with fails_with("body_too_large"):
            client.ephemeral.push(name, "x" * 200_000)
        client.ephemeral.push(name, 1)
        assert pop.result(LONG)[0]["payload"] == 1


def test_lease_is_extended_and_lock_renewed_while_other_requests_wait(client, broker, proxy, queue, name):
    broker.push(queue, 1)
    client.work(queue, concurrency=1, lease=3)
    job = client.next_job()
    block = client.hold_lock.begin(name, ttl=3, timeout=LONG)
    client.wait_for_log(f"holding {name}")
    proxy.held = "/push"
    pushes = [client.ephemeral.push.begin(name, number, timeout=LONG) for number in range(300)]
    wait_until(lambda: proxy.count("/push") >= 128)
    extensions, renewals = proxy.count("/extend"), proxy.count("/locks")
    wait_until(lambda: proxy.count("/extend") > extensions and proxy.count("/locks") > renewals)
    proxy.held = None
    assert all(push.result(LONG)["pushed"] == 1 for push in pushes)
    job.finish()
    client.end_block(name, None)
    block.result(LONG)
    assert_completed(broker, queue)
