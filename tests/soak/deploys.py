"""The durable clients that a planned stop of a broker must not disturb.

usage: deploys.py NAME URL...; closing its standard input stops it.

Each tenant has a producer that alternates between the brokers. Each broker gets an `autoAck` consumer, a conflating
consumer, an idle fetch and a library's worker. They record anomalies, and the checker decides which are excused.
"""

import asyncio
import collections
import itertools
import json
import os
import sys
import time

from plain_http import Connection, HttpError
from queen_rpc import Client, QueenError
from queen_rpc._exchanges import RequestChannel

# One for each of the three log groups.
TENANTS = [f"00000000-0000-0000-0000-{number:012}" for number in [1, 2, 4]]
OPTIONS = dict(leaseTime=5, dedupWindowSeconds=120, retentionEnabled=True, retentionSeconds=60)
BATCH = 5
WAIT_MS = 2_000
# A message that has not arrived after this time is lost.
DELIVERY_S = 25
# The consumers normally take a message within this time.
LAG_S = 5
# A client spins if this many of its long polls in a row end early and empty.
SPIN_POLLS = 10
# A worker stays with the broker that it has moved to, so it is replaced after this many jobs.
JOBS_PER_WORKER = 50

name, *urls = sys.argv[1:]
stopping, drained = asyncio.Event(), asyncio.Event()
early_polls = collections.Counter()


def record(*event):
    os.write(1, f"\n{json.dumps([name, [event]])}\n".encode())


def report(anomaly, text, start, end=None):
    """The anomaly arose between `start` and `end`."""
    record("anomaly", anomaly, text, start, end or time.monotonic())


def check_spin(client, start, is_empty):
    is_early = is_empty and time.monotonic() - start < WAIT_MS / 2_000
    early_polls[client] = early_polls[client] + 1 if is_early else 0
    if early_polls[client] == SPIN_POLLS:
        report("spin", str(client), start)


class Brokers:
    """Tries the brokers in turn until one responds, and waits out 429, as the SDKs do."""

    def __init__(self, tenant):
        self.connections = [Connection(url, tenant, prefix="") for url in urls]

    async def send(self, first, path, body=None):
        for index in itertools.count(first):
            try:
                return await self.connections[index % len(urls)].send(path, body)
            except HttpError as error:
                if error.code != "disconnected":
                    # A stopping broker cancels a read that is queued or slow.
                    is_cancelled_read = path == "fetch" and "the broker is shutting down" in error.code
                    if not error.code.startswith("429") and not is_cancelled_read:
                        report("error", f"{path}: {error.code}", time.monotonic())
                    await asyncio.sleep(0.1)


