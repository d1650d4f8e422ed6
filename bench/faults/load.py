"""The clients, and the record of what they saw. Each knows the address of only one broker."""

import asyncio
import collections
import itertools
import math
from time import monotonic

from queen_rpc import Client, QueenError
from rig import HttpError

# The number of services, of topics and of ephemeral queues.
NAMES = 12
TIMEOUT_S = 2
RATES_PER_S = {"call": 40, "publish": 20, "ephemeral": 10, "durable": 5}

Attempt = collections.namedtuple("Attempt", "kind number started_at error")


class Subscriber:
    def __init__(self):
        self.received, self.gaps_at = set(), []

    async def start(self, client, topic):
        subscription = await client.subscribe(topic, on_gap=lambda: self.gaps_at.append(monotonic()))
        self.task = asyncio.create_task(self.read(subscription))

    async def read(self, subscription):
        async for number in subscription:
            self.received.add(number)


class Load:
    def __init__(self, rig):
        self.rig = rig
        self.clients = {broker: Client(broker.url) for broker in rig.brokers}
        self.workers = {broker: Client(broker.url) for broker in rig.brokers}
        self.subscribers = [[Subscriber() for _ in rig.healthy] for _ in range(NAMES)]
        self.attempts, self.runs = [], collections.Counter()
        self.is_stopping = False

    async def start(self):
        for index in range(NAMES):
            for broker, worker in self.workers.items():
                await worker.serve(f"service.{index}", self.handler_at(broker), concurrency=8)
            for broker, subscriber in zip(self.rig.healthy, self.subscribers[index]):
                await subscriber.start(self.clients[broker], f"topic.{index}")
        self.senders = asyncio.gather(*map(self.send, RATES_PER_S))

    async def stop(self):
        self.is_stopping = True
        await self.senders

    def handler_at(self, broker):
        def handle(number):
            if number is not None:
                self.runs[number] += 1
            return broker.url

        return handle

    async def send(self, kind):
        """Keeps its rate however long the operations take."""
        start, tasks = monotonic(), []
        while not self.is_stopping:
            tasks.append(asyncio.create_task(self.attempt(kind, len(tasks))))
            if (delay_s := start + len(tasks) / RATES_PER_S[kind] - monotonic()) > 0:
                await asyncio.sleep(delay_s)
        await asyncio.gather(*tasks)

    async def attempt(self, kind, number):
        started_at, code = monotonic(), None
        try:
            await getattr(self, kind)(self.rig.healthy[number // NAMES % 2], number)
        except (QueenError, HttpError) as error:
            code = error.code
        self.attempts.append(Attempt(kind, number, started_at, code))

    async def call(self, broker, number):
        await self.clients[broker].request(f"service.{number % NAMES}", number, TIMEOUT_S)

    async def publish(self, broker, number):
        await self.clients[broker].publish(f"topic.{number % NAMES}", number, timeout=TIMEOUT_S)

    async def ephemeral(self, broker, number):
        queue = f"queue.{number % NAMES}"
        await broker.request("/api/v1/ephemeral/push", {"queue": queue, "messages": [{"payload": number}]}, TIMEOUT_S)
        await broker.request(f"/api/v1/ephemeral/pop?queue={queue}&autoAck=true", None, TIMEOUT_S)

    async def durable(self, _broker, number):
        """Also writes through the third broker, whose acknowledgements must hold like any other."""
        body = {"items": [{"queue": "jobs", "payload": number}]}
        [result] = await self.rig.brokers[number % 3].request("/api/v1/push", body, TIMEOUT_S)
        if result["status"] not in ["queued", "buffered"]:
            raise HttpError(result["status"])

    async def all_brokers_serve(self):
        """Whether each broker takes calls for every service, and the workers at each get some."""
        if not await self.rig.is_complete():
            return False
        pairs = itertools.product(self.clients.values(), range(NAMES))
        calls = [client.request(f"service.{index}", None, TIMEOUT_S) for client, index in pairs]
        return set(await asyncio.gather(*calls, return_exceptions=True)) == {it.url for it in self.rig.brokers}

    def accepted(self, kind):
        return [it for it in self.attempts if it.kind == kind and not it.error]

    def gap_delays_s(self):
        """For each accepted publish that a subscriber has missed, the time until its next gap."""
        for publish in self.accepted("publish"):
            for subscriber in self.subscribers[publish.number % NAMES]:
                if publish.number not in subscriber.received:
                    later = (at for at in subscriber.gaps_at if at >= publish.started_at)
                    yield next(later, math.inf) - publish.started_at

    async def durable_writes_not_stored_once(self):
        stored = collections.Counter()
        while batch := await self.rig.brokers[0].request("/api/v1/pop/queue/jobs?batch=1000&autoAck=true"):
            stored.update(message["data"] for message in batch["messages"])
        return [it.number for it in self.accepted("durable") if stored[it.number] != 1]
