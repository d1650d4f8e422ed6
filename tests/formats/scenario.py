"""Stores every kind of data through an old broker, and lists the checks that a later one must pass.

A check is a request and the fields that its response must have. Fixtures keep their checks for years,
so nothing may expire but what is due `SOON_S` after it was written.
"""

import base64
import json
import shutil
import time

from harness import wait_until

from .broker import Client, has_fields

TENANTS = ["00000000-0000-0000-0000-00000000000a", "00000000-0000-0000-0000-00000000000b"]
SOON_S = 20
# The longest duration that the API accepts.
DECADE_S = 315_360_000
SETTINGS = {"QUEEN_ENCRYPTION_KEY": "ab" * 32}
TENANCY = {"QUEEN_TENANCY_HEADER": "on"}
# Fields of a delivery that differ between groups.
DELIVERY = {"consumerGroup", "leaseId"}
PAYLOADS = [None, 1.5, 2**53, "text é€😀\0", [[], {}], {"z": 1, "a": {"b": False}}, "long " * 100]


def without(value, keys):
    if isinstance(value, dict):
        return {key: without(item, keys) for key, item in value.items() if key not in keys}
    return [without(item, keys) for item in value] if isinstance(value, list) else value


def push_body(queue, payloads, **fields):
    return {"items": [{"queue": queue, "payload": p, "transactionId": ascii(p)[:9], **fields} for p in payloads]}


def pop_path(queue, group="g", query="batch=1000&autoAck=true"):
    return f"pop/queue/{queue}?consumerGroup={group}&subscriptionMode=all&{query}"


def ack_body(message, **fields):
    return {name: message[name] for name in ["transactionId", "partitionId", "leaseId", "consumerGroup"]} | fields


class Writer(Client):
    """Writes through the old broker, and collects the checks of one tenant."""

    def __init__(self, broker, tenant, checks):
        super().__init__(broker, tenant)
        self.broker = broker
        self.schema = broker.schema_version()
        self.checks = checks

    def configure(self, queue, **options):
        return self.post("configure", {"queue": queue, "options": options})

    def operate(self, path, **operation):
        return self.post(path, {"operations": [operation]})["results"][0]

    def push(self, queue, payloads, status="queued", **fields):
        results = self.post("push", push_body(queue, payloads, **fields))
        assert all(result["status"] == status for result in results), results
        return results

    def pop(self, *arguments, **options):
        return (self.call("GET", pop_path(*arguments, **options)) or {"messages": []})["messages"]

    def lease(self, queue, batch=1, group="g", seconds=DECADE_S):
        return self.pop(queue, group, f"batch={batch}&leaseSeconds={seconds}&wait=true")

    def ack(self, message, **fields):
        assert has_fields(self.post("ack", ack_body(message, **fields)), [{"success": True}])

    def check(self, method, path, body, expected, **options):
        """With `poll`, the request is repeated until it passes. The lock token of the first result must
        be above `token_above`."""
        request = {"tenant": self.tenant, "method": method, "path": path, "body": body}
        self.checks.append(request | {"expected": expected} | options)

    def check_unchanged(self, path, body=None, ignore=()):
        method = "GET" if body is None else "POST"
        self.check(method, path, body, without(self.call(method, path, body), ignore))

    def check_operation(self, path, operation, expected, **options):
        self.check("POST", path, {"operations": [operation]}, {"results": [expected]}, **options)

    def check_push(self, queue, payloads, status="queued", **fields):
        self.check("POST", "push", push_body(queue, payloads, **fields), [{"status": status}] * len(payloads))

    def check_pop(self, queue, messages, **options):
        """`messages` has the fields of each message, or its payload if that is not an object."""
        messages = [without(item, DELIVERY) if isinstance(item, dict) else {"data": item} for item in messages]
        self.check("GET", pop_path(queue, **options), None, {"messages": messages} if messages else None)


