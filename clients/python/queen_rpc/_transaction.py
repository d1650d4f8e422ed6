"""Transactions and jobs as plain data, and the form of their writes on the wire."""

from base64 import b64encode
from dataclasses import KW_ONLY, dataclass
from math import ceil, inf
from typing import Any, Generic, TypeVar
from uuid import uuid4
from zlib import crc32

from ._lock_blocks import check_outside_locks, next_number
from ._protocol import QueenError, decode, encode
from ._request import API, Request, check_names, milliseconds, present

Payload = TypeVar("Payload")
# With this many, a job rarely waits for a failing one. A partition for each job would slow every failover.
HASHED_PARTITIONS = 16_384


class Transaction:
    """Writes that `Client.commit` applies together or not at all.

    The methods have the arguments of the client's, and send nothing. Each appends a dictionary to
    `writes`, with its name under "op" and a JSON copy of its arguments.
    A second write of the same key or timer raises ValueError.
    """

    def __init__(self) -> None:
        self.writes: list[dict[str, Any]] = []
        self._targets = set()
        self._is_closed = False

    def push(
        self,
        queue: str,
        payload: Any,
        *,
        partition: str | None = None,
        key: str | None = None,
        ttl: float | None = None,
    ) -> None:
        """If `key` is a duplicate, the transaction fails with "duplicate"."""
        self._add(op="push", queue=queue, payload=payload, **present(partition=partition, key=key, ttl=ttl))

    def put(self, namespace: str, key: str, value: Any, *, ttl: float | None) -> None:
        self._add(op="put", namespace=namespace, key=key, value=value, **present(ttl=ttl))

    def put_if_absent(self, namespace: str, key: str, value: Any, *, ttl: float | None) -> None:
        """If the key exists, the other writes are still applied."""
        self._add(op="put_if_absent", namespace=namespace, key=key, value=value, **present(ttl=ttl))

    def put_if_version(self, namespace: str, key: str, value: Any, *, version: int, ttl: float | None) -> None:
        """If the key has another version, the transaction fails with "kv_precondition"."""
        self._add(op="put_if_version", namespace=namespace, key=key, value=value, version=version, **present(ttl=ttl))

    def incr(
        self,
        namespace: str,
        key: str,
        delta: float = 1,
        *,
        ttl: float | None,
        min: float | None = None,
        max: float | None = None,
    ) -> None:
        """If the sum is beyond `min` or `max`, the transaction fails with "kv_precondition"."""
        self._add(op="incr", namespace=namespace, key=key, delta=delta, **present(ttl=ttl, min=min, max=max))

    def delete(self, namespace: str, key: str) -> None:
        self._add(op="delete", namespace=namespace, key=key)

    def once(self, namespace: str, key: str, *, ttl: float | None) -> None:
        """Stores a marker. If it exists already, none of the writes is applied, and a job is only acked."""
        self._add(op="once", namespace=namespace, key=key, **present(ttl=ttl))

    def kv(self, operation: dict[str, Any]) -> None:
        """Adds a KV operation in the form of the HTTP API, such as a `check` or a `delete` with `expect`."""
        if isinstance(operation, dict):
            has_key = operation.get("op") not in ("getMany", "getPrefix")
            check_names(ns=operation.get("ns"), key=operation.get("key") if has_key else "")
        self._add(op="kv", operation=operation)

    def schedule(
        self,
        queue: str,
        payload: Any = None,
        *,
        key: str,
        delay: float,
        partition: str | None = None,
        ttl: float | None = None,
    ) -> None:
        options = present(partition=partition, ttl=ttl)
        self._add(op="schedule", queue=queue, payload=payload, key=key, delay=delay, **options)

    def cancel_timer(self, queue: str, key: str) -> None:
        self._add(op="cancel_timer", queue=queue, key=key)

    def _add(self, **write):
        if self._is_closed:
            raise QueenError("closed", "the job has ended; make its writes before the handler returns")
        check_names(**{name: write[name] for name in ("queue", "partition", "namespace", "key") if name in write})
        if write.get("ttl") == inf:
            del write["ttl"]
        write = decode(encode(write))
        if target := target_of(write):
            # The set is only a filter, because the application can remove writes from the list.
            if target in self._targets and target in map(target_of, self.writes):
                raise ValueError("the {} {!r} of {!r} is written twice; write only its final state".format(*target))
            self._targets.add(target)
        self.writes.append(write)


def target_of(write):
    """Returns the kind, the key, and the namespace or queue of the key or timer that is written, or None."""
    match write:
        case {"op": "schedule" | "cancel_timer"}:
            return "timer", write["key"], write["queue"]
        case {"namespace": namespace}:
            return "key", write["key"], namespace
        case {"operation": {"op": "put" | "putIfAbsent" | "delete" | "incr", "ns": namespace, "key": key}}:
            return "key", key, namespace


