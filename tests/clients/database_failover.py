"""Kills the PostgreSQL primary under load, and checks that nothing acknowledged is lost.

    bash tuning/cluster.sh --patroni -- python3 tests/clients/database_failover.py

Producers push numbered messages to `inputs`. Consumers move them to `outputs` in transactions.
No request is retried and deduplication is off, so each message must be stored exactly once.
"""

import itertools
import json
import os
import signal
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPException
from urllib.parse import urlsplit

import harness
from harness import Http

PORT = urlsplit(os.environ["QUEEN_URL"]).port
BROKER_PORTS = [PORT + 1, PORT + 2, PORT + 3]
STANDBY_API_PORT = PORT + 10
PATRONI_PID, POSTMASTER_PID = map(int, os.environ["QUEEN_PRIMARY_PIDS"].split())
PARTITIONS = ["a", "b", "c", "d"]
# Commits before the kill, and again after it.
COMMITS = 1000
wait_until = partial(harness.wait_until, timeout_s=120, interval_s=0.1)

numbers = itertools.count()
stop_producers, stop_consumers = threading.Event(), threading.Event()
# The offset of each accepted input, or None if it was spooled.
accepted = {}
# The transaction id of each confirmed output.
moved = {}
# When each confirmed commit was requested and answered.
commits = []


def request(path, body=None, port=PORT):
    """Returns the response body, or None if the request failed or its outcome is unknown."""
    try:
        response = Http(f"http://127.0.0.1:{port}", timeout_s=30).request("POST" if body else "GET", path, body)
    except (OSError, HTTPException):
        return None
    assert response.status < 300 or response.status > 500, (path, response.status, response.body)
    return json.loads(response.body or "{}") if response.status < 300 else None


def item(queue, partition, number):
    return {"queue": queue, "partition": partition, "payload": number}


def produce(partition):
    while not stop_producers.wait(0.01):
        number, start = next(numbers), time.monotonic()
        results = request("/api/v1/push", {"items": [item("inputs", partition, number)]})
        if results:
            accepted[number] = results[0].get("offset")
            if results[0]["status"] == "queued":
                commits.append((start, time.monotonic()))


def consume(partition):
    while not stop_consumers.wait(0.01):
        popped = request(f"/api/v1/pop/queue/inputs/partition/{partition}?batch=100")
        messages = popped and popped.get("messages")
        if not messages:
            continue
        ack = {key: messages[-1][key] for key in ["transactionId", "partitionId", "leaseId"]}
        outputs = [item("outputs", partition, message["data"]) for message in messages]
        operations = [{"type": "ack", **ack}, {"type": "push", "items": outputs}]
        start = time.monotonic()
        response = request("/api/v1/transaction", {"operations": operations})
        if response and response["success"]:
            commits.append((start, time.monotonic()))
            for message, result in zip(messages, response["results"][1:]):
                # If a confirmed transaction were lost, its inputs would be delivered again.
                assert message["data"] not in moved, f"{message} was delivered after its ack"
                moved[message["data"]] = result["transactionId"]


def read_queue(queue):
    records = []
    for partition in PARTITIONS:
        entry = {"queue": queue, "partition": partition, "offset": 0}
        while page := request("/api/v1/fetch", {"entries": [entry]})["entries"][0]["records"]:
            records += page
            entry["offset"] = page[-1]["offset"] + 1
    return records


def kill_primary():
    """Kills Patroni and all processes of its server, as a power failure would."""
    os.kill(PATRONI_PID, signal.SIGKILL)
    os.kill(POSTMASTER_PID, signal.SIGSTOP)
    subprocess.run(["pkill", "-KILL", "--parent", str(POSTMASTER_PID)], check=True)
    os.kill(POSTMASTER_PID, signal.SIGKILL)


def is_drained(port):
    health = request("/health", port=port)
    return health and health["status"] == "healthy" and "buffered" not in health


def fail_over():
    wait_until(lambda: len(commits) >= COMMITS, "the load is running")
    kill_primary()
    killed = time.monotonic()

    def later_commits():
        return [end for start, end in commits if start > killed]

    wait_until(lambda: request("/primary", port=STANDBY_API_PORT), "the standby is promoted")
    print(f"standby promoted after {time.monotonic() - killed:.1f} s", flush=True)
    wait_until(later_commits, "commits resume")
    print(f"first commit after {min(later_commits()) - killed:.1f} s", flush=True)
    wait_until(lambda: all(map(is_drained, BROKER_PORTS)), "all brokers recover")
    print(f"all brokers healthy, with empty spools, after {time.monotonic() - killed:.1f} s", flush=True)
    wait_until(lambda: len(later_commits()) >= COMMITS, "the load continues")


def run_load():
    with ThreadPoolExecutor(2 * len(PARTITIONS)) as pool:
        producers = [pool.submit(produce, partition) for partition in PARTITIONS]
        consumers = [pool.submit(consume, partition) for partition in PARTITIONS]
        try:
            fail_over()
            stop_producers.set()
            for producer in producers:
                producer.result()
            wait_until(lambda: all(map(is_drained, BROKER_PORTS)), "the spools are empty")
            count = len(read_queue("inputs"))
            wait_until(lambda: len(read_queue("outputs")) >= count, "all inputs are moved")
        finally:
            stop_producers.set()
            stop_consumers.set()
            for client in producers + consumers:
                client.result()


def check():
    inputs, outputs = read_queue("inputs"), read_queue("outputs")
    copies = Counter(record["payload"] for record in inputs)
    assert set(copies.values()) == {1}, f"stored twice: {copies.most_common(5)}"
    assert copies == Counter(record["payload"] for record in outputs), "the outputs differ from the inputs"
    offsets = {record["payload"]: record["offset"] for record in inputs}
    for number, offset in accepted.items():
        assert number in offsets and offset in (None, offsets[number]), f"push {number} was lost"
    output_ids = {record["payload"]: record["transactionId"] for record in outputs}
    assert moved.items() <= output_ids.items(), "a confirmed transaction was lost"
    spooled = list(accepted.values()).count(None)
    print(f"ok: {len(accepted)} accepted pushes, {spooled} of them spooled, were stored and moved once")


for name in ["inputs", "outputs"]:
    assert request("/api/v1/configure", {"queue": name, "options": {"dedupWindowSeconds": 0, "leaseTime": 5}})
run_load()
check()