def messages(old):
    old.configure("orders", namespace="shop", task="t", dedupWindowSeconds=DECADE_S)
    old.push("orders", PAYLOADS, partition="p é")
    item = {"queue": "orders", "partition": "traced", "payload": 1, "traceId": TENANTS[1]}
    old.post("transaction", {"operations": [{"type": "push", "items": [item]}]})
    delivered = old.pop("orders/partition/p%20%C3%A9", "first")
    assert [message["data"] for message in delivered] == PAYLOADS
    ids = {name: delivered[0][name] for name in ["transactionId", "partitionId"]}
    old.post("traces", ids | {"data": {"z": 1}, "traceNames": ["n"], "workerId": "w", "eventType": "e"})
    message = "{partitionId}/{transactionId}".format(**ids)
    for path in [f"messages/{message}", f"traces/{message}", "traces/by-name/n"]:
        old.check_unchanged(path)
    old.check_unchanged("fetch", {"entries": [{"queue": "orders", "partition": "traced", "offset": 0}]})
    old.check("POST", "traces", ids | {"data": 2}, {"success": True})
    old.check_pop("orders/partition/traced", old.pop("orders/partition/traced", "first"))
    old.check_push("orders", [1.5], status="duplicate", partition="p é")
    old.check_push("orders", [7], partition="p é")
    old.check_pop("orders/partition/p%20%C3%A9", [*delivered, 7])


def options(old):
    values = {
        "leaseTime": 77,
        "retryLimit": 9,
        "retryDelay": 1234,
        "deadLetterQueue": False,
        "dlqAfterMaxRetries": False,
        "delayedProcessing": 5,
        "windowBuffer": 6,
        "retentionEnabled": True,
        "retentionSeconds": 700,
        "completedRetentionSeconds": 800,
        "maxWaitTimeSeconds": 900,
        "dedupWindowSeconds": 11,
        "minPopWaitTime": 12,
        "maxSize": 13,
        "ttl": 14,
        "priority": 15,
        "retentionSinkHold": "sink",
        "retentionSinkHoldMaxSeconds": 1600,
    }
    if old.schema > 0:
        values |= {"overflow": "dropOldest", "maxDeliveries": 17, "ttlMs": 18_000, "queueExpiresMs": DECADE_S * 1000}
        values |= {"onExpired": "forward", "expiredQueue": "late"}
    stored = old.configure("tuned", **values)["options"]
    assert has_fields(stored, values), stored
    old.check("POST", "configure", {"queue": "tuned"}, {"options": stored})

    old.configure("full", maxSize=2)
    old.push("full", [0, 1])
    old.check("POST", "push", push_body("full", [2]), {"code": "queue_full"})


def groups(old):
    old.configure("events", namespace="news")
    old.push("events", range(5))
    old.pop("events", "slow", "batch=2&autoAck=true")
    old.pop("events", "fast")
    old.call("GET", "pop/queue/events?consumerGroup=late&subscriptionMode=new")
    discovery = "pop?namespace=news&consumerGroup=finder&subscriptionMode=new&batch=9&autoAck=true"
    old.call("GET", discovery)
    old.pop("removed_group", "removed")
    old.call("DELETE", "consumer-groups/removed")
    old.check_push("events", [5])
    for group, start in [("slow", 2), ("fast", 5), ("late", 5), ("created", 0)]:
        old.check_pop("events", range(start, 6), group=group)
    old.check("GET", discovery, None, {"messages": [{"data": 5}]})
    # A group that pops by namespace reads a later queue from its start.
    old.check("POST", "configure", {"queue": "more", "options": {"namespace": "news"}}, {})
    old.check_push("more", [6])
    old.check("GET", discovery, None, {"messages": [{"data": 6}]})

    old.push("deleted", [0])
    old.call("DELETE", "resources/queues/deleted")
    old.check_pop("deleted", [])


def conflation(old):
    old.pop("prices", query="conflation=true")
    old.push("prices", range(3))
    old.check_pop("prices", [2])


def leases(old):
    old.push("leased", range(3))
    for group in ["g", "h"]:
        first, second = old.lease("leased", batch=2, group=group)
        old.ack(first)
        old.check_pop("leased", [], group=group)
        old.check("POST", f"lease/{second['leaseId']}/extend", {"seconds": 600}, {"renewed": 1})
        old.check("POST", "ack", ack_body(second), [{"success": True}])
        old.check_pop("leased", [2], group=group)

    # The failure that the old broker has counted makes the next one the last.
    old.configure("retried", retryLimit=1, retryDelay=0)
    old.push("retried", [0])
    old.ack(old.lease("retried")[0], status="failed", error="first")
    old.check("POST", "ack", ack_body(old.lease("retried")[0], status="failed", error="second"), [{"success": True}])
    old.check("GET", "dlq?queue=retried", None, {"messages": [{"data": 0, "errorMessage": "second"}]})


