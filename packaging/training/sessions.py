"""Workloads for calls and topics."""

import struct

from harness.frames import (
    CALL,
    CREDIT,
    END,
    ERROR,
    JSON,
    MESSAGE,
    OPTIONS,
    PART,
    PUBLISH,
    REPLY,
    TTL,
    Frame,
    encode_frames,
)
from run import Run

from clients import Session

TRACE = b'{"traceparent":"00-7d3e1c0a5b9f4e2d8c6a1b3f5e7d9c0b-2f4a6c8e0b1d3f5a-01"}'
# Above the largest batch, so that a worker receives all calls of one before it replies.
SLOTS = 1024


def new_worker(run: Run) -> tuple[bytes, Session]:
    service, worker = run.name(), run.session()
    worker.execute("serve", queue=service, slots=SLOTS)
    return service.encode(), worker


def reply(call: Frame) -> Frame:
    return Frame(REPLY, call.flags, call.id, call.member, payload=call.payload)


def echo(run: Run, worker: Session, count: int) -> None:
    replies = [Frame(REPLY, call.flags, call.id, 1, 0, b"", b"", call.payload) for call in worker.receive(count, CALL)]
    if run.random.random() < 0.1:
        run.random.shuffle(replies)
    worker.send(replies)


def calls_in_batches(run: Run, repeats: int, batch_max: int) -> None:
    def batch(service: bytes) -> tuple[bytes, int]:
        flags = JSON if run.random.random() < 0.8 else 0
        headers = TRACE if run.random.random() < 0.2 else b""
        timeout_ms = run.random.choice([30_000, 60_000])
        payloads = enumerate(run.payloads.choose(run.random.randint(1, batch_max)), run.random.randrange(1 << 20))
        frames = [Frame(CALL, flags, number, 0, timeout_ms, service, headers, each) for number, each in payloads]
        return encode_frames(frames), len(frames)

    services, workers = zip(*(new_worker(run) for _ in range(run.connection_count(4))))
    callers = [run.session() for _ in services]
    variants = [[batch(service) for _ in run.times(20)] for service in services]
    for _ in run.times(repeats):
        messages, counts = zip(*map(run.random.choice, variants))
        for caller, message in zip(callers, messages):
            caller.write(message)
        for worker, count in zip(workers, counts):
            echo(run, worker, count)
        for caller, count in zip(callers, counts):
            caller.receive(count, REPLY)


def calls(run: Run) -> None:
    for repeats, batch_max in ((2500, 1), (500, 50), (100, 600)):
        with run.connections:
            calls_in_batches(run, repeats, batch_max)


def calls_to_several_workers(run: Run) -> None:
    """The calls outnumber the slots, so each worker gets as many as it has slots, and the others wait."""
    service, caller, workers = run.name(), run.session(), [run.session() for _ in range(4)]
    for worker in workers:
        worker.execute("serve", queue=service, slots=4)
    for _ in run.times(300):
        payloads = enumerate(run.payloads.choose(32))
        frames = [Frame(CALL, JSON, number, 0, 60_000, service.encode(), b"", each) for number, each in payloads]
        caller.send(frames)
        for _ in range(2):
            received = [worker.receive(4, CALL) for worker in workers]
            for worker, own in zip(workers, received):
                worker.send(map(reply, own))
        caller.receive(32, REPLY)


def steered_calls(run: Run) -> None:
    """Calls with routing keys and wait limits. One session has all workers, so any of them may get a call."""
    service, caller, workers = run.name(), run.session(), run.session()
    worker_count, slots = 6, 4
    for member in range(1, worker_count + 1):
        workers.execute("serve", id=member, queue=service, slots=slots, instance=run.name())
    keys = [run.name().encode() for _ in range(200)]

    def call(number: int, payload: bytes) -> Frame:
        key = run.random.choice(keys) if run.random.random() < 0.8 else b""
        max_wait_ms = run.random.choice([0, 40_000, 50_000]) if key else 30_000
        name = struct.pack("<IB", max_wait_ms, len(key)) + key + service.encode()
        return Frame(CALL, JSON | OPTIONS, number, 0, 60_000, name, b"", payload)

    for index in run.times(600):
        # In the large batches, calls wait for a slot.
        count = 2 * worker_count * slots if index % 4 == 0 else run.random.randint(1, 12)
        caller.send([call(number, each) for number, each in enumerate(run.payloads.choose(count))])
        unanswered = count
        while unanswered > 0:
            received = workers.receive(1, CALL)
            workers.send(map(reply, received))
            unanswered -= len(received)
        caller.receive(count, REPLY)

    [client] = run.clients(1)
    for payload in run.payloads.choose(len(run.times(1000))):
        fields = b'"queue":"%s","routingKey":"%s","maxWaitMs":20000' % (service.encode(), run.random.choice(keys))
        client.send(client.post("/api/v1/ephemeral/request", b'{%s,"payload":%s}' % (fields, payload)))
        workers.send(map(reply, workers.receive(1, CALL)))
        client.receive()


