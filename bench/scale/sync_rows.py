"""The rows of Python's `SyncClient`."""

import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from host import Rows, in_threads
from job import BATCH, CONCURRENCY, LONG_S, Item, Job, Outcome, batches, keys
from queen_rpc import SyncClient, Transaction

row = Rows(SyncClient)


def echo(item: Item) -> Item:
    return item


def work_off(work: Callable[..., Any], job: Job, write: Callable[[Any], None] | None = None) -> Outcome:
    handled = []
    is_done = threading.Event()

    def handler(message: Any) -> None:
        if write:
            write(message)
        handled.append(message.payload["key"])
        if len(handled) >= len(job.items):
            is_done.set()

    worker = work(job.name, handler, concurrency=CONCURRENCY)
    is_done.wait()
    worker.close()
    return handled


@row
def call(client: SyncClient, job: Job) -> Outcome:
    return keys(in_threads(lambda item: client.request(job.name, item, LONG_S), job.items))


@row
def call_served(client: SyncClient, job: Job) -> Outcome:
    client.serve(job.name, echo, concurrency=CONCURRENCY)
    return call(client, job)


@row
def call_routing_key(client: SyncClient, job: Job) -> Outcome:
    def send(item: Item) -> Any:
        return client.request(job.name, item, LONG_S, routing_key=item["partition"])

    return keys(in_threads(send, job.items))


@row
def call_max_wait(client: SyncClient, job: Job) -> Outcome:
    def send(item: Item) -> Any:
        return client.request(job.name, item, LONG_S, max_wait=60 + item["amount"] % 60_000 / 1000)

    return keys(in_threads(send, job.items))


@row
def reply_stream(client: SyncClient, job: Job) -> Outcome:
    return [item["key"] for item in client.request_stream(job.name, 0, LONG_S)]


@row
def broadcast(client: SyncClient, job: Job) -> Outcome:
    in_threads(lambda item: client.serve(job.name, lambda _: item, concurrency=1, broadcast=True), job.items)
    return [item["key"] for item in client.request_many(job.name, 0, LONG_S)]


@row
def many_services(client: SyncClient, job: Job) -> Outcome:
    services = in_threads(lambda item: client.serve(job.name_of(item), echo, concurrency=1), job.items)
    replies = in_threads(lambda item: client.request(job.name_of(item), item, LONG_S), job.items)
    in_threads(lambda service: service.close(), services)
    return keys(replies)


@row
def topic(client: SyncClient, job: Job) -> Outcome:
    subscription = client.subscribe(job.name)
    in_threads(lambda item: client.publish(job.name, item, LONG_S, LONG_S), job.items)
    return [next(subscription)["key"] for _ in job.items]


@row
def fan_out(client: SyncClient, job: Job) -> Outcome:
    subscriptions = in_threads(lambda _: client.subscribe(job.name), job.items)
    client.publish(job.name, job.items[0], LONG_S, LONG_S)
    received = [next(subscription) for subscription in subscriptions]
    in_threads(lambda subscription: subscription.close(), subscriptions)
    return received.count(job.items[0])


@row
def many_topics(client: SyncClient, job: Job) -> Outcome:
    subscriptions = in_threads(lambda item: client.subscribe(job.name_of(item)), job.items)
    in_threads(lambda item: client.publish(job.name_of(item), item, LONG_S, LONG_S), job.items)
    received = [next(subscription) for subscription in subscriptions]
    in_threads(lambda subscription: subscription.close(), subscriptions)
    return keys(received)


@row
def member_list(client: SyncClient, job: Job) -> Outcome:
    return [member.label for member in client.members(job.name, LONG_S)]


@row
def member_watch(client: SyncClient, job: Job) -> Outcome:
    watch = client.watch_members(job.name)
    next(watch)
    joined = []
    for item in job.items:
        client.subscribe(job.name, label=item["key"])
        if member := next(watch).member:
            joined.append(member.label)
    return joined