def expired_lease(old):
    old.push("abandoned", [0])
    old.lease("abandoned", seconds=1)
    # A lease that ends after the last checkpoint of the old broker is extended, as after any outage.
    checkpointed = time.monotonic() + 3
    wait_until(lambda: time.monotonic() > checkpointed, "the lease has expired")
    old.check_pop("abandoned", [{"data": 0, "deliveryAttempt": 2}])


def dead_letters(old):
    for queue, is_encrypted in [("failing", False), ("secret", True)]:
        old.configure(queue, encryptionEnabled=is_encrypted)
        old.push(queue, ["bad", "good"])
        old.ack(old.lease(queue)[0], status="dlq", error="invalid")
        letters = old.call("GET", f"dlq?queue={queue}")["messages"]
        assert has_fields(letters, [{"data": "bad", "errorMessage": "invalid"}]), letters
        old.check_unchanged(f"dlq?queue={queue}")
        old.check("POST", "dlq/replay", {"queue": queue}, {"moved": 1})
        old.check_pop(queue, ["good", "bad"])

    old.configure("was_secret", encryptionEnabled=True)
    old.push("was_secret", ["encrypted"])
    old.configure("was_secret", encryptionEnabled=False)
    old.push("was_secret", ["plain"])
    old.check_pop("was_secret", ["encrypted", "plain"])


def replayed(old):
    """Before schema 22, a replayed dead letter was stored for every group."""
    old.push("replayed", [0])
    old.pop("replayed", "done")
    old.ack(old.lease("replayed")[0], status="dlq")
    old.post("dlq/replay", {"queue": "replayed"})
    old.check_pop("replayed", [] if old.schema >= 22 else [0], group="done")
    old.check_pop("replayed", [0])


def purged(old):
    """Before schema 23, a purge did not record its end."""
    if old.schema < 23:
        return
    old.configure("purged", dedupWindowSeconds=DECADE_S)
    old.push("purged", [0, 1])
    old.post("resources/queues/purged/purge", {})
    old.push("purged", [2])
    totals = {"total": 3, "pending": 1, "settled": 0, "purged": 2}
    old.check("GET", "resources/queues/purged", None, {"totals": totals})
    old.check("GET", "messages?queue=purged&from=2000-01-01T00:00:00Z", None, {"messages": [{"payload": 2}]})
    old.check_pop("purged", [2])


def redelivered(old):
    old.configure("redelivered", retryDelay=0)
    old.push("redelivered", [0, 1])
    first, _ = old.lease("redelivered", batch=2)
    old.ack(first, status="failed")
    (first,) = old.lease("redelivered")
    old.ack(first)
    # Schema 19 has added the count of each message.
    old.check_pop("redelivered", [{"data": 1, "deliveryAttempt": 2} if old.schema >= 19 else 1])


def key_values(old):
    old.call("PUT", "kv/carts/lasting", {"value": {"z": old.tenant, "a": "\0"}, "forever": True})
    increment = {"op": "incr", "ns": "counts", "key": "k", "delta": 2, "ttlSeconds": DECADE_S}
    old.operate("kv", **increment)
    old.check_unchanged("kv/carts/lasting")
    old.check_unchanged("kv/counts/k")
    old.check_operation("kv", increment, {"value": 4})


def locks(old):
    acquire = {"op": "acquire", "name": "report", "ttlSeconds": DECADE_S}
    token = old.operate("locks", **acquire, owner="a")["token"]
    old.check_operation("locks", acquire | {"owner": "b"}, {"acquired": False})
    old.check_operation("locks", {"op": "release", "name": "report", "token": token}, {"released": True})
    old.check_operation("locks", acquire | {"owner": "b"}, {"acquired": True}, token_above=token)


def streams(old):
    query = {"name": "sums", "source_queue": "numbers", "sink_queue": "totals", "config_hash": "h"}
    old.push("numbers", [3, 4])
    query_id = old.post("/streams/v1/queries", query)["query_id"]

    def cycle(total):
        (message,) = old.lease("numbers", group="streams.sums")
        return {
            "query_id": query_id,
            "partition_id": message["partitionId"],
            "ack": {"transactionId": message["transactionId"], "leaseId": message["leaseId"], "count": 1},
            "state_ops": [{"type": "upsert", "key": "sum", "value": total}],
            "push_items": [{"queue": "totals", "payload": total}],
        }

    old.post("/streams/v1/cycle", cycle(3))
    second = cycle(7)
    old.check_unchanged("/streams/v1/state/get", {name: second[name] for name in ["query_id", "partition_id"]})
    old.check("POST", "/streams/v1/queries", query, {"query_id": query_id, "fresh": False})
    old.check("POST", "/streams/v1/cycle", second, {"success": True})
    old.check_pop("totals", [3, 7])


