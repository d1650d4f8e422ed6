"""The rows of plain HTTP."""

from collections.abc import Callable
from itertools import islice
from typing import Any

import fixtures as f
from host import Rows, in_threads
from job import LONG_S, Item, Job, Outcome, batches, keys

from api import Api, event_payloads, poll

row = Rows(Api)


def call_each(api: Api, job: Job, options: Callable[[Item], dict[str, object]]) -> Outcome:
    def send(item: Item) -> Any:
        body = {"queue": job.name, "payload": item, "timeoutMs": LONG_S * 1000, **options(item)}
        return api.post("ephemeral/request", body)["payload"]

    return keys(in_threads(send, job.items))


def group_path(job: Job) -> str:
    return f"consumer-groups/__QUEUE_MODE__/queues/{job.name}"


def unblock_each(api: Api, job: Job, action: str) -> None:
    def unblock(item: Item) -> None:
        [blocker] = api.get(f"{group_path(job)}/blockers?partition={item['key']}")["blockers"]
        api.post(f"{group_path(job)}/{action}", {name: blocker[name] for name in ("partitionId", "offset", "leaseId")})

    in_threads(unblock, job.items)


def drain_dead_letters(api: Api, job: Job, method: str, path: str, counter: str) -> int:
    responses = [api.send(method, path, {"queue": job.name})]
    while responses[-1]["more"]:
        responses.append(api.send(method, path, {"queue": job.name}))
    return sum(response[counter] for response in responses)


def lock_operation(api: Api, op: str, name: str, **fields: object) -> Any:
    return api.post("locks", [{"op": op, "name": name, **fields}])["results"][0]


@row
def call(api: Api, job: Job) -> Outcome:
    return call_each(api, job, lambda _: {})


@row
def call_routing_key(api: Api, job: Job) -> Outcome:
    return call_each(api, job, lambda item: {"routingKey": item["partition"]})


@row
def call_max_wait(api: Api, job: Job) -> Outcome:
    return call_each(api, job, lambda item: {"maxWaitMs": 60_000 + item["amount"] % 60_000})


@row
def reply_stream(api: Api, job: Job) -> Outcome:
    with api.events("POST", "ephemeral/request", {"queue": job.name, "payload": 0}) as response:
        return [item["key"] for item in event_payloads(response)]


@row
def running_calls(api: Api, job: Job) -> Outcome:
    return int(api.get(f"activity/services?service={job.name}")["services"][0]["running"])


@row
def topic(api: Api, job: Job) -> Outcome:
    received = []
    with api.events("GET", f"ephemeral/subscribe?queue={job.name}") as response:
        response.readline()  # The first gap shows that the subscriber is registered.
        for batch in batches(job.items):
            messages = [{"payload": item} for item in batch]
            api.post("ephemeral/push", {"queue": job.name, "publish": True, "messages": messages})
            received += keys(list(islice(event_payloads(response), len(batch))))
    return received


@row
def member_list(api: Api, job: Job) -> Outcome:
    return [member["label"] for member in api.pages(f"ephemeral/queues/{job.name}/members?", "members")]


@row
def connection_list(api: Api, job: Job) -> Outcome:
    return [job.key_of(one["name"]) for one in api.pages(f"activity/connections?search={job.name}&", "connections")]


@row
def ephemeral_push(api: Api, job: Job) -> None:
    f.push_ephemeral_each(api, job, lambda _: {"queue": job.name})


@row
def ephemeral_configure(api: Api, job: Job) -> None:
    def declare(item: Item) -> None:
        api.post("ephemeral/configure", {"queue": job.name_of(item), "options": {"ttlMs": item["amount"]}})

    in_threads(declare, job.items)


@row
def push(api: Api, job: Job) -> None:
    in_threads(lambda item: api.post("push", {"items": [f.message(job, item)]}), job.items)


@row
def push_duplicates(api: Api, job: Job) -> Outcome:
    results = f.push_all(api, [f.message(job, item) for item in job.items])
    return [result["transaction_id"] for result in results if result["status"] == "duplicate"]


