"""Workers and subscribers that stay connected while a row runs. Their CPU time is not counted."""

import asyncio
from collections.abc import AsyncIterator

from host import Rows, in_tasks
from job import CONCURRENCY, LONG_S, Item, Job
from queen_rpc import Client

from api import Api, poll

WORKERS = 8

peer = Rows(Client)
# Keeps subscriptions and tasks from being collected.
held: list[object] = []


@peer
async def echo(client: Client, job: Job) -> None:
    for _ in range(WORKERS):
        await client.serve(job.name, lambda item: item, concurrency=CONCURRENCY)


@peer
async def stream(client: Client, job: Job) -> None:
    async def parts(_payload: object) -> AsyncIterator[Item]:
        for item in job.items:
            yield item

    await client.serve(job.name, parts, concurrency=1)


@peer
async def stalled_calls(client: Client, job: Job) -> None:
    async def stall(_payload: object) -> None:
        await asyncio.sleep(LONG_S)

    def has_all_running() -> bool:
        services = Api(job.url).get(f"activity/services?service={job.name}")["services"]
        return any(service["running"] == len(job.items) for service in services)

    for _ in range(WORKERS):
        await client.serve(job.name, stall, concurrency=len(job.items) // WORKERS + 1)
    held.extend(asyncio.create_task(client.request(job.name, item, LONG_S)) for item in job.items)
    await asyncio.to_thread(poll, has_all_running, bool)


@peer
async def subscribers(client: Client, job: Job) -> None:
    held.extend(await in_tasks(lambda item: client.subscribe(job.name, label=item["key"]), job.items))


@peer
async def sessions(_client: Client, job: Job) -> None:
    held.extend(await in_tasks(lambda item: Client(job.url, name=job.name_of(item)).subscribe(job.name), job.items))


if __name__ == "__main__":
    asyncio.run(peer.run_async())