def policies(old):
    definition = {"message-ttl": 60_000, "expires": DECADE_S * 1000}
    if old.schema >= 11:
        definition |= {"leaseTime": 21, "retryLimit": 22, "retryDelay": 23, "maxDeliveries": 24}
        definition |= {"dedupWindowSeconds": 25, "retentionSeconds": 26}
    if old.schema >= 12:
        definition |= {"groupExpiresMs": 27_000}
    old.call("PUT", "policies/short", {"pattern": r"^tmp\.", "priority": 3, "definition": definition})
    stored = wait_until(
        lambda: (found := old.configure("tmp.a", retryLimit=4)["options"]).get("ttlMs") and found, "the policy applies"
    )
    old.check_unchanged("policies")
    old.check("POST", "configure", {"queue": "tmp.a"}, {"options": stored})
    old.check("POST", "configure", {"queue": "tmp.b"}, {"options": {"ttlMs": 60_000}})


def ephemeral_declarations(old):
    values = {"maxBytes": 4096, "maxLength": 5, "policy": "dropOldest", "ttlSeconds": 60, "leaseSeconds": 7}
    values |= {"retryLimit": 8, "windowBuffer": {"ms": 9, "count": 3}}
    old.post("ephemeral/configure", {"queue": "tuned", "options": values})
    old.post("ephemeral/configure", {"queue": "small", "options": {"maxLength": 1}})
    old.post("ephemeral/configure", {"queue": "removed"})
    old.call("DELETE", "ephemeral/queue/removed")
    old.check_unchanged("ephemeral/queues", ignore={"cellBytes"})
    push = {"queue": "small", "messages": [{"payload": 1}]}
    old.check("POST", "ephemeral/push", push, {"pushed": 1})
    old.check("POST", "ephemeral/push", push, {"code": "queue_full"})


def max_wait(old):
    """Leaves work that the later broker must do without a request."""
    old.configure("impatient", maxWaitTimeSeconds=SOON_S)
    old.push("impatient", [0])
    old.check("GET", "dlq?queue=impatient", None, {"messages": [{"data": 0}]}, poll=True)


def expiry(old):
    old.configure("expiring", onExpired="dlq")
    old.push("expiring", ["soon"], ttlSeconds=SOON_S)
    old.push("expiring", ["later"], ttlSeconds=DECADE_S)
    old.check("GET", "dlq?queue=expiring", None, {"messages": [{"data": "soon"}]}, poll=True)
    old.check_pop("expiring", ["later"])


def forwarded_under_lease(old):
    """Group `other` causes the copy while `g` holds the message, whose skip must not make a second."""
    if old.schema < 24:
        return
    old.configure("overflowed", maxSize=1, overflow="dropOldest", onExpired="forward", expiredQueue="overflow")
    old.pop("overflowed", "other")
    old.push("overflowed", [0])
    [message] = old.lease("overflowed")
    old.push("overflowed", [1])
    [copy] = old.lease("overflow", group="first")
    body = {"partitionId": message["partitionId"], "offset": 0}
    old.check("POST", "consumer-groups/g/queues/overflowed/skip", body, {"expired": True})
    old.check_pop("overflow", [copy["data"]])
    old.check_pop("overflowed", [1])


LASTING = [
    messages,
    options,
    groups,
    leases,
    expired_lease,
    dead_letters,
    replayed,
    purged,
    redelivered,
    ephemeral_declarations,
]
LASTING_SINCE_0_1_0 = [conflation, key_values, locks, streams, policies, forwarded_under_lease]


def grants(operator):
    grant = {"enabled": True, "maxBytes": 1 << 20, "maxQueues": 9, "maxMessagesPerSecond": 1000}
    for tenant in TENANTS:
        # The prototype has no route for grants.
        operator.broker.query(f"INSERT INTO queen.ephemeral_grant VALUES ('{tenant}', true, {1 << 20}, 9, 1000)")
    if operator.schema > 0:
        operator.call("PUT", f"system/grants/{TENANTS[1]}", grant | {"defaultOptions": {"maxLength": 3}})
        operator.check_unchanged("system/grants")
    operator.check("GET", "system/grants", None, {"grants": [grant | {"tenant": tenant} for tenant in TENANTS]})


