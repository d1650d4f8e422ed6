"""Tests a load balancer configuration of tuning/ against a local cluster.

bash tuning/cluster.sh --proxy nginx -- python3 tests/clients/load_balancer.py
"""

import json
import os
import signal
import socket
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from urllib.parse import quote, urlsplit

from harness import Http, Session, StatusError, wait_until
from harness.frames import CALL, PING, REPLY, Frame

URL = os.environ["QUEEN_URL"]
PORT = urlsplit(URL).port
BROKER_PORTS = [PORT + 1, PORT + 2, PORT + 3]
BROKER_PIDS = [int(pid) for pid in os.environ["QUEEN_CLUSTER_PIDS"].split()]
CLUSTER_DIR = os.environ["QUEEN_CLUSTER_DIR"]
IS_HAPROXY = os.path.exists(f"{CLUSTER_DIR}/haproxy.cfg")
API = "/api/v1/ephemeral"
TIMEOUT_S = 30


def send(path, body=None, port=PORT, **headers):
    return Http(f"http://127.0.0.1:{port}").send("POST" if body else "GET", path, body, headers)


def request(*args, **kwargs):
    with closing(send(*args, **kwargs)) as connection:
        response = connection.getresponse()
        # The Rust request/reply library needs this header.
        assert response.getheader("content-length"), response.getheaders()
        return response.status, response.read().decode()


def push(queue, payload, **headers):
    return request(f"{API}/push", {"queue": queue, "messages": [{"payload": payload}]}, **headers)[0]


def pop(queue):
    status, body = request(f"{API}/pop?queue={queue}&autoAck=true&batch=100")
    assert status == 200, body
    return [message["payload"] for message in json.loads(body)["messages"]]


def metric(name, ports=BROKER_PORTS):
    """Returns each broker's value, summed over the labels."""
    pages = (request("/metrics/prometheus", port=port)[1].splitlines() for port in ports)
    return [sum(float(line.split()[-1]) for line in page if line.startswith(name)) for page in pages]


@contextmanager
def connect(origin=URL):
    with closing(Session(URL)) as session:
        session.upgrade({"Origin": origin, "Connection": "keep-alive, Upgrade"})
        session.execute("connect", version=2)
        yield session


def round_trip(queue, payload):
    """Consecutive connections reach different brokers."""
    with connect() as worker, connect() as caller:
        worker.execute("serve", queue=queue, slots=1)
        caller.send(
            [Frame(CALL, id=1, value=TIMEOUT_S * 1000, name=queue.encode(), payload=json.dumps(payload).encode())]
        )
        [call] = worker.receive(1, CALL)
        worker.send([Frame(REPLY, id=call.id, member=1, payload=call.payload)])
        [reply] = caller.receive(1, REPLY)
        return json.loads(reply.payload)


def all_brokers_serve_one_queue():
    for number in range(30):
        assert push("shared", number) == 201
    assert pop("shared") == list(range(30))
    assert sum(count > 0 for count in metric("queen_ephemeral_forwarded_total")) >= 2


def disconnect_cancels_a_waiting_pop():
    for number in range(10):
        queue = f"abandoned-{number}"
        with closing(send(f"{API}/pop?queue={queue}&autoAck=true&wait=true&timeout=300000")):
            wait_until(lambda: sum(metric("queen_core_parked_long_polls")) == 1)
        wait_until(lambda: sum(metric("queen_core_parked_long_polls")) == 0)
        assert push(queue, number) == 201
        assert pop(queue) == [number]


def sessions_carry_requests_and_replies():
    for number in range(6):
        assert round_trip(f"calls-{number}", number) == number


def idle_session_is_pinged():
    with connect() as session:
        assert session.read_message()[0] == PING


def disconnect_ends_a_subscription():
    with connect() as session:
        session.execute("subscribe", queue="unsubscribed", credit=1)
        wait_until(lambda: sum(metric("queen_session_subscriptions")) == 1)
    wait_until(lambda: sum(metric("queen_session_subscriptions")) == 0)
    assert push("unsubscribed", 1) == 201
    assert pop("unsubscribed") == [1]


