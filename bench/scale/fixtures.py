"""Stores what a row needs, and reads back what it has stored. The HTTP rows measure some of these functions."""

import json
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from uuid import NAMESPACE_URL, uuid5

from host import in_threads
from job import BATCH, LONG_S, Item, Job, batches

from api import Api, poll

# The limit of a request for keys or timers.
OPERATIONS_MAX = 256


def message(job: Job, item: Item, **fields: object) -> dict[str, object]:
    return {"queue": job.name, "partition": item["partition"], "transactionId": item["key"], "payload": item} | fields


def push_all(api: Api, messages: Sequence[object]) -> list[Any]:
    return [result for batch in batches(messages) for result in api.post("push", {"items": batch})]


def push_messages(api: Api, job: Job) -> None:
    push_all(api, [message(job, item) for item in job.items])


def push_to_one_partition(api: Api, job: Job) -> None:
    push_all(api, [message(job, item, partition="Default") for item in job.items])


def push_to_own_partitions(api: Api, job: Job) -> None:
    push_all(api, [message(job, item, partition=item["key"]) for item in job.items])


def push_to_own_queues(api: Api, job: Job) -> None:
    options = {"namespace": job.name}
    in_threads(lambda item: api.post("configure", {"queue": job.name_of(item), "options": options}), job.items)
    push_all(api, [message(job, item, queue=job.name_of(item)) for item in job.items])


def pop_batches(api: Api, path: str) -> Iterator[list[Any]]:
    """Pops until nothing is available. `path` must end where a parameter can follow."""
    while popped := api.get(f"{path}subscriptionMode=all&batch={BATCH}&partitions=256&leaseSeconds={LONG_S}"):
        yield popped["messages"]


def ack_of(popped: Any, status: str = "completed") -> dict[str, object]:
    return {name: popped[name] for name in ("transactionId", "partitionId", "leaseId")} | {"status": status}


def settle(api: Api, path: str, status: str = "completed") -> list[str]:
    settled = []
    for messages in pop_batches(api, path):
        acks = [ack_of(popped, status) for popped in messages]
        results = api.post("ack/batch", {"consumerGroup": messages[0]["consumerGroup"], "acknowledgments": acks})
        settled += [popped["data"]["key"] for popped, result in zip(messages, results) if result["success"]]
    return settled


def consume(api: Api, job: Job) -> list[str]:
    return settle(api, f"pop/queue/{job.name}?")


def completed_count(api: Api, job: Job) -> int:
    def read() -> int:
        return int(api.get(f"resources/queues/{job.name}?limit=1")["totals"]["settled"])

    return poll(read, lambda count: count == len(job.items))


def store_consumed(api: Api, job: Job) -> None:
    push_to_own_partitions(api, job)
    consume(api, job)


def store_leased(api: Api, job: Job) -> None:
    push_to_own_partitions(api, job)
    list(pop_batches(api, f"pop/queue/{job.name}?"))


def store_dead_letters(api: Api, job: Job) -> None:
    push_to_own_partitions(api, job)
    settle(api, f"pop/queue/{job.name}?", "dlq")


def dead_letters(api: Api, job: Job) -> list[str]:
    return [letter["data"]["key"] for letter in api.pages(f"dlq?queue={job.name}&", "messages")]


def create_groups(api: Api, job: Job) -> None:
    """Spreads them over queues, because one queue can have only 4,096."""

    def create(item: Item) -> None:
        api.get(f"pop/queue/{job.name}.{item['partition']}?consumerGroup={job.name_of(item)}")

    in_threads(create, job.items)


def pop_namespace(api: Api, job: Job) -> list[Any]:
    return [popped for messages in pop_batches(api, f"pop?namespace={job.name}&") for popped in messages]


def trace_namespace(api: Api, job: Job) -> None:
    def record(popped: Any) -> None:
        target = {name: popped[name] for name in ("transactionId", "partitionId")}
        api.post("traces", target | {"data": popped["data"], "traceNames": [job.name]})

    in_threads(record, pop_namespace(api, job))


