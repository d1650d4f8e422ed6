#!/usr/bin/env python3
"""Fills a data directory with an old broker, and checks that a new broker serves all of it.

If the schema allows it, the old broker must then serve what the new one has written.

Usage: tests/upgrade.py OLD_EXECUTABLE NEW_EXECUTABLE

CI has no old executable, so it runs tests/broker/durable/upgrade.rs on a smaller fixture instead.
"""

import base64
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

TENANTS = ["00000000-0000-0000-0000-00000000000a", "00000000-0000-0000-0000-00000000000b"]
HOUR_S = 3600
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_for(description, condition):
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.05)
    return result


def expect(actual, expected, path="response"):
    """Asserts equality, except that objects may have additional fields."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key, value in expected.items():
            assert key in actual, f"{path} lacks {key}: {actual}"
            expect(actual[key], value, f"{path}.{key}")
    elif isinstance(expected, list) and isinstance(actual, list) and len(actual) == len(expected):
        for index, value in enumerate(expected):
            expect(actual[index], value, f"{path}[{index}]")
    else:
        assert actual == expected, f"{path} is {actual}, expected {expected}"


class Broker:
    """A broker process with embedded PostgreSQL."""

    def __init__(self, executable, directory, settings):
        self.data_dir = directory / "data"
        self.log = directory / "log"
        env = {"PATH": os.environ["PATH"], "PORT": "0", "QUEEN_PIN": "off", "QUEEN_SHARDS": "2"}
        env |= {"QUEEN_DATA_DIR": str(self.data_dir), "QUEEN_ENCRYPTION_KEY": "ab" * 32}
        with self.log.open("w") as log:
            self.process = subprocess.Popen([executable], env=env | settings, stderr=log)

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        self.process.terminate()
        self.process.wait()
        if error:
            sys.stderr.write(self.log.read_text())

    def wait_until_ready(self):
        self.url = wait_for("the port", lambda: re.search(r"dashboard=(\S+)/\n", self.log.read_text()))[1]
        wait_for("the database", lambda: Client(self, None).send("GET", "/readyz")[0] == 200)

    def query(self, sql):
        socket_dir = (self.data_dir / "socket-dir").read_text().strip()
        return subprocess.check_output(["psql", "-XAt", "-h", socket_dir, "-c", sql, "postgres", "queen"], text=True)

    def schema_version(self):
        return int(self.query("SELECT max(version) FROM queen.schema_version"))


class Client:
    def __init__(self, broker, tenant):
        self.url = broker.url
        self.headers = {"x-queen-tenant": tenant} if tenant else {}

    def send(self, method, path, body=None):
        url = self.url + (path if path.startswith("/") else f"/api/v1/{path}")
        data = None if body is None else json.dumps(body).encode()
        try:
            response = OPENER.open(urllib.request.Request(url, data, self.headers, method=method), timeout=60)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, json.loads(response.read() or "null")

    def call(self, method, path, body=None):
        status, response = self.send(method, path, body)
        assert status < 300, f"{method} {path}: {status} {response}"
        return response

    def get(self, path):
        return self.call("GET", path)

    def post(self, path, body):
        return self.call("POST", path, body)

    def operate(self, path, **operation):
        return self.post(path, {"operations": [operation]})["results"][0]

    def push(self, queue, payloads, status="queued", **fields):
        items = [{"queue": queue, "payload": p, "transactionId": str(p), **fields} for p in payloads]
        expect(self.post("push", {"items": items}), [{"status": status}] * len(items))

    def pop(self, queue, query="batch=1000&autoAck=true", group="g"):
        response = self.get(f"pop/queue/{queue}?consumerGroup={group}&subscriptionMode=all&{query}")
        return response["messages"] if response else []

    def expect_messages(self, queue, payloads, **options):
        expect([message["data"] for message in self.pop(queue, **options)], list(payloads), queue)

    def ack(self, message, **fields):
        names = ["transactionId", "partitionId", "leaseId", "consumerGroup"]
        expect(self.post("ack", {name: message[name] for name in names} | fields), [{"success": True}])

    def pause_pushes(self, enabled):
        self.post("system/maintenance", {"enabled": enabled})

    def spooled(self):
        return self.get("status/buffers")["pending"]


# Each check is a generator. It writes through the old broker, and yields the paths whose responses
# must not change. It then receives a client of the new broker, and uses the data.


def messages(old):
    old.post("configure", {"queue": "orders", "options": {"leaseTime": 77, "namespace": "shop", "task": "t"}})
    for partition in range(3):
        old.push("orders", range(500), partition=f"p{partition}")
    first = old.pop("orders/partition/p0", "batch=1&autoAck=true")[0]
    message = f"{first['partitionId']}/0"
    trace = {"transactionId": "0", "partitionId": first["partitionId"], "data": 1, "traceNames": ["n"]}
    old.post("traces", trace)
    new = yield ["messages?queue=orders&limit=20", f"messages/{message}", f"traces/{message}", "traces/by-name/n"]
    expect(new.post("configure", {"queue": "orders"})["options"], {"leaseTime": 77, "namespace": "shop"})
    new.push("orders", [499], status="duplicate", partition="p0")
    new.push("orders", [500], partition="p0")
    new.expect_messages("orders/partition/p0", range(1, 501))
    found = new.get("pop?namespace=shop&consumerGroup=n&subscriptionMode=all&batch=2000&partitions=3")
    expect(len(found["messages"]), 1501)


def groups(old):
    old.push("events", range(5))
    old.expect_messages("events", range(2), query="batch=2&autoAck=true", group="slow")
    old.expect_messages("events", range(5), group="fast")
    new = yield []
    new.push("events", [5])
    new.expect_messages("events", range(2, 6), group="slow")
    new.expect_messages("events", [5], group="fast")


def leases(old):
    old.push("leased", range(3))
    leased = old.pop("leased", f"batch=2&leaseSeconds={HOUR_S}")
    old.ack(leased[0])
    old.push("abandoned", [0])
    old.pop("abandoned", "leaseSeconds=2")
    new = yield []
    new.expect_messages("leased", [])
    expect(new.post(f"lease/{leased[1]['leaseId']}/extend", {"seconds": 60}), {"renewed": 1})
    new.ack(leased[1])
    new.expect_messages("leased", [2])
    expect(new.pop("abandoned", "wait=true"), [{"data": 0, "deliveryAttempt": 2}])


def dead_letters(old):
    old.push("failing", ["bad"])
    old.ack(old.pop("failing", "batch=1")[0], status="dlq", error="invalid")
    expect(old.get("dlq?queue=failing")["messages"], [{"data": "bad", "errorMessage": "invalid"}])
    new = yield ["dlq?queue=failing"]
    expect(new.post("dlq/replay", {"queue": "failing"}), {"moved": 1})
    new.expect_messages("failing", ["bad"])


def encryption(old):
    old.post("configure", {"queue": "secret", "options": {"encryptionEnabled": True}})
    old.push("secret", ["text"])
    new = yield []
    new.expect_messages("secret", ["text"])


def expiry(old):
    old.push("expiring", ["soon"], ttlSeconds=2)
    old.push("expiring", ["later"], ttlSeconds=HOUR_S)
    old.push("deleted", [0], ttlSeconds=HOUR_S)
    old.call("DELETE", "resources/queues/deleted")
    expired = time.monotonic() + 3
    new = yield []
    wait_for("the TTL", lambda: time.monotonic() > expired)
    new.expect_messages("expiring", ["later"])
    new.expect_messages("deleted", [])


def key_values(old):
    old.call("PUT", "kv/carts/ada", {"value": {"owner": old.headers}, "ttlSeconds": HOUR_S})
    increment = {"op": "incr", "ns": "counts", "key": "k", "delta": 2, "ttlSeconds": HOUR_S}
    old.operate("kv", **increment)
    new = yield ["kv/carts/ada", "kv/counts/k"]
    expect(new.operate("kv", **increment), {"value": 4})


def locks(old):
    acquire = {"op": "acquire", "name": "report", "ttlSeconds": HOUR_S}
    token = old.operate("locks", **acquire, owner="a")["token"]
    new = yield []
    expect(new.operate("locks", **acquire, owner="b"), {"acquired": False})
    expect(new.operate("locks", op="release", name="report", token=token), {"released": True})
    assert new.operate("locks", **acquire, owner="b")["token"] > token, "fencing tokens must increase"


def timers(old):
    for key, delay_ms in [("soon", 10_000), ("later", HOUR_S * 1000)]:
        payload = base64.b64encode(json.dumps(key).encode()).decode()
        old.operate("timers", op="schedule", queue="due", timerKey=key, txn=key, delayMs=delay_ms, payload=payload)
    new = yield ["timers/due/later"]
    new.expect_messages("due", ["soon"], query="wait=true")
    expect(new.call("DELETE", "timers/due/later"), {"status": "cancelled"})


def streams(old):
    query = {"name": "sums", "source_queue": "numbers", "sink_queue": "totals", "config_hash": "h"}
    old.push("numbers", [3, 4])
    query_id = old.post("/streams/v1/queries", query)["query_id"]

    def cycle(client, total):
        message = client.pop("numbers", "batch=1", group="streams.sums")[0]
        ids = {"query_id": query_id, "partition_id": message["partitionId"]}
        state = client.post("/streams/v1/state/get", ids)["rows"]
        expect(sum(row["value"] for row in state) + message["data"], total)
        changes = {
            "ack": {"transactionId": message["transactionId"], "leaseId": message["leaseId"], "count": 1},
            "state_ops": [{"type": "upsert", "key": "sum", "value": total}],
            "push_items": [{"queue": "totals", "payload": total}],
        }
        expect(client.post("/streams/v1/cycle", ids | changes), {"success": True})

    cycle(old, 3)
    new = yield []
    expect(new.post("/streams/v1/queries", query), {"query_id": query_id, "fresh": False})
    cycle(new, 7)
    new.expect_messages("totals", [3, 7])


def policies(old):
    old.call("PUT", "policies/short", {"pattern": r"^tmp\.", "definition": {"message-ttl": 60_000}})
    new = yield ["policies"]
    expect(new.post("configure", {"queue": "tmp.a"})["options"], {"ttlMs": 60_000})


def ephemeral_declarations(old):
    old.post("ephemeral/configure", {"queue": "small", "options": {"maxLength": 1}})
    new = yield ["ephemeral/queues"]
    push = {"queue": "small", "messages": [{"payload": 1}]}
    new.post("ephemeral/push", push)
    expect(new.send("POST", "ephemeral/push", push)[1], {"code": "queue_full"})


CHECKS = [messages, groups, leases, dead_letters, encryption, expiry, key_values, locks, timers, streams]
CHECKS += [policies, ephemeral_declarations]


def fill_spool(clients):
    """Leaves 100 messages per client in a spool, after 100 that have been replayed."""
    admin = clients[0]
    for start in [0, 100]:
        admin.pause_pushes(False)
        wait_for("the replay", lambda: admin.spooled() == 0)
        admin.pause_pushes(True)
        for client in clients:
            client.push("spooled", range(start, start + 100), status="buffered")
    expect(admin.spooled(), 100 * len(clients))


def check_spool(clients):
    admin = clients[0]
    wait_for("the spool's count", lambda: admin.spooled() == 100 * len(clients))
    for client in clients:
        client.push("spooled", [200], status="buffered")
    admin.pause_pushes(False)
    wait_for("the replay", lambda: admin.spooled() == 0)
    for client in clients:
        client.expect_messages("spooled", range(201))


def release_key(release):
    return [int(number) for number in re.findall(r"\d+", release)[:3]]


def upgrade(executables, directory, tenants, settings, stop_signal):
    """Returns whether the first executable may use the schema of the second."""
    old_executable, new_executable = executables
    checks = []
    with Broker(old_executable, directory, settings) as old:
        old.wait_until_ready()
        old_version = old.schema_version()
        clients = [Client(old, tenant) for tenant in tenants]
        for tenant in TENANTS:
            clients[0].call("PUT", f"system/grants/{tenant}", {"maxQueues": 9, "maxBytes": 1 << 20})
        grants = clients[0].get("system/grants")
        for tenant, client in zip(tenants, clients):
            for check in CHECKS:
                steps = check(client)
                checks.append((tenant, steps, {path: client.get(path) for path in next(steps)}))
        fill_spool(clients)
        old.process.send_signal(stop_signal)
        old.process.wait()

    with Broker(new_executable, directory, settings) as new:
        new.wait_until_ready()
        new_version = new.schema_version()
        required = new.query(f"SELECT oldest_release FROM queen.schema_version WHERE version > {old_version}").split()
        clients = [Client(new, tenant) for tenant in tenants]
        expect(clients[0].get("system/grants"), grants)
        for tenant, _, responses in checks:
            for path, response in responses.items():
                expect(Client(new, tenant).get(path), response, path)
        check_spool(clients)
        for tenant, steps, _ in checks:
            with contextlib.suppress(StopIteration):
                steps.send(Client(new, tenant))
        expect(clients[0].get("/health"), {"status": "healthy"})
        assert " ERROR " not in new.log.read_text(), "the new broker logged an error"

    old_release = release_key(subprocess.check_output([old_executable, "--version"], text=True))
    can_go_back = all(release_key(release) <= old_release for release in required)
    with Broker(old_executable, directory, settings) as old:
        if can_go_back:
            old.wait_until_ready()
        else:
            wait_for("the old broker to refuse the schema", lambda: "is newer than" in old.log.read_text())
    print(f"schema version {old_version} to {new_version} after {stop_signal.name}: {len(checks)} checks passed")
    return can_go_back


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    tenancy = {"QUEEN_TENANCY_HEADER": "on", "QUEEN_LOG_GROUPS": "2"}
    for tenants, settings, stop_signal in [([None], {}, signal.SIGTERM), (TENANTS, tenancy, signal.SIGKILL)]:
        for executables in [sys.argv[1:], reversed(sys.argv[1:])]:
            with tempfile.TemporaryDirectory() as directory:
                # Under root, PostgreSQL runs as another user.
                os.chmod(directory, 0o755)
                if not upgrade(executables, Path(directory), tenants, settings, stop_signal):
                    break


if __name__ == "__main__":
    main()
