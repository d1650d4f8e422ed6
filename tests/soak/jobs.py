"""Pushes and runs durable jobs with the Python library, with a producer and a worker for each tenant.

usage: jobs.py NAME URL...; closing its standard input stops it. The name `drain` only runs jobs.
"""

import asyncio
import json
import os
import random
import sys
import time

from queen_rpc import Client, QueenError
from queen_rpc._exchanges import RequestChannel

# Enough for each log group to have some.
TENANTS = [f"00000000-0000-0000-0000-{number:012}" for number in range(1, 7)]
BATCH = 10
PARTITIONS = 4
LEASE_S = 5
OPTIONS = dict(leaseTime=LEASE_S, dedupWindowSeconds=120, retentionEnabled=True, retentionSeconds=60)
# A worker acks each job before it starts the next, so producers must wait for it, or retention would delete jobs.
BACKLOG_MAX = 100
# The producer of another release may keep the backlog high.
BACKLOG_WAIT_S = 5

name, *urls = sys.argv[1:]
stopping = asyncio.Event()


def record(*event):
    """Writes at once, so that a delivery is in the history before its ack is sent."""
    os.write(1, f"\n{json.dumps([name, [event]])}\n".encode())


def record_leases(channel, messages, start):
    if ids := [message["transactionId"] for message in messages]:
        is_intact = [message["data"] for message in messages] == [{"id": id} for id in ids]
        record("leased", TENANTS.index(channel.settings.tenant), ids, is_intact, start)


def record_acks(request, results):
    # An ack with a status fails or releases its job.
    outcomes = zip(json.loads(request.body)["acknowledgments"], results, strict=True)
    ids = [ack["transactionId"] for ack, result in outcomes if result["success"] and "status" not in ack]
    record("acked", ids, time.monotonic())


async def recorded_attempt(channel, request, attempt=RequestChannel.attempt):
    """Records the pops, acks and retried errors, which the library does not show to an application."""
    start = time.monotonic()
    try:
        response = await attempt(channel, request)
    except QueenError as error:
        record("retry", error.status, error.code)
        raise
    if request.target.startswith("/api/v1/pop/") and response:
        record_leases(channel, response["messages"], start)
    elif request.target.startswith("/api/v1/ack/next/"):
        record_acks(request, response["results"])
        record_leases(channel, response["messages"], start)
    elif request.target == "/api/v1/transaction" and response["success"]:
        [ack] = json.loads(request.body)["operations"]
        record("acked", [ack["transactionId"]], time.monotonic())
    elif request.target == "/api/v1/ack/batch":
        record_acks(request, response)
    return response


async def retry(method, *arguments, **options):
    while True:
        try:
            return await method(*arguments, **options)
        except QueenError:
            await asyncio.sleep(0.1)


async def wait_for_workers(client):
    deadline = time.monotonic() + BACKLOG_WAIT_S
    while time.monotonic() < deadline:
        depth = await retry(client.http, "GET", "/api/v1/resources/queues/jobs/depth?group=soak")
        if depth["pending"] <= BACKLOG_MAX:
            return
        await asyncio.sleep(0.1)


async def produce(client, tenant):
    series, n = 0, 0
    while not stopping.is_set():
        ids = [f"{name}/{tenant}.{series}/{n + index}" for index in range(BATCH)]
        partition = f"p{(os.getpid() + series) % PARTITIONS}"
        messages = [{"partition": partition, "key": id, "payload": {"id": id}} for id in ids]
        statuses = [result["status"] for result in await retry(client.push_many, "jobs", messages)]
        record("pushed", tenant, ids, statuses)
        n += BATCH
        # A push to another broker may overtake a spooled one.
        if set(statuses) != {"queued"}:
            series, n = series + 1, 0
        await wait_for_workers(client)


async def run_job(job):
    record("worked", job.key, job.payload == {"id": job.key})


async def run_tenant(tenant):
    client = Client(random.sample(urls, len(urls)), tenant=TENANTS[tenant])
    await retry(client.configure, "jobs", OPTIONS)
    await retry(client.work, "jobs", run_job, group="soak", concurrency=PARTITIONS, lease=LEASE_S)
    await (stopping.wait() if name == "drain" else produce(client, tenant))
    await client.close()


async def main():
    RequestChannel.attempt = recorded_attempt
    asyncio.get_running_loop().add_reader(0, stopping.set)
    await asyncio.gather(*map(run_tenant, range(len(TENANTS))))


asyncio.run(main())
