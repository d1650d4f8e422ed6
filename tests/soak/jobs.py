"""Pushes and consumes durable jobs over HTTP, with a producer and a consumer for each tenant.

usage: jobs.py NAME URL...; closing its standard input stops it. The name `drain` only consumes.
"""

import http.client
import json
import os
import random
import sys
import threading
import time

# Enough for each log group to have some.
TENANTS = [f"00000000-0000-0000-0000-{number:012}" for number in range(1, 7)]
BATCH = 10
ACK_FIELDS = ["transactionId", "partitionId", "leaseId"]
OPTIONS = dict(leaseTime=5, dedupWindowSeconds=120, retentionEnabled=True, retentionSeconds=60)
POP = "pop/queue/jobs?consumerGroup=soak&subscriptionMode=all&partitions=4&wait=true&timeout=1000"

name, *urls = sys.argv[1:]
stopping = threading.Event()


def record(*event):
    """Writes at once, so that a delivery is in the history before its ack is sent."""
    os.write(1, f"\n{json.dumps([name, [event]])}\n".encode())


class Connection:
    def __init__(self, tenant):
        self.headers = {"x-queen-tenant": TENANTS[tenant]}
        self.http = None

    def send(self, path, body=None):
        """Repeats a request on random brokers until it succeeds."""
        method, data = ("POST", json.dumps(body).encode()) if body else ("GET", None)
        while True:
            if not self.http:
                address = random.choice(urls).removeprefix("http://")
                self.http = http.client.HTTPConnection(address, timeout=15)
            try:
                self.http.request(method, f"/api/v1/{path}", data, self.headers)
                response = self.http.getresponse()
                content = json.loads(response.read() or "null")
                if response.status < 300:
                    return content
                record("retry", response.status, content.get("code"))
            except (OSError, http.client.HTTPException) as error:
                record("retry", None, type(error).__name__)
            self.http.close()
            self.http = None
            time.sleep(0.1)


def produce(tenant):
    connection = Connection(tenant)
    connection.send("configure", {"queue": "jobs", "options": OPTIONS})
    series, n = 0, 0
    while name != "drain" and not stopping.is_set():
        ids = [f"{name}/{tenant}.{series}/{n + index}" for index in range(BATCH)]
        target = {"queue": "jobs", "partition": f"p{(os.getpid() + series) % 4}"}
        items = [{**target, "transactionId": id, "payload": {"id": id}} for id in ids]
        statuses = [result["status"] for result in connection.send("push", {"items": items})]
        record("pushed", tenant, ids, statuses)
        n += BATCH
        # A push to another broker may overtake a spooled one.
        if set(statuses) != {"queued"}:
            series, n = series + 1, 0


def consume(tenant):
    connection = Connection(tenant)
    while not stopping.is_set():
        start = time.monotonic()
        batch = connection.send(POP)
        if not batch or not batch["messages"]:
            continue
        messages = batch["messages"]
        ids = [message["transactionId"] for message in messages]
        is_intact = [message["data"] for message in messages] == [{"id": id} for id in ids]
        record("popped", tenant, ids, is_intact, start)
        acks = [{key: message[key] for key in ACK_FIELDS} for message in messages]
        results = connection.send("ack/batch", {"consumerGroup": "soak", "acknowledgments": acks})
        acked = [id for id, result in zip(ids, results) if result["success"]]
        record("acked", acked, time.monotonic())


for tenant in range(len(TENANTS)):
    for lane in [produce, consume]:
        threading.Thread(target=lane, args=[tenant]).start()
sys.stdin.read()
stopping.set()
