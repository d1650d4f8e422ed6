"""Workloads for queues over sessions, as the libraries use them."""

import json
from collections.abc import Sequence

from harness.frames import RECEIPT, REQUEST, RESPONSE, Frame
from run import Run, expect

from clients import Session
from ephemeral import API, MESSAGE_ID, bounded_targets

NEEDS_RECEIPT = 128


def request(number: int, line: str, body: bytes = b"") -> Frame:
    return Frame(REQUEST, 0, number, name=line.encode(), payload=body)


def push(number: int, target: dict[str, object], payloads: Sequence[bytes]) -> Frame:
    messages = b",".join(b'{"payload":%s}' % payload for payload in payloads)
    return request(number, f"POST {API}/push", b'%s,"messages":[%s]}' % (json.dumps(target).encode()[:-1], messages))


def responses(session: Session, count: int) -> list[Frame]:
    frames = session.receive(count, RESPONSE)
    for frame in frames:
        expect(frame.value < 300, frame.payload)
    return frames


def pushes(run: Run) -> None:
    """One push at a time, and then those of many tasks, to one queue or to many."""
    targets = bounded_targets(run, run.clients(1)[0], 16)
    sessions = [run.session() for _ in range(run.connection_count(4))]
    for repeats, tasks_max in ((2000, 1), (300, 64)):
        for index in run.times(repeats):
            choices = targets if index % 2 else [run.random.choice(targets)]
            payloads = list(enumerate(run.payloads.choose(run.random.randint(1, tasks_max))))
            for session in sessions:
                session.send(push(number, run.random.choice(choices), [each]) for number, each in payloads)
            for session in sessions:
                responses(session, len(payloads))


def jobs(run: Run) -> None:
    """A worker pops as many messages as it has slots, and sends their acks with its receipt and its next pop."""
    producer, worker, queue = run.session(), run.session(), run.name()
    unsent: list[Frame] = []
    for _ in run.times(1500):
        slots = run.random.choice([1, 8, 64])
        worker.send([*unsent, request(1, f"GET {API}/pop?queue={queue}&batch={slots}&wait=true&timeout=60000")])
        producer.send([push(1, {"queue": queue}, run.payloads.choose(slots))])
        responses(producer, 1)
        [popped] = [frame for frame in responses(worker, 2 if unsent else 1) if frame.flags & NEEDS_RECEIPT]
        acks = b",".join(b'{"id":"%s","status":"completed"}' % each for each in MESSAGE_ID.findall(popped.payload))
        body = b'{"queue":"%s","acks":[%s]}' % (queue.encode(), acks)
        unsent = [Frame(RECEIPT, 0, popped.id), request(2, f"POST {API}/ack", body)]