@row
def pop_namespace(api: Api, job: Job) -> Outcome:
    return f.settle(api, f"pop?namespace={job.name}&")


@row
def tail(api: Api, job: Job) -> Outcome:
    found = []
    for batch in batches(sorted({item["partition"] for item in job.items}), 256):
        entries = [{"queue": job.name, "partition": partition, "offset": 0} for partition in batch]
        for entry in api.post("fetch", {"entries": entries})["entries"]:
            found += [record["payload"]["key"] for record in entry["records"]]
    return found


@row
def transaction(api: Api, job: Job) -> None:
    def commit(item: Item) -> None:
        operations = [{"type": "push", "items": [f.message(job, item)]}]
        marker = f.put_operation(job, item) | {"op": "putIfAbsent", "value": True, "required": True}
        api.post("transaction", {"operations": operations, "kv": [marker]})

    in_threads(commit, job.items)


@row
def expiry(api: Api, job: Job) -> Outcome:
    f.push_all(api, [f.message(job, item, ttlMs=1 + item["amount"] % 100) for item in job.items])
    return int(poll(lambda: api.get(f"dlq?queue={job.name}&limit=1")["total"], lambda total: total == len(job.items)))


@row
def retention(api: Api, job: Job) -> Outcome:
    api.post(
        "configure",
        {"queue": job.name, "options": {"retentionEnabled": True, "retentionSeconds": 1, "dedupWindowSeconds": 0}},
    )
    last = {"entries": [{"queue": job.name, "partition": item["key"], "offset": 0} for item in job.items[-20:]]}
    # Statistics would cost more than the deletion, so first wait for a few of the messages.
    poll(lambda: api.post("fetch", last)["entries"], lambda entries: all(one["logStartOffset"] for one in entries))
    left = poll(lambda: api.get(f"resources/queues/{job.name}?limit=1")["totals"]["total"], lambda total: not total)
    return len(job.items) - int(left)


@row
def stream_cycle(api: Api, job: Job) -> None:
    query = api.post("/streams/v1/queries", {"name": job.name, "source_queue": job.name, "config_hash": "1"})

    def cycle(popped: Any) -> None:
        target = {"query_id": query["query_id"], "partition_id": popped["partitionId"]}
        api.post("/streams/v1/state/get", target)
        state = [{"type": "upsert", "key": "last", "value": popped["data"]}]
        results = [f.message(job, popped["data"], queue=f"{job.name}.results")]
        ack = {
            "transactionId": popped["transactionId"],
            "leaseId": popped["leaseId"],
            "status": "completed",
            "count": 1,
        }
        api.post("/streams/v1/cycle", target | {"state_ops": state, "push_items": results, "ack": ack})

    for messages in f.pop_batches(api, f"pop/queue/{job.name}?consumerGroup=streams.{job.name}&"):
        in_threads(cycle, messages)


@row
def stream_query(api: Api, job: Job) -> Outcome:
    def register_and_delete(item: Item) -> bool:
        name = job.name_of(item)
        api.post("/streams/v1/queries", {"name": name, "source_queue": name, "config_hash": item["partition"]})
        return bool(api.send("DELETE", f"/streams/v1/queries/{name}")["deleted"])

    return sum(in_threads(register_and_delete, job.items))


@row
def lease_extend(api: Api, job: Job) -> Outcome:
    def extend(item: Item) -> int:
        lease = api.get(f"pop/queue/{job.name}/partition/{item['key']}")["leaseId"]
        return int(api.post(f"lease/{lease}/extend", {"seconds": LONG_S})["renewed"])

    return sum(in_threads(extend, job.items))


@row
def message_get(api: Api, job: Job) -> Outcome:
    paths = [f"messages/{popped['partitionId']}/{popped['transactionId']}" for popped in f.pop_namespace(api, job)]
    return keys([message["data"] for message in in_threads(api.get, paths)])


