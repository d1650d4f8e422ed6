#!/usr/bin/env python3
"""Overloads a broker with default settings in a control group, and fails if any process is killed.

Usage: memory_limit.py BROKER LIMIT_MIB [SECONDS_PER_LOAD [LOAD...]]

Prints the responses to each load, and the peak of the memory that the kernel cannot reclaim.
"""

import asyncio
import collections
import contextlib
import functools
import itertools
import json
import os
import re
import resource
import socket
import sys
import threading
import time
from pathlib import Path

from harness import Broker, HarnessError, temporary_directory, wait_until
from harness.frames import CALL, PUBLISH, WAIT, encode_operations
from harness.host import terminate
from hostile.attacks import UPGRADE, frame, ids, subscribe

MIB = 1 << 20


class ControlGroup:
    """A child of this process's memory control group, of version 1 or 2."""

    def __init__(self, limit_bytes):
        groups = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
        self.is_v1 = "memory" in groups
        parent = "memory" + groups["memory"] if self.is_v1 else groups[""]
        self.path = Path(f"/sys/fs/cgroup/{parent}/queen-test-{os.getpid()}")
        self.path.mkdir()
        try:
            self.write("memory.limit_in_bytes" if self.is_v1 else "memory.max", limit_bytes)
        except OSError:
            self.path.rmdir()
            raise
        # The last one makes version 1 count socket buffers, though separately from the limit.
        optional = {"memory.swap.max": 0, "memory.swappiness": 0, "memory.kmem.tcp.limit_in_bytes": 1 << 40}
        for name, value in optional.items():
            with contextlib.suppress(OSError):
                self.write(name, value)

    def write(self, name, value):
        (self.path / name).write_text(str(value))

    def table(self, name):
        return {key: int(value) for key, value in map(str.split, (self.path / name).read_text().splitlines())}

    def check_kills(self):
        kills = self.table("memory.oom_control" if self.is_v1 else "memory.events")["oom_kill"]
        assert kills == 0, "the kernel killed a process"

    def usage(self):
        """Returns the bytes of the processes and of their socket buffers."""
        stat = self.table("memory.stat")
        if self.is_v1:
            return stat["rss"] + stat["shmem"], int((self.path / "memory.kmem.tcp.usage_in_bytes").read_text())
        return stat["anon"] + stat["shmem"], stat["sock"]

    def remove(self):
        while pids := (self.path / "cgroup.procs").read_text().split():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), 9)
            time.sleep(0.1)
        self.path.rmdir()


def request(path, body=None):
    data = b"" if body is None else json.dumps(body, separators=(",", ":")).encode()
    method = "GET" if body is None else "POST"
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(data)}\r\n\r\n".encode() + data


