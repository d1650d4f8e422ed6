"""Workloads for ephemeral queues over HTTP."""

import json
import re
from collections.abc import Sequence

from run import Run, expect

from clients import Http, Requests, exchange, pipeline

API = "/api/v1/ephemeral"
MESSAGE_ID = re.compile(rb'\{"id":"(e:[^"]+)"')


def push(run: Run, client: Http, target: dict[str, object], payloads: Sequence[bytes], suffix: str = "") -> Requests:
    """`target` has the fields beside `messages`, and `suffix` follows the route."""
    ttl = b',"ttlMs":90000' if run.random.random() < 0.03 else b""
    fields = run.payloads.encode(target)[1:-1]
    space = b" " if b": " in fields else b""
    messages = (b"," + space).join(b'{"payload":%s%s%s}' % (space, payload, ttl) for payload in payloads)
    if run.random.random() < 0.1:
        return client.post(f"{API}/push{suffix}", b'{"messages":%s[%s],%s%s}' % (space, messages, space, fields))
    return client.post(f"{API}/push{suffix}", b'{%s,%s"messages":%s[%s]}' % (fields, space, space, messages))


def bounded_targets(run: Run, client: Http, queues: int) -> list[dict[str, object]]:
    """Declares queues that drop their oldest messages, and returns a target for each of their partitions."""
    targets: list[dict[str, object]] = []
    for index in range(queues):
        queue = run.name()
        options = {"maxLength": run.random.choice([150, 400, 1500]), "policy": "dropOldest"}
        ttl = {"ttlMs": run.random.choice([50, 60_000])} if index % 4 == 1 else {}
        client.call(client.post(f"{API}/configure", {"queue": queue, "options": options | ttl}))
        if index % 8 == 2:
            targets += [{"queue": queue, "partition": run.name()} for _ in range(8)]
        else:
            targets.append({"queue": queue})
    return targets


def repeat(run: Run, clients: list[Http], variants: list[list[Requests]], repeats: int) -> None:
    """Each client sends one of its own variants at a time."""
    for _ in run.times(repeats):
        exchange(clients, [run.random.choice(own) for own in variants])


def single_pushes(run: Run) -> None:
    clients = run.clients(16)
    targets = bounded_targets(run, clients[0], 24)
    variants = [
        [push(run, client, run.random.choice(targets), run.payloads.choose(1)) for _ in run.times(200)]
        for client in clients
    ]
    repeat(run, clients, variants, 2000)


def pipelined_pushes(run: Run) -> None:
    clients = run.clients(8)
    targets = bounded_targets(run, clients[0], 24)

    def pushes(client: Http) -> Requests:
        """Two of three pipelines go to one partition."""
        own = run.random.sample(targets, run.random.choice([1, 1, 12]))
        payloads = run.payloads.choose(run.random.randrange(2, 48))
        return pipeline([push(run, client, run.random.choice(own), [payload]) for payload in payloads])

    repeat(run, clients, [[pushes(client) for _ in run.times(40)] for client in clients], 1000)


def batched_pushes(run: Run) -> None:
    clients = run.clients(8)
    targets = bounded_targets(run, clients[0], 8)

    def batch(client: Http) -> Requests:
        return push(run, client, run.random.choice(targets), run.payloads.choose(run.random.randrange(2, 150)))

    repeat(run, clients, [[batch(client) for _ in run.times(20)] for client in clients], 100)


def ack(run: Run, client: Http, fields: dict[str, object], popped: bytes, suffix: str = "") -> Requests:
    status = b',"status":"completed"' if run.random.random() < 0.5 else b""
    acks = b",".join(b'{"id":"%s"%s}' % (each, status) for each in MESSAGE_ID.findall(popped))
    return client.post(f"{API}/ack{suffix}", b'%s,"acks":[%s]}' % (run.payloads.encode(fields)[:-1], acks))


