"""The rows of Python's `Client`."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

from host import Rows, in_tasks
from job import BATCH, CONCURRENCY, LONG_S, Item, Job, Outcome, batches, keys
from queen_rpc import Client, Transaction

row = Rows(Client)


def echo(item: Item) -> Item:
    return item


async def work_off(
    work: Callable[..., Awaitable[Any]], job: Job, write: Callable[[Any], None] | None = None
) -> Outcome:
    handled = []
    is_done = asyncio.Event()

    async def handler(message: Any) -> None:
        if write:
            write(message)
        handled.append(message.payload["key"])
        if len(handled) == len(job.items):
            is_done.set()

    worker = await work(job.name, handler, concurrency=CONCURRENCY)
    await is_done.wait()
    await worker.close()
    return handled


@row
async def call(client: Client, job: Job) -> Outcome:
    return keys(await in_tasks(lambda item: client.request(job.name, item, LONG_S), job.items))


@row
async def call_served(client: Client, job: Job) -> Outcome:
    await client.serve(job.name, echo, concurrency=CONCURRENCY)
    return await call(client, job)


@row
async def call_routing_key(client: Client, job: Job) -> Outcome:
    def send(item: Item) -> Awaitable[Any]:
        return client.request(job.name, item, LONG_S, routing_key=item["partition"])

    return keys(await in_tasks(send, job.items))


@row
async def call_max_wait(client: Client, job: Job) -> Outcome:
    def send(item: Item) -> Awaitable[Any]:
        return client.request(job.name, item, LONG_S, max_wait=60 + item["amount"] % 60_000 / 1000)

    return keys(await in_tasks(send, job.items))


@row
async def call_burst(client: Client, job: Job) -> Outcome:
    return keys(await asyncio.gather(*(client.request(job.name, item, LONG_S) for item in job.items)))


@row
async def reply_stream(client: Client, job: Job) -> Outcome:
    return [item["key"] async for item in client.request_stream(job.name, 0, LONG_S)]


@row
async def broadcast(client: Client, job: Job) -> Outcome:
    await in_tasks(lambda item: client.serve(job.name, lambda _: item, concurrency=1, broadcast=True), job.items)
    return [item["key"] async for item in client.request_many(job.name, 0, LONG_S)]


@row
async def many_services(client: Client, job: Job) -> Outcome:
    services = await in_tasks(lambda item: client.serve(job.name_of(item), echo, concurrency=1), job.items)
    replies = await in_tasks(lambda item: client.request(job.name_of(item), item, LONG_S), job.items)
    await in_tasks(lambda service: service.close(), services)
    return keys(replies)


@row
async def topic(client: Client, job: Job) -> Outcome:
    subscription = await client.subscribe(job.name)
    await in_tasks(lambda item: client.publish(job.name, item, LONG_S, LONG_S), job.items)
    return [(await anext(subscription))["key"] for _ in job.items]


@row
async def fan_out(client: Client, job: Job) -> Outcome:
    subscriptions = await in_tasks(lambda _: client.subscribe(job.name), job.items)
    await client.publish(job.name, job.items[0], LONG_S, LONG_S)
    received = [await anext(subscription) for subscription in subscriptions]
    await in_tasks(lambda subscription: subscription.close(), subscriptions)
    return received.count(job.items[0])


@row
async def many_topics(client: Client, job: Job) -> Outcome:
    subscriptions = await in_tasks(lambda item: client.subscribe(job.name_of(item)), job.items)
    await in_tasks(lambda item: client.publish(job.name_of(item), item, LONG_S, LONG_S), job.items)
    received = [await anext(subscription) for subscription in subscriptions]
    await in_tasks(lambda subscription: subscription.close(), subscriptions)
    return keys(received)


@row
async def member_list(client: Client, job: Job) -> Outcome:
    return [member.label for member in await client.members(job.name, LONG_S)]


@row
async def member_watch(client: Client, job: Job) -> Outcome:
    watch = await client.watch_members(job.name)
    await anext(watch)
    joined = []
    for item in job.items:
        await client.subscribe(job.name, label=item["key"])
        if member := (await anext(watch)).member:
            joined.append(member.label)
    return joined


@row
async def ephemeral_push(client: Client, job: Job) -> None:
    await in_tasks(lambda item: client.ephemeral.push(job.name, item), job.items)


@row
async def ephemeral_push_many(client: Client, job: Job) -> None:
    for batch in batches(job.items):
        await client.ephemeral.push_many(job.name, batch)


@row
async def ephemeral_pop(client: Client, job: Job) -> Outcome:
    popped = []
    while messages := await client.ephemeral.pop(job.name, batch=BATCH):
        await client.ephemeral.ack(job.name, messages)
        popped += [message["payload"]["key"] for message in messages]
    return popped


@row
async def ephemeral_work(client: Client, job: Job) -> Outcome:
    return await work_off(client.ephemeral.work, job)


@row
async def push(client: Client, job: Job) -> None:
    await in_tasks(lambda item: client.push(job.name, item, partition=item["partition"]), job.items)


@row
async def push_many(client: Client, job: Job) -> None:
    for batch in batches(job.items):
        await client.push_many(job.name, [{"payload": item, "partition": item["partition"]} for item in batch])


@row
async def work(client: Client, job: Job) -> Outcome:
    return await work_off(client.work, job)


@row
async def work_with_writes(client: Client, job: Job) -> Outcome:
    return await work_off(client.work, job, lambda step: step.put(job.name, step.key, step.payload, ttl=LONG_S))


@row
async def transaction(client: Client, job: Job) -> Outcome:
    def commit(item: Item) -> Awaitable[bool]:
        writes = Transaction()
        writes.once(job.name, item["key"], ttl=LONG_S)
        writes.push(job.name, item, partition=item["partition"])
        return client.commit(writes)

    return sum(await in_tasks(commit, job.items))


@row
async def kv_put(client: Client, job: Job) -> None:
    await in_tasks(lambda item: client.kv.put(job.name, f"k/{item['key']}", item, ttl=LONG_S), job.items)


@row
async def kv_get(client: Client, job: Job) -> Outcome:
    return keys(await in_tasks(lambda item: client.kv.get(job.name, f"k/{item['key']}"), job.items))


@row
async def kv_put_if_version(client: Client, job: Job) -> Outcome:
    async def replace(item: Item) -> bool:
        value, version = await client.kv.get_with_version(job.name, f"k/{item['key']}")
        return await client.kv.put_if_version(job.name, f"k/{item['key']}", value, version=version, ttl=LONG_S)

    return sum(await in_tasks(replace, job.items))


@row
async def kv_incr(client: Client, job: Job) -> None:
    await in_tasks(lambda item: client.kv.incr(job.name, item["partition"], ttl=LONG_S), job.items)


@row
async def kv_delete(client: Client, job: Job) -> Outcome:
    return sum(await in_tasks(lambda item: client.kv.delete(job.name, f"k/{item['key']}"), job.items))


@row
async def kv_list(client: Client, job: Job) -> Outcome:
    return [entry.value["key"] async for entry in client.kv.list(job.name, "k/")]


@row
async def lock(client: Client, job: Job) -> Outcome:
    async def hold(item: Item) -> str:
        async with client.kv.lock(job.name_of(item)):
            return item["key"]

    return await in_tasks(hold, job.items)


@row
async def semaphore(client: Client, job: Job) -> Outcome:
    async with AsyncExitStack() as stack:
        permits = [client.kv.lock(job.name, ttl=LONG_S, limit=len(job.items)) for _ in job.items]
        return len({(await stack.enter_async_context(permit)).slot for permit in permits})


@row
async def timer_schedule(client: Client, job: Job) -> None:
    await in_tasks(lambda item: client.schedule(job.name, item, key=item["key"], delay=LONG_S), job.items)


@row
async def timer_cancel(client: Client, job: Job) -> Outcome:
    return sum(await in_tasks(lambda item: client.cancel_timer(job.name, item["key"]), job.items))


row.add(work_in_order=work)

if __name__ == "__main__":
    asyncio.run(row.run_async())