@row
def queue_show(api: Api, job: Job) -> Outcome:
    return sum(in_threads(lambda item: api.get(f"resources/queues/{job.name_of(item)}")["totals"]["total"], job.items))


@row
def queue_purge(api: Api, job: Job) -> Outcome:
    return sum(
        in_threads(lambda item: api.post(f"resources/queues/{job.name_of(item)}/purge", {})["purged"], job.items)
    )


@row
def queue_delete(api: Api, job: Job) -> Outcome:
    paths = [f"resources/queues/{job.name_of(item)}" for item in job.items]
    return sum(in_threads(lambda path: api.send("DELETE", path)["existed"], paths))


@row
def ephemeral_queue_delete(api: Api, job: Job) -> Outcome:
    paths = [f"ephemeral/queue/{job.name_of(item)}" for item in job.items]
    return sum(in_threads(lambda path: api.send("DELETE", path)["deleted"], paths))


@row
def policy(api: Api, job: Job) -> Outcome:
    api.send("PUT", f"policies/{job.name}", {"pattern": f"^{job.name}[.]", "definition": {"message-ttl": 1}})
    total = poll(lambda: api.get("dlq?limit=1")["total"], lambda total: total >= len(job.items))
    api.send("DELETE", f"policies/{job.name}")
    while api.send("DELETE", "dlq", {"all": True})["more"]:
        pass
    return int(total)


@row
def group_delete(api: Api, job: Job) -> Outcome:
    paths = [f"consumer-groups/{job.name_of(item)}/queues/{job.name}.{item['partition']}" for item in job.items]
    return sum(in_threads(lambda path: api.send("DELETE", path)["success"], paths))


@row
def group_seek_partition(api: Api, job: Job) -> None:
    in_threads(lambda item: api.post(f"{group_path(job)}/partitions/{item['key']}/seek", {"offset": 0}), job.items)


@row
def dlq_replay_one(api: Api, job: Job) -> None:
    letters = api.pages(f"dlq?queue={job.name}&", "messages")
    in_threads(lambda letter: api.post(f"dlq/{letter['id']}/replay", {}), letters)


@row
def configure(api: Api, job: Job) -> None:
    def declare(item: Item) -> None:
        api.post("configure", {"queue": job.name_of(item), "options": {"leaseTime": item["amount"]}})

    in_threads(declare, job.items)


@row
def overview(api: Api, job: Job) -> Outcome:
    for path in ("resources/overview", "status", "activity/attention", "activity/queues", "system/metrics"):
        with api.events("GET", path) as response:
            response.read()
    namespaces = api.get("resources/namespaces")["namespaces"]
    return sum(namespace["queues"] for namespace in namespaces if namespace["namespace"] == job.name)


@row
def partition_list(api: Api, job: Job) -> Outcome:
    return [one["partition"] for one in api.pages(f"resources/queues/{job.name}/depth?", "partitions")]


@row
def purge(api: Api, job: Job) -> Outcome:
    return int(api.post(f"resources/queues/{job.name}/purge", {})["purged"])


@row
def group_list(api: Api, job: Job) -> Outcome:
    return [job.key_of(group["name"]) for group in api.offset_pages(f"consumer-groups?search={job.name}&", list)]


@row
def group_cursors(api: Api, job: Job) -> Outcome:
    def select(page: Any) -> list[Any]:
        return [(queue, cursor["partition"]) for queue, group in page.items() for cursor in group["partitions"]]

    return [name for queue, name in api.offset_pages("consumer-groups/__QUEUE_MODE__?", select) if queue == job.name]


@row
def group_seek(api: Api, job: Job) -> Outcome:
    preview = api.get(f"{group_path(job)}/seek-preview?offset=0")
    api.post(f"{group_path(job)}/seek", {"offset": 0})
    return int(preview["repeated"])


@row
def group_skip(api: Api, job: Job) -> None:
    unblock_each(api, job, "skip")


@row
def group_retry(api: Api, job: Job) -> None:
    unblock_each(api, job, "retry")