class Consumer:
    """Pushes to a queue of its own, and pops each batch."""

    def __init__(self, run: Run, client: Http, has_acks: bool, batch_max: int, large_share: float) -> None:
        self.fields: dict[str, object] = {"queue": run.name()}
        if run.random.random() < 0.5:
            self.fields["group"] = run.name()
        query = "&".join(f"{name}={value}" for name, value in self.fields.items())
        query += run.random.choice(["", "&wait=false", "&wait=true&timeout=30000"])
        query += "" if has_acks else "&autoAck=true"
        partitions = [{"partition": run.name()} for _ in range(5)] if run.random.random() < 0.3 else [{}]
        # The push, the pop, and the number of messages.
        self.cycles: list[tuple[Requests, Requests, int]] = []
        for _ in run.times(100 if batch_max == 1 else 15):
            length = run.random.randint(1, batch_max)
            target = {"queue": self.fields["queue"], **run.random.choice(partitions)}
            pushed = push(run, client, target, run.payloads.choose(length, large_share))
            self.cycles.append((pushed, client.get(f"{API}/pop?{query}&batch={length}"), length))


def cycles(run: Run, repeats: int, has_acks: bool, batch_max: int = 1, large_share: float = 0.003) -> None:
    clients = run.clients(12)
    consumers = [Consumer(run, client, has_acks, batch_max, large_share) for client in clients]
    for _ in run.times(repeats):
        pushes, pops, lengths = zip(*(run.random.choice(consumer.cycles) for consumer in consumers))
        exchange(clients, pushes)
        popped = exchange(clients, pops)
        for body, length in zip(popped, lengths):
            expect(body.count(b'"attempts":') == length, body)
        if has_acks:
            acks = [ack(run, client, own.fields, body) for client, own, body in zip(clients, consumers, popped)]
            for body, length in zip(exchange(clients, acks), lengths):
                expect(body.count(b'"acked"') == length, body)


def pops(run: Run) -> None:
    cycles(run, 1200, has_acks=False)
    cycles(run, 200, has_acks=False, large_share=1)
    cycles(run, 200, has_acks=False, batch_max=150)


def acks(run: Run) -> None:
    cycles(run, 600, has_acks=True)
    cycles(run, 100, has_acks=True, batch_max=150)


def long_polls(run: Run) -> None:
    """Consumers wait for a push, in a lasting queue or in a new one for each message."""
    producers, consumers = run.clients(8), run.clients(8)
    lasting = [run.name() for _ in consumers]
    for index in run.times(600):
        queues = lasting if index % 4 else [run.name() for _ in consumers]
        for consumer, queue in zip(consumers, queues):
            consumer.send(consumer.get(f"{API}/pop?queue={queue}&wait=true&timeout=60000&batch=10&autoAck=true"))
        pushes = [push(run, own, {"queue": queue}, run.payloads.choose(1)) for own, queue in zip(producers, queues)]
        exchange(producers, pushes)
        for consumer in consumers:
            body = consumer.receive()
            expect(len(json.loads(body)["messages"]) == 1, body)


def next_pops(run: Run) -> None:
    """Pairs of clients exchange messages with `push/next`, and ack them with `ack/next`."""
    clients = run.clients(8)
    inboxes = [run.name() for _ in clients]
    for index in run.times(600):
        has_acks = index % 2 == 0
        query = "&wait=true&timeout=60000" + ("" if has_acks else "&autoAck=true")
        pushes = [
            push(run, client, {"queue": inboxes[at ^ 1]}, run.payloads.choose(1), f"/next?queue={inboxes[at]}{query}")
            for at, client in enumerate(clients)
        ]
        popped = exchange(clients, pushes)
        for body in popped:
            expect(body.count(b'"attempts":') == 1, body)
        if has_acks:
            acks = [
                ack(run, client, {"queue": inbox}, body, f"/next?queue={inbox}")
                for client, inbox, body in zip(clients, inboxes, popped)
            ]
            for body in exchange(clients, acks):
                expect(body.count(b'"acked"') == 1, body)


def short_connections(run: Run) -> None:
    """Each request has a new connection, as with curl and monitoring."""
    queue = run.name()
    for index in run.times(300):
        with run.connections:
            [client] = run.clients(1)
            client.call(push(run, client, {"queue": queue}, run.payloads.choose(1)))
            client.call(client.get(f"{API}/pop?queue={queue}&autoAck=true"))
            client.call(client.get("/health" if index % 10 else "/metrics/prometheus"))