class Ledger:
    """The messages of one tenant's producer, which has one partition."""

    def __init__(self, tenant):
        self.tenant = tenant
        self.poll = f"pop/queue/{name}?subscriptionMode=all&wait=true&timeout={WAIT_MS}"
        self.pushed_at = {}  # By the number of a batch.
        self.offsets = {}  # By number, for the messages that have arrived.
        self.missing = set()
        self.newest_offset = self.conflated_offset = -1

    async def produce(self):
        brokers = Brokers(self.tenant)
        for batch in itertools.count():
            if stopping.is_set():
                return
            numbers = range(batch * BATCH, (batch + 1) * BATCH)
            self.pushed_at[batch] = time.monotonic()
            self.missing.update(numbers)
            items = [{"queue": name, "transactionId": str(n), "payload": n} for n in numbers]
            results = await brokers.send(batch, "push", {"items": items})
            record("lane", f"sequential push: {results[0]['status']}", None)
            self.check_losses()
            await asyncio.sleep(0.03)

    def check_losses(self):
        for n in sorted(self.missing):
            if (at := self.pushed_at[n // BATCH]) < time.monotonic() - DELIVERY_S:
                self.missing.remove(n)
                report("lost", f"message {n} of {self.tenant}", at, at + LAG_S)

    def on_message(self, n, offset):
        at = self.pushed_at[n // BATCH]
        if n in self.offsets:
            report("repeated", f"message {n} of {self.tenant}", at)
        self.missing.discard(n)
        self.offsets[n] = offset
        self.newest_offset = max(offset, self.newest_offset)
        for first, second in [(n - 1, n), (n, n + 1)]:
            if self.offsets.get(first, -1) > self.offsets.get(second, float("inf")):
                times = (self.pushed_at[number // BATCH] for number in [first, second])
                report("reordered", f"message {first} of {self.tenant}", *times)

    async def consume(self, index):
        brokers = Brokers(self.tenant)
        while not drained.is_set():
            start = time.monotonic()
            popped = await brokers.send(index, f"{self.poll}&consumerGroup=ledger&autoAck=true&batch=10")
            check_spin(("autoAck", self.tenant, index), start, not popped.get("messages"))
            for message in popped.get("messages", []):
                self.on_message(message["data"], message["offset"])
                record("lane", "autoAck", self.tenant)

    async def conflate(self, index):
        brokers = Brokers(self.tenant)
        while not drained.is_set():
            start = time.monotonic()
            popped = await brokers.send(index, f"{self.poll}&consumerGroup=newest&conflation=true")
            check_spin(("conflation", self.tenant, index), start, not popped.get("messages"))
            if not popped.get("conflation"):
                report("error", "a response lacks the conflation, which ends the SDK's consumer", time.monotonic())
            for message in popped.get("messages", []):
                self.conflated_offset = max(message["offset"], self.conflated_offset)
                record("lane", "conflated", self.tenant)
                await asyncio.sleep(0.1)
                ack = {key: message[key] for key in ["transactionId", "partitionId", "leaseId", "consumerGroup"]}
                await brokers.send(index, "ack", ack)

    async def drain(self):
        await self.produce()
        stopped_at = time.monotonic()
        while self.missing or self.conflated_offset < self.newest_offset:
            self.check_losses()
            if not self.missing and time.monotonic() > stopped_at + DELIVERY_S:
                return report("lost", f"the newest message of {self.tenant}, by conflation", stopped_at)
            await asyncio.sleep(0.1)


async def fetch_idly(tenant, index):
    brokers = Brokers(tenant)
    body = {"entries": [{"queue": f"{name}.idle", "offset": 1}], "maxWaitMs": 30_000}
    while True:
        start = time.monotonic()
        [entry] = (await brokers.send(index, "fetch", body))["entries"]
        assert not entry["records"] and "error" not in entry, entry
        check_spin(("fetch", tenant, index), start, True)
        record("lane", "idle fetch", None)


async def watched_attempt(channel, request, attempt=RequestChannel.attempt):
    start = time.monotonic()
    response = await attempt(channel, request)
    if "/pop/" in request.target and request.wait >= WAIT_MS / 1000:
        check_spin(("worker", request.target), start, not (response and response["messages"]))
    return response


async def work(tenant, index):
    """A worker whose loop has ended stalls its lane."""
    queue, jobs = f"{name}.jobs.{index}", []

    async def run(job):
        jobs.append(job.key)
        record("lane", "job", index)

    while not stopping.is_set():
        jobs.clear()
        client = Client(urls[index:] + urls[:index], tenant=tenant, shuffle_urls=False)
        is_working = False
        while len(jobs) < JOBS_PER_WORKER and not stopping.is_set():
            start = time.monotonic()
            try:
                if not is_working:
                    await client.work(queue, run, concurrency=2, lease=OPTIONS["leaseTime"])
                    is_working = True
                await client.push(queue, None)
            except QueenError as error:
                report("error", f"the library: {error}", start)
            await asyncio.sleep(0.2)
        await client.close()


async def main():
    RequestChannel.attempt = watched_attempt
    asyncio.get_running_loop().add_reader(0, stopping.set)
    ledgers = list(map(Ledger, TENANTS))
    for tenant in TENANTS:
        brokers = Brokers(tenant)
        await brokers.send(0, "configure", {"queue": name, "options": OPTIONS})
        only_message = {"queue": f"{name}.idle", "transactionId": "0", "payload": 0}
        while (await brokers.send(0, "push", {"items": [only_message]}))[0]["status"] == "buffered":
            await asyncio.sleep(0.1)

    async def drain():
        await asyncio.gather(*(ledger.drain() for ledger in ledgers))
        drained.set()

    indexes = range(len(urls))
    loops = [loop(index) for ledger in ledgers for loop in [ledger.consume, ledger.conflate] for index in indexes]
    loops += [work(TENANTS[index], index) for index in indexes]
    fetches = [asyncio.create_task(fetch_idly(tenant, index)) for tenant in TENANTS for index in indexes]
    done, _ = await asyncio.wait([asyncio.gather(drain(), *loops), *fetches], return_when=asyncio.FIRST_COMPLETED)
    done.pop().result()


asyncio.run(main())