@dataclass(eq=False)
class Delivery(Generic[Payload]):
    payload: Payload
    _: KW_ONLY
    partition: str = "Default"
    key: str | None = None
    """The idempotency key of a durable message, or the id of an ephemeral one. A dead-letter replay changes it."""
    attempt: int = 1
    """The broker's count of deliveries. It can omit a durable job's first one."""
    subject: str | None = None
    """The subject of a durable producer's token, which the broker has verified."""
    cancelled: bool = False
    """Whether the lease is lost, or the handler or `close` has timed out. A blocking handler should then return."""


class EphemeralJob(Delivery[Payload]):
    """A message of an ephemeral queue."""


@dataclass(eq=False)
class Job(Delivery[Payload], Transaction):
    """A message of a durable queue, and the writes that commit with its ack. A test can build one by hand.

    A write raises RuntimeError inside the block of a lock that the handler has taken, which would be released first.
    """

    def __post_init__(self):
        Transaction.__init__(self)
        self._number = next_number()

    def _add(self, **write):
        check_outside_locks(self._number)
        super()._add(**write)


def writes_of(transaction):
    if isinstance(transaction, Job):
        raise TypeError("a job is committed when its handler returns; use a Transaction for other writes")
    return list(transaction.writes)


def choose_partition(partition, key):
    """Keys are deduplicated per partition, so the hash must be the same in every library and release."""
    if partition is None:
        return f"auto-{crc32(str(key).encode()) % HASHED_PARTITIONS}"
    return partition


def push_item(queue, payload, partition=None, key=None, ttl=None):
    check_names(queue=queue, **present(partition=partition, key=key))
    if key in (None, ""):  # The broker does not deduplicate an empty key.
        key = uuid4().hex
    item = {"queue": queue, "payload": payload, "transactionId": key}
    return item | present(partition=choose_partition(partition, key), ttlMs=milliseconds(ttl))


def lifetime(ttl):
    return {"forever": True} if ttl in (None, inf) else {"ttlSeconds": ceil(ttl)}


def put_operation(op, namespace, key, value, ttl=None):
    return {"op": "put" if op == "put" else "putIfAbsent", "ns": namespace, "key": key, "value": value} | lifetime(ttl)


def put_if_version_operation(namespace, key, value, version, ttl=None):
    return put_operation("put", namespace, key, value, ttl) | {"expect": version}


def incr_operation(namespace, key, delta, ttl=None, min=None, max=None):
    return {"op": "incr", "ns": namespace, "key": key, "delta": delta} | present(min=min, max=max) | lifetime(ttl)


def schedule_operation(queue, payload, key, delay, partition=None, ttl=None):
    check_names(queue=queue, key=key, **present(partition=partition))
    timer = {"op": "schedule", "queue": queue, "timerKey": key, "delayMs": milliseconds(delay)}
    message = {"txn": uuid4().hex, "payload": b64encode(encode(payload)).decode()}
    return timer | message | present(partition=choose_partition(partition, key), ttlMs=milliseconds(ttl))


class Commit(Request):
    """The request that applies `writes`, and with `acks` also completes jobs."""

    def __init__(self, writes, acks=()):
        self.marker_value = uuid4().hex  # Identifies the markers that an earlier attempt has stored.
        self.has_ack = bool(acks)
        operations = [{"type": "ack", **ack} for ack in acks]
        markers, kv, timers = [], [], []
        for write in writes:
            match write:
                case {"op": "push", **fields}:
                    operations.append({"type": "push", "items": [push_item(**fields)]})
                case {"op": "put" | "put_if_absent"}:
                    kv.append(put_operation(**write))
                case {"op": "put_if_version", **fields}:
                    kv.append(put_if_version_operation(**fields) | {"required": True})
                case {"op": "incr", **fields}:
                    kv.append(incr_operation(**fields) | {"required": True})
                case {"op": "delete"}:
                    kv.append({"op": "delete", "ns": write["namespace"], "key": write["key"]})
                case {"op": "once"}:
                    markers.append(put_operation(**write, value=self.marker_value) | {"required": True})
                case {"op": "schedule", **fields}:
                    timers.append(schedule_operation(**fields))
                case {"op": "cancel_timer"}:
                    timers.append({"op": "cancel", "queue": write["queue"], "timerKey": write["key"]})
                case {"op": "kv"}:
                    kv.append(write["operation"])
        self.marker_indexes = range(len(operations), len(operations) + len(markers))
        body = present(operations=operations, kv=(markers + kv) or None, timers=timers or None)
        super().__init__("POST", f"{API}/transaction", body, is_idempotent=bool(acks or markers))

    def is_applied(self, response):
        """Returns False if a once marker existed. Raises the reason for any other rollback."""
        if response["success"]:
            return True
        if response["reason"] == "kv_precondition" and response["failedIndex"] in self.marker_indexes:
            return response.get("value") == self.marker_value
        # An earlier attempt may have caused this rollback. With an ack, the reason would be "rejected_ack".
        if self.may_have_run and not self.has_ack:
            raise QueenError("outcome_unknown", f"a response was lost, and the resend failed with {response['reason']}")
        raise QueenError(response["reason"], response["error"])