@row
def ephemeral_push(client: SyncClient, job: Job) -> None:
    in_threads(lambda item: client.ephemeral.push(job.name, item), job.items)


@row
def ephemeral_push_many(client: SyncClient, job: Job) -> None:
    for batch in batches(job.items):
        client.ephemeral.push_many(job.name, batch)


@row
def ephemeral_pop(client: SyncClient, job: Job) -> Outcome:
    popped = []
    while messages := client.ephemeral.pop(job.name, batch=BATCH):
        client.ephemeral.ack(job.name, messages)
        popped += [message["payload"]["key"] for message in messages]
    return popped


@row
def ephemeral_work(client: SyncClient, job: Job) -> Outcome:
    return work_off(client.ephemeral.work, job)


@row
def push(client: SyncClient, job: Job) -> None:
    in_threads(lambda item: client.push(job.name, item, partition=item["partition"]), job.items)


@row
def push_many(client: SyncClient, job: Job) -> None:
    for batch in batches(job.items):
        client.push_many(job.name, [{"payload": item, "partition": item["partition"]} for item in batch])


@row
def work(client: SyncClient, job: Job) -> Outcome:
    return work_off(client.work, job)


@row
def work_with_writes(client: SyncClient, job: Job) -> Outcome:
    return work_off(client.work, job, lambda step: step.put(job.name, step.key, step.payload, ttl=LONG_S))


@row
def transaction(client: SyncClient, job: Job) -> Outcome:
    def commit(item: Item) -> bool:
        writes = Transaction()
        writes.once(job.name, item["key"], ttl=LONG_S)
        writes.push(job.name, item, partition=item["partition"])
        return client.commit(writes)

    return sum(in_threads(commit, job.items))


@row
def kv_put(client: SyncClient, job: Job) -> None:
    in_threads(lambda item: client.kv.put(job.name, f"k/{item['key']}", item, ttl=LONG_S), job.items)


@row
def kv_get(client: SyncClient, job: Job) -> Outcome:
    return keys(in_threads(lambda item: client.kv.get(job.name, f"k/{item['key']}"), job.items))


@row
def kv_put_if_version(client: SyncClient, job: Job) -> Outcome:
    def replace(item: Item) -> bool:
        value, version = client.kv.get_with_version(job.name, f"k/{item['key']}")
        return client.kv.put_if_version(job.name, f"k/{item['key']}", value, version=version, ttl=LONG_S)

    return sum(in_threads(replace, job.items))


@row
def kv_incr(client: SyncClient, job: Job) -> None:
    in_threads(lambda item: client.kv.incr(job.name, item["partition"], ttl=LONG_S), job.items)


@row
def kv_delete(client: SyncClient, job: Job) -> Outcome:
    return sum(in_threads(lambda item: client.kv.delete(job.name, f"k/{item['key']}"), job.items))


@row
def kv_list(client: SyncClient, job: Job) -> Outcome:
    return [entry.value["key"] for entry in client.kv.list(job.name, "k/")]


@row
def lock(client: SyncClient, job: Job) -> Outcome:
    def hold(item: Item) -> str:
        with client.kv.lock(job.name_of(item)):
            return item["key"]

    return in_threads(hold, job.items)


@row
def semaphore(client: SyncClient, job: Job) -> Outcome:
    with ExitStack() as stack:
        permits = [client.kv.lock(job.name, ttl=LONG_S, limit=len(job.items)) for _ in job.items]
        return len({stack.enter_context(permit).slot for permit in permits})


@row
def timer_schedule(client: SyncClient, job: Job) -> None:
    in_threads(lambda item: client.schedule(job.name, item, key=item["key"], delay=LONG_S), job.items)


@row
def timer_cancel(client: SyncClient, job: Job) -> Outcome:
    return sum(in_threads(lambda item: client.cancel_timer(job.name, item["key"]), job.items))


row.add(work_in_order=work)

if __name__ == "__main__":
    row.run_blocking()