@row
def dlq_ack(api: Api, job: Job) -> Outcome:
    return f.settle(api, f"pop/queue/{job.name}?", "dlq")


@row
def dlq_replay(api: Api, job: Job) -> Outcome:
    return drain_dead_letters(api, job, "POST", "dlq/replay", "replayed")


@row
def dlq_purge(api: Api, job: Job) -> Outcome:
    return drain_dead_letters(api, job, "DELETE", "dlq", "deleted")


@row
def kv_put(api: Api, job: Job) -> None:
    in_threads(lambda item: api.post("kv", [f.put_operation(job, item)]), job.items)


@row
def kv_get(api: Api, job: Job) -> Outcome:
    return keys(in_threads(lambda item: api.get(f"kv/{job.name}/k/{item['key']}")["value"], job.items))


@row
def kv_put_if_version(api: Api, job: Job) -> Outcome:
    def replace(item: Item) -> bool:
        version = api.get(f"kv/{job.name}/k/{item['key']}")["version"]
        return bool(api.post("kv", [f.put_operation(job, item) | {"expect": version}])["results"][0]["applied"])

    return sum(in_threads(replace, job.items))


@row
def kv_incr(api: Api, job: Job) -> None:
    operation = {"op": "incr", "ns": job.name, "delta": 1, "ttlSeconds": LONG_S}
    in_threads(lambda item: api.post("kv", [operation | {"key": item["partition"]}]), job.items)


@row
def kv_delete(api: Api, job: Job) -> Outcome:
    return sum(in_threads(lambda item: api.send("DELETE", f"kv/{job.name}/k/{item['key']}")["applied"], job.items))


@row
def lock(api: Api, job: Job) -> Outcome:
    def hold(item: Item) -> bool:
        token = lock_operation(api, "acquire", job.name_of(item), owner="bench", ttlSeconds=LONG_S)["token"]
        return bool(lock_operation(api, "release", job.name_of(item), token=token)["released"])

    return sum(in_threads(hold, job.items))


@row
def semaphore(api: Api, job: Job) -> Outcome:
    options = {"limit": len(job.items), "ttlSeconds": LONG_S}
    return len({lock_operation(api, "acquire", job.name, owner=item["key"], **options)["slot"] for item in job.items})


@row
def timer_schedule(api: Api, job: Job) -> None:
    in_threads(lambda item: api.post("timers", [f.timer_operation(job, item, LONG_S)]), job.items)


@row
def timer_cancel(api: Api, job: Job) -> Outcome:
    return sum(in_threads(lambda item: api.send("DELETE", f"timers/{job.name}/{item['key']}")["ok"], job.items))


@row
def timer_fire(api: Api, job: Job) -> None:
    f.store_timers(api, job, delay_s=0)
    poll(lambda: api.get(f"timers/{job.name}?limit=1")["rows"], lambda rows: not rows)


@row
def tenant_first_push(api: Api, job: Job) -> Outcome:
    def first_push(item: Item) -> str:
        headers = {"x-queen-tenant": f.tenant_of(job, item)}
        return str(api.send("POST", "push", {"items": [f.message(job, item)]}, headers)[0]["status"])

    return in_threads(first_push, job.items).count("queued")


@row
def grant(api: Api, job: Job) -> None:
    def set_grant(item: Item) -> None:
        api.send("PUT", f"system/grants/{f.tenant_of(job, item)}", {"maxQueues": item["amount"]})

    in_threads(set_grant, job.items)


row.add(
    ephemeral_push_many=f.push_ephemeral,
    ephemeral_pop=f.consume_ephemeral,
    ephemeral_pop_partitions=f.consume_ephemeral,
    ephemeral_queue_list=f.ephemeral_queues,
    push_many=f.push_messages,
    pop=f.consume,
    pop_partitions=f.consume,
    trace=f.trace_namespace,
    trace_list=f.traces,
    queue_list=f.durable_queues,
    dlq_list=f.dead_letters,
    kv_list=f.stored_keys,
    timer_list=f.timers,
)

if __name__ == "__main__":
    row.run_blocking()
