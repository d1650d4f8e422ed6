"""Measures memory at the broker's limit, and how long large requests delay another client of their shard.

    python3 bench/isolation.py BROKER [PARTITIONS [BODY_MIB]]
"""

import contextlib
import http.client
import itertools
import json
import multiprocessing
import os
import re
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import urljoin

from broker import running

MIB = 1 << 20
FLAGS = "--shards=1", "--ephemeral-queue-max-length=100000000"
LARGE_QUEUES = f"--ephemeral-max-bytes={1024 * MIB}", f"--ephemeral-queue-max-bytes={64 * MIB}"


def connect(port):
    connection = http.client.HTTPConnection("127.0.0.1", port)

    def call(method, path, body=None):
        connection.request(method, urljoin("/api/v1/", path), json.dumps(body) if isinstance(body, dict) else body)
        response = connection.getresponse()
        return response.status, response.read()

    return call


def push(call, targets):
    """Pushes one-byte payloads to (queue, partition) pairs. Returns whether all were accepted."""
    messages = [{"payload": 1}]
    pushes = [{"queue": f"q{queue}", "partition": f"p{partition}", "messages": messages} for queue, partition in targets]
    status, body = call("POST", "ephemeral/exchange", {"pushes": pushes})
    assert status == 200, body
    return b'"error"' not in body


def resident_bytes(pid):
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def measure_memory(binary):
    print("| One-byte payloads in | RSS growth / 16 MiB limit |\n|---|--:|")
    for name, target in ("One partition", lambda n: (0, 0)), ("A partition each", lambda n: (0, n)), ("A queue each", lambda n: (n, 0)):
        with running(binary, *FLAGS, f"--ephemeral-max-bytes={16 * MIB}") as (port, pid):
            call = connect(port)
            before = resident_bytes(pid)
            targets = map(target, itertools.count())
            while push(call, itertools.islice(targets, 500)):
                pass
            print(f"| {name} | {(resident_bytes(pid) - before) / (16 * MIB):.1f} |", flush=True)


def probe(port, pids, longest_ms):
    """Pops from queues of all brokers. Records the longest wait, and the most CPU time that a shard used during one."""
    call = connect(port)
    threads = [thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()]
    shards = [thread / "schedstat" for thread in threads if read_if_exists(thread / "comm").startswith("shard")]

    def clocks_ns():
        return time.perf_counter_ns(), *(int(shard.read_text().split()[0]) for shard in shards)

    for number in itertools.cycle(range(16)):
        before = clocks_ns()
        call("GET", f"ephemeral/pop?queue=other{number}")
        wait_ms, *cpu_ms = ((end - start) / 1e6 for start, end in zip(before, clocks_ns()))
        longest_ms[:] = max(longest_ms[0], wait_ms), max(longest_ms[1], *cpu_ms)
        time.sleep(0.001)


def read_if_exists(path):
    with contextlib.suppress(OSError):
        return path.read_text()
    return ""


@contextlib.contextmanager
def table(title, port, *pids):
    """Yields a function that sends a request `times` times and prints a row."""
    call = connect(port)
    longest_ms = multiprocessing.Array("d", 2)
    other_client = multiprocessing.Process(target=probe, args=(port, pids, longest_ms), daemon=True)
    other_client.start()
    time.sleep(0.5)
    print(f"\n| {title} | Longest wait of another client | Shard CPU time in one wait |\n|---|--:|--:|")

    def row(name, expected_status, method, path, body=None, times=1):
        body = json.dumps(body).encode() if isinstance(body, dict) else body
        longest_ms[:] = 0, 0
        for _ in range(times):
            status, response = call(method, path, body)
            assert status == expected_status, (name, status, response[:200])
        time.sleep(0.3)  # Covers work that continues after the response.
        print(f"| {name} | {longest_ms[0]:.1f} ms | {longest_ms[1]:.1f} ms |", flush=True)

    yield row
    other_client.terminate()