def timers(operator, writers):
    """Leaves the firing paused, because a timer cannot be set far enough ahead."""
    operator.post("system/kv-timers", {"timersFireEnabled": False})
    for old in writers:
        old.configure("due", encryptionEnabled=True)
        for key, delay_ms in [("now", 0), ("later", 86_400_000)]:
            payload = base64.b64encode(json.dumps(key).encode()).decode()
            timer = {"queue": "due", "partition": "p", "timerKey": key, "txn": key, "payload": payload}
            old.operate("timers", op="schedule", delayMs=delay_ms, **timer)
            old.check_unchanged(f"timers/due/{key}")
        old.check("DELETE", "timers/due/later", None, {"status": "cancelled"})
    operator.check_unchanged("system/kv-timers")
    operator.check("POST", "system/kv-timers", {"timersFireEnabled": True}, {})
    for old in writers:
        old.check_pop("due", [{"data": "now", "transactionId": "now", "partition": "p"}], query="wait=true")


def pause_pushes(operator, enabled):
    operator.post("system/maintenance", {"enabled": enabled})
    if not enabled:
        wait_until(lambda: operator.call("GET", "status/buffers")["pending"] == 0, "the spool is replayed")


def overdue_message(operator, old):
    """Replays a message after its deadline and behind a newer one, which sets record flag 16."""
    broker = operator.broker
    parked = broker.spool_dir.with_name("parked")

    def restart(spool_from, spool_to):
        broker.stop()
        shutil.rmtree(spool_to, ignore_errors=True)
        spool_from.rename(spool_to)
        broker.start()
        broker.wait_for_database()

    old.configure("overdue", onExpired="dlq")
    pause_pushes(operator, True)
    old.push("overdue", ["spooled"], status="buffered", ttlSeconds=1)
    expired = time.monotonic() + 1
    restart(broker.spool_dir, parked)
    pause_pushes(operator, False)
    wait_until(lambda: time.monotonic() > expired, "the TTL has passed")
    old.push("overdue", ["newer"])
    restart(parked, broker.spool_dir)
    wait_until(lambda: old.call("GET", "dlq?queue=overdue")["messages"], "there is a dead letter")
    old.check_unchanged("dlq?queue=overdue")
    old.check_pop("overdue", ["newer"])


def spool(operator, writers):
    """Leaves three messages of each tenant in the spool, after three that have been replayed."""
    pushed = {old: [] for old in writers}
    for start in [0, 3]:
        pause_pushes(operator, False)
        pause_pushes(operator, True)
        for old in writers:
            ttl = {"ttlSeconds": DECADE_S} if old.schema > 0 else {}
            pushed[old] += old.push("spooled", range(start, start + 3), status="buffered", **ttl)
    operator.check("GET", "status/buffers", None, {"pending": 3 * len(writers)}, poll=True)
    for old in writers:
        old.check_push("spooled", [6], status="buffered")
    operator.check("POST", "system/maintenance", {"enabled": False}, {})
    operator.check("GET", "status/buffers", None, {"pending": 0}, poll=True)
    for old, results in pushed.items():
        spooled = [
            {"data": index, "id": result["message_id"], "producerSub": "producer"}
            for index, result in enumerate(results)
        ]
        old.check_pop("spooled", [*spooled, 6])


def write(broker, tenants):
    """Fills a broker that has `SETTINGS`. Returns the checks, in the order in which they must run."""
    checks, spool_checks = [], []
    operator = Writer(broker, None, checks)
    writers = [Writer(broker, tenant, checks) for tenant in tenants]
    is_prototype = operator.schema == 0
    grants(operator)
    if not is_prototype:
        overdue_message(operator, writers[0])
        timers(operator, writers)
    lasting = LASTING + ([] if is_prototype else LASTING_SINCE_0_1_0)
    for feature in lasting + [max_wait] + ([] if is_prototype else [expiry]):
        for old in writers:
            feature(old)
    # Pushes stay paused until these checks have run.
    spool(Writer(broker, None, spool_checks), [Writer(broker, tenant, spool_checks) for tenant in tenants])
    operator.check("GET", "/health", None, {"status": "healthy"}, poll=True)
    return spool_checks + checks