def failing_calls(run: Run) -> None:
    service, worker = new_worker(run)
    caller = run.session()
    for number in run.times(50):
        caller.send([Frame(CALL, JSON, number, 0, 60_000, service, payload=b"null")])
        [call] = worker.receive(1, CALL)
        worker.send([Frame(ERROR, JSON, call.id, 1, name=b"not_found", payload=b'{"error":"unknown"}')])
        caller.receive(1, ERROR)


def http_calls(run: Run) -> None:
    service, worker = new_worker(run)
    clients = run.clients(8)
    for _ in run.times(1000):
        for client, payload in zip(clients, run.payloads.choose(len(clients))):
            client.send(client.post("/api/v1/ephemeral/request", b'{"queue":"%s","payload":%s}' % (service, payload)))
        echo(run, worker, len(clients))
        for client in clients:
            client.receive()


def streamed_calls(run: Run) -> None:
    service, worker = new_worker(run)
    caller = run.session()
    for number in run.times(200):
        caller.send([Frame(CALL, JSON | PART, number, 0, 60_000, service, payload=b'{"prompt":"go"}')])
        [call] = worker.receive(1, CALL)
        # At most 200 parts, which stay within the initial credit.
        for _ in range(10):
            parts = run.payloads.choose(run.random.choice([1, 1, 20]), large_share=0)
            worker.send([Frame(REPLY, JSON | PART, call.id, 1, payload=part) for part in parts])
            caller.receive(len(parts), REPLY)
            caller.send([Frame(CREDIT, id=number, value=sum(len(part) + 256 for part in parts))])
        worker.send([Frame(END, id=call.id, member=1)])
        caller.receive(1, END)


def topics(run: Run) -> None:
    for subscriber_count, repeats in ((2, 800), (40, 200)):
        with run.connections:
            publish(run, subscriber_count, repeats)


def publish(run: Run, subscriber_count: int, repeats: int) -> None:
    topic, publisher = run.name(), run.session()
    subscribers = [run.session() for _ in range(run.connection_count(subscriber_count))]
    for subscriber in subscribers:
        subscriber.execute("subscribe", queue=topic, credit=500)
    used_credit = 0
    for index in run.times(repeats):
        payloads = run.payloads.choose(run.random.choice([1, 1, 1, 5, 40]))
        flags, ttl_ms = (JSON, 0) if index % 8 else (JSON | TTL, 600_000)
        frames = [Frame(PUBLISH, flags, n, 0, ttl_ms, topic.encode(), b"", each) for n, each in enumerate(payloads)]
        publisher.send(frames)
        publisher.receive(len(frames), REPLY)
        for subscriber in subscribers:
            subscriber.receive(len(frames), MESSAGE)
        used_credit += len(frames)
        if used_credit > 100:
            for subscriber in subscribers:
                subscriber.send([Frame(CREDIT, member=1, value=used_credit)])
            used_credit = 0


def event_streams(run: Run) -> None:
    for stream_count, repeats in ((2, 400), (20, 100)):
        topic, [publisher] = run.name(), run.clients(1)
        streams = [run.event_stream(topic) for _ in range(run.connection_count(stream_count))]
        for _ in run.times(repeats):
            payloads = run.payloads.choose(run.random.choice([1, 1, 1, 5, 40]), large_share=0.02)
            messages = b",".join(b'{"payload":%s}' % each for each in payloads)
            body = b'{"queue":"%s","publish":true,"messages":[%s]}' % (topic.encode(), messages)
            publisher.call(publisher.post("/api/v1/ephemeral/push", body))
            for stream in streams:
                stream.receive_events(len(payloads))
