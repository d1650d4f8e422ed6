"""Checks that transfers between accounts are applied exactly once while workers, brokers and PostgreSQL are killed.

Each account is a partition. One job debits an account and pushes the job that credits the other.
The handlers have no once marker and the ledger has no deduplication, so nothing hides a repeated step.
"""

import argparse
import itertools
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

from harness import wait_until
from queen_rpc import QueenError, SyncClient
from remote import HERE, NODE
from servers import LONG, Proxy, cluster

ACCOUNTS = [f"account-{number}" for number in range(32)]
WORKERS = [[sys.executable, HERE / "transfer_worker.py"], [NODE, HERE / "transfer_worker.mjs"]] * 2
# Keeps the workers busy, and the end of the run short.
BACKLOG = 100


class Worker:
    def __init__(self, command, urls):
        self.command, self.env = command, os.environ | {"QUEEN_URL": ",".join(urls)}
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command, env=self.env)

    def replace(self, stop_signal):
        assert self.process.poll() is None, f"{self.command} exited by itself"
        self.process.send_signal(stop_signal)
        self.process.wait(LONG)
        self.start()

    def close(self):
        self.process.kill()
        self.process.wait()


def produce(urls, stopping):
    """Returns the transfers, all of which a broker has accepted."""
    transfers = []
    with SyncClient(urls) as client:

        def try_push(items):
            try:
                has_room = client.http("GET", "/api/v1/resources/queues/transfers/depth")["pending"] < BACKLOG
                return has_room and client.push_many("transfers", items)
            except QueenError:
                return False

        while not stopping.is_set():
            items = []
            for _ in range(20):
                source, target = random.sample(ACCOUNTS, 2)
                transfer = {"id": len(transfers), "from": source, "to": target, "amount": random.randint(1, 1000)}
                transfers.append(transfer)
                items.append({"payload": transfer, "partition": source, "key": str(transfer["id"])})
            wait_until(lambda items=items: try_push(items))
    return transfers


def inject_faults(seconds, servers, workers, proxies):
    """Kills each server in turn, at least once, and workers in between. Returns the number of servers killed."""

    def ledger_size():
        return proxies[0].broker.http.request("GET", "resources/queues/ledger/depth").json().get("pending", 0)

    def wait_for_steps():
        for proxy in proxies:
            proxy.lose_response("/transaction")
        target = wait_until(ledger_size) + 50
        wait_until(lambda: ledger_size() >= target)

    deadline = time.monotonic() + seconds
    victims = itertools.cycle(workers)
    for kills, server in enumerate(itertools.cycle(servers)):
        wait_for_steps()
        if kills >= len(servers) and time.monotonic() > deadline:
            return kills
        for stop_signal in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
            next(victims).replace(stop_signal)
            wait_for_steps()
        server.kill()
        server.start()


def drain(broker):
    """Waits for as long as the backlog shrinks, which is slow on a busy machine."""
    while backlog := broker.depth("transfers")["pending"]:
        wait_until(lambda: broker.depth("transfers")["pending"] < backlog)


def check(broker, transfers):
    """Returns the number of steps by language."""
    errors = [letter["errorMessage"] for letter in broker.dead_letters("transfers")]
    assert not errors, f"dead letters: {errors}"
    steps = Counter()
    for account in ACCOUNTS:
        amounts = {each["id"]: each["amount"] for each in transfers if each["to"] == account}
        amounts |= {each["id"]: -each["amount"] for each in transfers if each["from"] == account}
        ledger = broker.stored("ledger", account)
        applied = [entry["id"] for entry in ledger]
        missing, repeated = Counter(list(amounts)) - Counter(applied), Counter(applied) - Counter(list(amounts))
        assert not missing and not repeated, f"{account}: missing {list(missing)}, repeated {list(repeated)}"
        assert applied == [each["id"] for each in broker.stored("transfers", account)], f"{account}: out of order"
        state = broker.value("accounts", account)
        assert state == {"balance": sum(amounts.values()), "entries": len(amounts)}, f"{account}: {state}"
        steps.update(entry["language"] for entry in ledger)
    assert len(steps) == 2, f"only one language took part: {steps}"
    return steps


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=15, help="how long to inject faults")
    seconds = parser.parse_args().seconds
    with cluster(2) as (postgres, brokers), ExitStack() as stack:
        brokers[0].configure("transfers")
        brokers[0].configure("ledger", dedupWindowSeconds=0)
        proxies = [stack.enter_context(closing(Proxy(broker))) for broker in brokers]
        urls = [proxy.url for proxy in proxies]
        workers = [stack.enter_context(closing(Worker(command, urls))) for command in WORKERS]
        stopping = threading.Event()
        producer = stack.enter_context(ThreadPoolExecutor()).submit(produce, urls, stopping)
        try:
            kills = inject_faults(seconds, [*brokers, postgres], workers, proxies)
        finally:
            stopping.set()
        transfers = producer.result()
        for broker in brokers:
            broker.wait_until_healthy()
        drain(brokers[0])
        steps = check(brokers[0], transfers)
    print(f"{len(transfers)} transfers were applied once, with {kills} servers killed; steps: {dict(steps)}")


main()