def small_objects(body_mib, count=1000):
    """Returns `count` messages that fill a body."""
    return [{"payload": [{"a": 1}] * (body_mib * MIB // 10 // count)}] * count


def large_bodies(row, queue, body_mib):
    body = {"queue": queue, "messages": small_objects(body_mib)}
    pop = f"ephemeral/pop?queue={queue}&batch=1000&autoAck=true"
    row(f"Push of {body_mib} MiB", 201, "POST", "ephemeral/push", body)
    row("Pop of those messages", 200, "GET", pop)
    body = {"queue": queue, "messages": small_objects(body_mib, 1)}
    row("Chunked push of one such message", 201, "POST", "ephemeral/push", iter([json.dumps(body).encode()]))
    row("Pop of that message", 200, "GET", pop)
    acks = [{"id": "x" * 1000}] * 10_000
    row("Ack of 10,000 long ids", 200, "POST", "ephemeral/ack", {"queue": queue, "acks": acks})


def fan_out(row, port, groups, name, body):
    connections = [http.client.HTTPConnection("127.0.0.1", port) for _ in range(groups)]
    for group, connection in enumerate(connections):
        connection.request("GET", f"/api/v1/ephemeral/pop?queue={body['queue']}&batch=10000&group={group}&wait=true")
    time.sleep(0.3)
    row(f"Push of {name} to {groups} waiting groups", 201, "POST", "ephemeral/push", body)


def many_groups(row, call):
    body = {"queue": "groups", "messages": [{"payload": 1}] * 10_000}
    for group in range(4096):
        call("GET", f"ephemeral/pop?queue=groups&group={group}")
    row("Push of 10,000 expired messages to 4,096 groups", 201, "POST", "ephemeral/push", {**body, "ttlMs": 0})
    call("POST", "ephemeral/configure", {"queue": "groups", "options": {"policy": "dropOldest", "maxLength": 10_000}})
    row("Push that evicts as many", 201, "POST", "ephemeral/push", body, times=2)
    pushes = [{"queue": "groups", "partition": str(number % 200), "messages": [{"payload": 1}]} for number in range(1000)]
    row("Exchange of 1,000 pushes to those groups", 200, "POST", "ephemeral/exchange", {"pushes": pushes})


def many_partitions(row, partitions):
    def configure(name, **options):
        row(name, 201, "POST", "ephemeral/configure", {"queue": "q0", "options": options})

    row(f"Depth of {partitions:,} partitions", 200, "GET", "ephemeral/queues/q0/depth")
    row("New group", 200, "GET", "ephemeral/pop?queue=q0&group=a")
    configure("Set a TTL", ttlSeconds=3600)
    configure("Set a window buffer", windowBuffer={"ms": 10, "count": 10})
    row("Windowed pop", 200, "GET", "ephemeral/pop?queue=q0&group=a&wait=true&batch=10")
    configure("Set `dropOldest` and halve `maxLength`", policy="dropOldest", maxLength=partitions // 2)
    row("Push that evicts half of the queue", 201, "POST", "ephemeral/push", {"queue": "q0", "messages": [{"payload": 1}]})
    row("Delete the group", 200, "DELETE", "ephemeral/queues/q0/groups/a")
    row("Reset", 200, "POST", "ephemeral/reset", {"queue": "q0"})
    row("Delete", 200, "DELETE", "ephemeral/queue/q0")


def long_partition(row, messages):
    body = {"queue": "long", "messages": [{"payload": 1}] * 1000}
    batches = messages // 1000
    pop = "ephemeral/pop?queue=long&batch=1000"
    row(f"Fill one partition with {messages:,} messages", 201, "POST", "ephemeral/push", body, times=batches)
    row("Lease them", 200, "GET", pop, times=batches)
    row("Delete the queue", 200, "DELETE", "ephemeral/queue/long")
    row("Fill it again", 201, "POST", "ephemeral/push", body, times=batches)
    options = {"policy": "dropOldest", "maxLength": 1000}
    row("Lower `maxLength`", 201, "POST", "ephemeral/configure", {"queue": "long", "options": options})
    row("Push that evicts them all", 201, "POST", "ephemeral/push", body)


def measure_one_broker(binary, partitions, body_mib):
    with running(binary, *FLAGS, *LARGE_QUEUES) as (port, pid):
        call = connect(port)
        for start in range(0, partitions, 500):
            assert push(call, ((0, number) for number in range(start, start + 500)))
        with table("Request", port, pid) as row:
            row("None", 200, "GET", "ephemeral/queues")
            large_bodies(row, "large", body_mib)
            fan_out(row, port, 2 * body_mib, "1 MiB", {"queue": "fan", "messages": small_objects(1, 1)})
            many_groups(row, call)
            many_partitions(row, partitions)
            long_partition(row, partitions * 15)
            fan_out(row, port, 2 * body_mib, "10,000 messages", {"queue": "batch", "messages": [{"payload": 1}] * 10_000})


def find_queue(call, is_remote):
    """Returns the name of a queue that the other broker owns, or one that it does not."""

    def forwarded():
        return re.findall(rb"\nqueen_ephemeral_forwarded_total.*", call("GET", "/metrics/prometheus")[1])

    for number in range(600):
        before = forwarded()
        status, _ = call("GET", f"ephemeral/pop?queue=q{number}")
        if status == 200 and (forwarded() != before) == is_remote:
            return f"q{number}"
        time.sleep(0.1)
    raise TimeoutError("the brokers did not form a cluster")


def measure_two_brokers(binary, body_mib):
    flags = *FLAGS, *LARGE_QUEUES, "--pin=off", "--spin-us=0"
    with contextlib.ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        data.chmod(0o711)  # PostgreSQL runs as another user if we are root.
        _, leader = stack.enter_context(running(binary, *flags, data_dir=data / "leader"))
        database = f"--pg-host={(data / 'leader/socket-dir').read_text().strip()}", "--pg-user=queen", "--pg-database=postgres"
        port, follower = stack.enter_context(running(binary, *flags, *database, data_dir=data / "follower"))
        remote, local = (find_queue(connect(port), is_remote) for is_remote in (True, False))
        row = stack.enter_context(table("Request through a second broker", port, leader, follower))
        large_bodies(row, remote, body_mib)
        messages = small_objects(body_mib)
        for name, large, small in ("local", local, remote), ("remote", remote, local):
            pushes = [{"queue": large, "messages": messages}, {"queue": small, "messages": [{"payload": 1}]}]
            body = {"pushes": pushes, "pop": {"queue": large, "batch": 1000}}
            row(f"Exchange with two owners and a large {name} part", 200, "POST", "ephemeral/exchange", body)
        row("Durable push", 201, "POST", "push", {"items": [{"queue": "large", **message} for message in messages]})
        row("Durable pop", 200, "GET", "pop/queue/large?batch=1000")


def main(binary, partitions="200000", body_mib="60"):
    measure_memory(binary)
    measure_one_broker(binary, int(partitions), int(body_mib))
    measure_two_brokers(binary, int(body_mib))


if __name__ == "__main__":
    main(*sys.argv[1:])