def store_traces(api: Api, job: Job) -> None:
    api.post("configure", {"queue": job.name, "options": {"namespace": job.name}})
    push_to_own_partitions(api, job)
    trace_namespace(api, job)


def traces(api: Api, job: Job) -> list[str]:
    return [one["data"]["key"] for one in api.offset_pages(f"traces/by-name/{job.name}?", lambda page: page["traces"])]


def push_ephemeral(api: Api, job: Job) -> None:
    for batch in batches(job.items):
        api.post("ephemeral/push", {"queue": job.name, "messages": [{"payload": item} for item in batch]})


def push_ephemeral_each(api: Api, job: Job, target: Callable[[Item], dict[str, str]]) -> None:
    in_threads(lambda item: api.post("ephemeral/push", target(item) | {"messages": [{"payload": item}]}), job.items)


def push_to_ephemeral_partitions(api: Api, job: Job) -> None:
    push_ephemeral_each(api, job, lambda item: {"queue": job.name, "partition": item["key"]})


def push_to_ephemeral_queues(api: Api, job: Job) -> None:
    push_ephemeral_each(api, job, lambda item: {"queue": job.name_of(item)})


def consume_ephemeral(api: Api, job: Job) -> list[str]:
    acked = []
    while messages := api.get(f"ephemeral/pop?queue={job.name}&batch={BATCH}")["messages"]:
        acks = [{"id": popped["id"]} for popped in messages]
        results = api.post("ephemeral/ack", {"queue": job.name, "acks": acks})["results"]
        acked += [one["payload"]["key"] for one, result in zip(messages, results) if result["outcome"] == "acked"]
    return acked


def ephemeral_queues(api: Api, job: Job) -> list[str]:
    return [job.key_of(row["queue"]) for row in api.pages(f"ephemeral/queues?prefix={job.name}.&", "queues")]


def durable_queues(api: Api, job: Job) -> list[str]:
    return [job.key_of(row["name"]) for row in api.pages(f"resources/queues?prefix={job.name}.&", "queues")]


def put_operation(job: Job, item: Item) -> dict[str, object]:
    return {"op": "put", "ns": job.name, "key": f"k/{item['key']}", "value": item, "ttlSeconds": LONG_S}


def store_keys(api: Api, job: Job) -> None:
    for batch in batches(job.items, OPERATIONS_MAX):
        api.post("kv", [put_operation(job, item) for item in batch])


def stored_values(api: Api, job: Job) -> list[Any]:
    values = []
    query: dict[str, object] = {"namespace": job.name, "limit": 1000}
    while True:
        page = api.post("resources/kv/list", query)
        values += [row["value"] for row in page["rows"]]
        if not page["truncated"]:
            return values
        query["after"] = page["nextAfter"]


def stored_keys(api: Api, job: Job) -> list[str]:
    return [value["key"] for value in stored_values(api, job)]


def counter_total(api: Api, job: Job) -> int:
    return int(sum(stored_values(api, job)))


def timer_operation(job: Job, item: Item, delay_s: int) -> dict[str, object]:
    target = {"queue": job.name, "partition": item["partition"], "timerKey": item["key"], "txn": item["key"]}
    return {
        "op": "schedule",
        **target,
        "delayMs": delay_s * 1000,
        "payload": b64encode(json.dumps(item).encode()).decode(),
    }


def store_timers(api: Api, job: Job, delay_s: int = LONG_S) -> None:
    for batch in batches(job.items, OPERATIONS_MAX):
        api.post("timers", [timer_operation(job, item, delay_s) for item in batch])


def timers(api: Api, job: Job) -> list[str]:
    return [row["timerKey"] for row in api.pages(f"timers/{job.name}?mode=list&", "rows")]


def tenant_of(job: Job, item: Item) -> str:
    return str(uuid5(NAMESPACE_URL, job.name_of(item)))


def granted(api: Api, job: Job) -> list[str]:
    tenants = {row["tenant"] for row in api.pages("system/grants?", "grants")}
    return [item["key"] for item in job.items if tenant_of(job, item) in tenants]
