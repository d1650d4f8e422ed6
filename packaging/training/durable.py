"""Workloads for durable queues and state."""

import base64
import json
from typing import Any

from harness import TIMEOUT_S, wait_until
from run import Run, expect

from clients import Http, Requests, exchange

API = "/api/v1"
GROUP = "workers"


def wait_for_database(run: Run) -> None:
    [client] = run.clients(1)

    def is_connected() -> bool:
        return b'"database":"connected"' in client.call(client.get("/health"))

    wait_until(is_connected, "PostgreSQL is connected", timeout_s=2 * TIMEOUT_S)


def items(run: Run, queue: str, count: int) -> bytes:
    """The items of a push to one partition. SDKs choose the transaction ids, and other clients may leave them out."""
    fields = b'"queue":"%s"' % queue.encode()
    if run.random.random() < 0.7:
        fields += b',"partition":"customer-%d"' % run.random.randrange(20)
    has_ids = run.random.random() < 0.7

    def item(payload: bytes) -> bytes:
        transaction = b',"transactionId":"%032x"' % run.random.getrandbits(128) if has_ids else b""
        return b'{%s,"payload":%s%s}' % (fields, payload, transaction)

    return b"[%s]" % b",".join(map(item, run.payloads.choose(count)))


def push(run: Run, clients: list[Http], queues: list[str], batch: int) -> None:
    bodies = [b'{"items":%s}' % items(run, queue, batch) for queue in queues]
    for body in exchange(clients, [client.post(f"{API}/push", body) for client, body in zip(clients, bodies)]):
        expect(body.count(b'"queued"') == batch, body)


def pop(clients: list[Http], queues: list[str], batch: int, options: str = "") -> list[list[dict[str, Any]]]:
    query = f"consumerGroup={GROUP}&subscriptionMode=all&batch={batch}&wait=true&timeout=60000{options}"
    bodies = exchange(
        clients, [client.get(f"{API}/pop/queue/{queue}?{query}") for client, queue in zip(clients, queues)]
    )
    popped = [json.loads(body or "{}").get("messages", []) for body in bodies]
    expect(all(len(messages) == batch for messages in popped), bodies)
    return popped


def receipt(message: dict[str, Any]) -> dict[str, object]:
    return {name: message[name] for name in ("transactionId", "partitionId", "leaseId")} | {"status": "completed"}


def ack(client: Http, messages: list[dict[str, Any]]) -> Requests:
    if len(messages) == 1:
        return client.post(f"{API}/ack", receipt(messages[0]) | {"consumerGroup": GROUP})
    return client.post(f"{API}/ack/batch", {"consumerGroup": GROUP, "acknowledgments": list(map(receipt, messages))})


def durable_pushes(run: Run) -> None:
    clients, queue = run.clients(48), run.name()
    for _ in run.times(300):
        push(run, clients, [queue] * len(clients), 1)
    for _ in run.times(300):
        push(run, clients[:1], [queue], 1)
    for _ in run.times(50):
        push(run, clients[:8], [queue] * 8, run.random.randrange(2, 200))


def durable_cycles(run: Run) -> None:
    clients = run.clients(16)
    queues = [run.name() for _ in clients]
    for index in run.times(200):
        batch = run.random.choice([1, 1, 1, 8, 70])
        push(run, clients, queues, batch)
        if index % 4 == 3:
            pop(clients, queues, batch, "&autoAck=true")
            continue
        for body in exchange(clients, list(map(ack, clients, pop(clients, queues, batch)))):
            expect(body.count(b'"success":true') == batch, body)


def jobs(run: Run) -> None:
    """A worker acks its jobs and takes the next ones in one request."""
    [client], queue = run.clients(1), run.name()
    path = f"{API}/ack/next/{queue}?consumerGroup={GROUP}&batch=8"
    for _ in run.times(40):
        push(run, [client], [queue], 200)
        [messages] = pop([client], [queue], 8)
        while messages:
            [body] = exchange([client], [client.post(path, {"acknowledgments": list(map(receipt, messages))})])
            expect(body.count(b'"success":true') == len(messages), body)
            messages = json.loads(body)["messages"]


def timer(run: Run, queue: str, delay_ms: int) -> dict[str, object]:
    payload = base64.b64encode(run.payloads.choose(1, large_share=0)[0]).decode()
    names = {"queue": queue, "timerKey": run.name(), "txn": run.name()}
    return {"op": "schedule", "delayMs": delay_ms, "payload": payload, **names}


def transactions(run: Run) -> None:
    """Each job commits its ack with a push and a write, and some with a timer."""
    clients, results = run.clients(16), run.name()
    queues = [run.name() for _ in clients]

    def commit(client: Http, message: dict[str, Any]) -> Requests:
        acked = receipt(message) | {"type": "ack", "consumerGroup": GROUP}
        pushed = {"type": "push", "items": json.loads(items(run, results, 1))}
        put = {"op": "put", "ns": "jobs", "key": run.name(), "value": message["data"], "ttlSeconds": 600}
        timers = {"timers": [timer(run, results, 600_000)]} if run.random.random() < 0.2 else {}
        body = {"operations": [acked, pushed], "requiredLeases": [message["leaseId"]], "kv": [put], **timers}
        return client.post(f"{API}/transaction", body)

    for _ in run.times(80):
        push(run, clients, queues, 1)
        commits = [commit(client, message) for client, [message] in zip(clients, pop(clients, queues, 1))]
        for body in exchange(clients, commits):
            expect(json.loads(body)["success"], body)


def key_values(run: Run) -> None:
    clients = run.clients(16)
    for _ in run.times(60):
        keys = [run.name() for _ in clients]
        values = [b'{"value":%s,"ttlSeconds":600}' % payload for payload in run.payloads.choose(len(keys), 0)]
        paths = [f"{API}/kv/carts/{key}" for key in keys]
        exchange(clients, [client.post(path, value, "PUT") for client, path, value in zip(clients, paths, values)])
        exchange(clients, [client.get(path) for client, path in zip(clients, paths)])
        operations = [
            {"op": "incr", "ns": "counts", "key": f"day-{run.random.randrange(9)}", "delta": 1, "ttlSeconds": 600},
            {"op": "getMany", "ns": "carts", "keys": keys[:4]},
        ]
        exchange(clients, [client.post(f"{API}/kv", {"operations": operations}) for client in clients])


def timers(run: Run) -> None:
    [client], queue = run.clients(1), run.name()
    for _ in run.times(100):
        client.call(client.post(f"{API}/timers", [timer(run, queue, 1) for _ in range(10)]))
    for _ in run.times(100):
        pop([client], [queue], 1, "&autoAck=true")