def close_during_an_ack_crashes_no_broker():
    """The proxy turns an ordinary close into a reset, which cancels the ack at the queue's owner."""
    queues = [f"acked-{number}" for number in range(30)]
    acks = []
    for queue in queues:
        # An ack for several shards has a deferred reply.
        for partition in "abcdef":
            body = {"queue": queue, "partition": partition, "messages": [{"payload": 1}]}
            assert request(f"{API}/push", body)[0] == 201
        pops = (request(f"{API}/pop?queue={queue}&partition={partition}")[1] for partition in "abcdef")
        acks.append({"queue": queue, "acks": [{"id": json.loads(body)["messages"][0]["id"]} for body in pops]})
        assert push(queue, "kept") == 201

    # A stopped owner reads each request together with its cancellation.
    running = BROKER_PORTS[1:]
    os.kill(BROKER_PIDS[0], signal.SIGSTOP)
    try:
        forwarded = sum(metric("queen_ephemeral_forwarded_total", running))
        connections = [send(f"{API}/ack", ack) for ack in acks * 3]
        wait_until(lambda: sum(metric("queen_ephemeral_forwarded_total", running)) >= forwarded + len(acks))
        for connection in connections:
            connection.close()
        # These round trips give the proxy and the brokers time to pass the disconnects on.
        for port in [PORT, *running] * 5:
            request("/internal/v1/peer", port=port)
    finally:
        os.kill(BROKER_PIDS[0], signal.SIGCONT)

    for queue in queues:
        assert pop(queue) == ["kept"]


def large_messages_pass():
    payload = "x" * (8 << 20)
    assert push("large", payload) == 201
    assert pop("large") == [payload]
    assert round_trip("large-call", payload) == payload


def escaped_names_pass():
    assert push("a/b c", 1) == 201
    assert request(f"{API}/queues/{quote('a/b c', safe='')}/depth")[0] == 200


def only_the_dashboard_origin_is_allowed():
    assert push("browser", 1, Origin=URL) == 201
    assert push("browser", 1, Origin="http://other.example") == 403
    try:
        with connect(origin="http://other.example"):
            raise AssertionError("the session was accepted")
    except StatusError as error:
        assert error.status == 403, error


def peer_route_is_blocked_by_the_proxy():
    status, body = request("/internal/v1/peer")
    assert status == 403 and "<html>" in body, body


def no_spelling_of_the_path_gives_metrics_to_an_untrusted_address():
    for path in "/metrics", "/metrics/prometheus?a", "//metrics", "/%6detrics", "/a/../metrics", f"{URL}/metrics":
        with closing(HTTPConnection("127.0.0.1", PORT, TIMEOUT_S, ("127.0.0.2", 0))) as connection:
            connection.request("GET", path)
            assert connection.getresponse().status in (403, 404), path


def drained_broker_gets_no_requests_and_keeps_its_own():
    """Runs the commands of docs/operations/clustering.md#rolling-deploys."""

    def set_state(state):
        with socket.socket(socket.AF_UNIX) as control:
            control.connect(f"{CLUSTER_DIR}/haproxy.sock")
            control.sendall(f"set server brokers/broker-1 state {state}\n".encode())
            assert control.makefile().read().strip() == ""

    def brokers_in_use():
        members = (json.loads(request("/api/v1/cluster")[1])["members"] for _ in range(12))
        return {int(member["address"].split(":")[1]) for view in members for member in view if member["self"]}

    waiting = [send(f"{API}/pop?queue=drained&group=g{n}&autoAck=true&wait=true&timeout=30000") for n in range(6)]
    wait_until(lambda: sum(metric("queen_core_parked_long_polls")) == len(waiting))
    set_state("drain")
    assert brokers_in_use() == set(BROKER_PORTS[1:])
    assert push("drained", 1) == 201
    assert all(json.load(connection.getresponse())["messages"] for connection in waiting)
    set_state("ready")
    wait_until(lambda: brokers_in_use() == set(BROKER_PORTS))


def service_continues_after_a_kill():
    os.kill(BROKER_PIDS[0], signal.SIGKILL)
    wait_until(lambda: all(push(f"probe-{number}", 1) == 201 for number in range(60)))
    for number in range(30):
        assert push(f"after-{number}", number) == 201
        assert pop(f"after-{number}") == [number]
        assert round_trip(f"call-after-{number}", number) == number


for test in [
    all_brokers_serve_one_queue,
    disconnect_cancels_a_waiting_pop,
    sessions_carry_requests_and_replies,
    idle_session_is_pinged,
    disconnect_ends_a_subscription,
    close_during_an_ack_crashes_no_broker,
    large_messages_pass,
    escaped_names_pass,
    only_the_dashboard_origin_is_allowed,
    peer_route_is_blocked_by_the_proxy,
    no_spelling_of_the_path_gives_metrics_to_an_untrusted_address,
    *([drained_broker_gets_no_requests_and_keeps_its_own] if IS_HAPROXY else []),
    service_continues_after_a_kill,
]:
    test()
    print(f"ok: {test.__name__}", flush=True)