def text(size):
    return os.urandom(size // 2).hex()


def durable_push(queue, size, count=1):
    return request("/api/v1/push", {"items": [{"queue": queue, "payload": text(size)}] * count})


def ephemeral_push(queue, size, count=1):
    return request("/api/v1/ephemeral/push", {"queue": queue, "messages": [{"payload": text(size)}] * count})


class Clients:
    def __init__(self, port):
        self.port = port
        self.outcomes = collections.Counter()

    @contextlib.asynccontextmanager
    async def connect(self):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        try:
            yield reader, writer
        finally:
            writer.transport.abort()

    @staticmethod
    async def send(writer, data):
        for start in range(0, len(data), 1 << 18):
            writer.write(data[start : start + (1 << 18)])
            await writer.drain()

    async def exchange(self, reader, writer, data):
        await self.send(writer, data)
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        await reader.readexactly(int(head.partition(b"content-length:")[2].split(b"\r")[0] or 0))
        status = int(head.split()[1])
        self.outcomes[status] += 1
        return status

    async def repeat(self, data):
        while True:
            try:
                async with self.connect() as connection:
                    while True:
                        if await self.exchange(*connection, data) >= 400:
                            await asyncio.sleep(0.2)
            except (OSError, EOFError):
                self.outcomes["closed"] += 1
                await asyncio.sleep(0.2)

    async def never_read(self, data):
        with contextlib.suppress(OSError):
            async with self.connect() as (_, writer):
                writer.transport.pause_reading()
                await self.send(writer, data)
                self.outcomes["unread"] += 1
                await asyncio.Future()

    async def session(self, first, repeated):
        """Sends the message `first`, and then those that `repeated` returns. Discards the input."""
        while True:
            with contextlib.suppress(OSError, EOFError):
                async with self.connect() as (reader, writer):
                    if await self.exchange(reader, writer, UPGRADE) == 101:
                        await self.send(writer, encode_operations({"op": "connect", "id": 0, "version": 2}) + first)
                        while await reader.read(MIB):
                            await self.send(writer, repeated() + encode_operations({"op": "ping", "id": 0}))
                            await asyncio.sleep(0.1)
            self.outcomes["closed"] += 1
            await asyncio.sleep(0.2)

    def open_many(self, data, count, sockets, stop):
        while len(sockets) < count and not stop.is_set():
            with contextlib.suppress(OSError):
                sockets.append(socket.create_connection(("127.0.0.1", self.port), timeout=1))
                sockets[-1].sendall(data)
                self.outcomes["opened"] += 1

    async def hold_many(self, data, count):
        """Uses a thread, because thousands of tasks would starve the other clients."""
        sockets, stop = [], threading.Event()
        thread = threading.Thread(target=self.open_many, args=(data, count, sockets, stop))
        thread.start()
        try:
            await asyncio.Future()
        finally:
            stop.set()
            thread.join()
            for each in sockets:
                each.close()


def loads(clients, body_bytes):
    """Returns functions that create the clients of each load. `body_bytes` is the broker's limit."""
    large = body_bytes - 64 * 1024

    def repeat(count, data):
        return [clients.repeat(data) for _ in range(count)]

    def durable():
        return repeat(16, durable_push("large", large)) + repeat(64, durable_push("medium", 1_000_000))

    def small_items():
        return repeat(32, durable_push("small", 2, min(large // 40, 10_000)))

    def ephemeral():
        pushes = (
            ephemeral_push(f"e{n}", 500_000, 2) if n % 2 else ephemeral_push(f"e{n}", 50, 2000) for n in range(96)
        )
        return [clients.repeat(push) for push in pushes]

    def pops():
        paths = [
            f"/api/v1/pop/queue/{queue}?subscriptionMode=all&batch=50&consumerGroup=" for queue in ["large", "medium"]
        ]
        paths += [f"/api/v1/ephemeral/pop?queue=e{n}&batch=1000&group=" for n in range(2)]
        pipelines = (b"".join(request(f"{paths[n % 4]}{n}-{k}") for k in range(4)) for n in range(200))
        return [clients.never_read(pipeline) for pipeline in pipelines]

    def reads():
        fetch = {"entries": [{"queue": "medium", "partition": "Default", "offset": 0, "maxBytes": 8 * MIB}]}
        return repeat(8, request("/api/v1/fetch", fetch)) + repeat(8, request("/api/v1/messages?queue=large"))

    def calls():
        call = {"queue": "service", "waitForResponder": True, "timeoutMs": 2000}
        sizes = [min(large, 4 * MIB), 500_000]
        return sum((repeat(64, request("/api/v1/ephemeral/request", call | {"payload": text(n)})) for n in sizes), [])

    def messaging():
        """Fills the three parts of QUEEN_MESSAGING_MAX_BYTES. The subscribers give no credit."""
        payload = json.dumps(text(12_000)).encode()
        # Filling the budget for calls takes many services, and none can be created once the budget for
        # workers is full. The sessions therefore share all services, in case some connect late.
        services = itertools.cycle(f"service-{n}" for n in range(24))

        def frames(n):
            data = [frame(CALL, next(services), payload, WAIT) + frame(PUBLISH, f"log-{n}", payload) for _ in range(4)]
            workers = ({"op": "serve", "id": next(ids), "queue": text(16), "slots": 1} for _ in range(10))
            return b"".join(data) + encode_operations(*workers) + subscribe((text(16) for _ in range(40)), 0)

        return [clients.session(subscribe([f"log-{n}"], 0), functools.partial(frames, n)) for n in range(24)]

    def connections():
        unfinished = durable_push("unfinished", 16_000)[:-1]
        poll = request("/api/v1/ephemeral/pop?queue=empty&wait=true")
        count = min(10_000, resource.getrlimit(resource.RLIMIT_NOFILE)[0] - 1000)
        return [clients.hold_many(poll + unfinished, count)]

    each = [durable, small_items, ephemeral, messaging, pops, reads, calls, connections]
    return {
        "one_client": lambda: repeat(1, durable_push("medium", 1_000_000)),
        **{load.__name__: load for load in each},
        # `overload` starts these two first, because the others would keep the sessions from connecting.
        "all": lambda: [client for load in each if load not in (ephemeral, messaging) for client in load()],
    }


def resident_bytes(pid):
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("RssAnon:")[2].partition("kB")[0] or 0) * 1024


def wait_for_full_budgets(group, http):
    fills = {}

    def are_full():
        group.check_kills()
        if page := http.probe("/metrics/prometheus"):
            fills.update(re.findall(r'queen_budget_fill_ratio{budget="(\w+)"} (\S+)', page.body.decode()))
        full = {budget for budget, fill in fills.items() if float(fill) >= 0.9}
        return full & {"ephemeral_payloads", "ephemeral_overhead"} and full >= {
            "workers_and_subscribers",
            "waiting_calls",
        }

    try:
        wait_until(are_full, "the budgets are full", timeout_s=120, interval_s=0.5)
    except HarnessError:
        print(fills)
        raise


async def overload(group, broker, seconds, names):
    body_bytes = int(float(re.search(r" body=([\d.]+)MiB", broker.log.read_text())[1]) * MIB)
    clients = Clients(broker.port)
    available = loads(clients, body_bytes)
    for name in names or available:
        tasks = []
        if name == "all":
            tasks += map(asyncio.create_task, available["ephemeral"]() + available["messaging"]())
            await asyncio.to_thread(wait_for_full_budgets, group, broker.http)
        tasks += [asyncio.create_task(client) for client in available[name]()]
        peaks = (0, 0, 0)
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            await asyncio.sleep(0.02)
            peaks = tuple(map(max, peaks, (*group.usage(), resident_bytes(broker.process.pid))))
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        total, sockets, own = (peak // MIB for peak in peaks)
        print(f"{name}: {total} MiB (broker {own}), and {sockets} MiB of sockets; {dict(clients.outcomes)}", flush=True)
        clients.outcomes.clear()
        group.check_kills()
    task = asyncio.create_task(clients.repeat(durable_push("afterwards", 100)))
    deadline = time.monotonic() + 60
    while not clients.outcomes[201]:
        group.check_kills()
        assert time.monotonic() < deadline, f"the broker did not recover: {clients.outcomes}"
        await asyncio.sleep(0.1)
    task.cancel()
    group.check_kills()


def main(program, limit_mib, seconds=10, *names):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    limit_bytes = int(limit_mib) * MIB
    try:
        group = ControlGroup(limit_bytes)
    except OSError as error:
        print(f"NOTE: overload under a memory limit needs a writable control group ({error.strerror})")
        return
    with contextlib.ExitStack() as stack:
        # On tmpfs, the database's files would count as memory.
        directory = stack.enter_context(temporary_directory(Path("/var/tmp")))
        stack.callback(group.remove)
        settings = {"QUEEN_DURABLE": "on", "QUEEN_SHARDS": None, "QUEEN_DATA_DIR": directory / "data"}
        broker = stack.enter_context(Broker(program, settings, preexec_fn=lambda: group.write("cgroup.procs", 0)))
        # Removing the group kills PostgreSQL, so the broker need not finish stopping.
        stack.callback(terminate, broker.process, 10)
        broker.wait_for_database()
        wait_until(lambda: broker.http.get("/health")["status"] == "healthy", "the broker is healthy")
        asyncio.run(overload(group, broker, float(seconds), names))


if __name__ == "__main__":
    main(*sys.argv[1:])
