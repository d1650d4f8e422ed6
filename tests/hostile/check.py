"""Checks that a broker stays available while anonymous clients or 50 end users attack it.

Each broker has authentication, a memory total, and default settings otherwise. During each attack
of attacks.py, new connections repeat what probes, operators, trusted programs and an honest end
user do. One failure fails the test. The slowest step is printed, but only has to meet its timeout.
"""

import argparse
import asyncio
import itertools
import json
import logging
import os
import re
import resource
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import attacks
from harness import Broker, Http, token
from queen_rpc import Client

MIB = 1 << 20
TIMEOUT_S = 20
ADMIN = token(attacks.SECRET, role="admin")
PROGRAM = token(attacks.SECRET, role="read-write")
numbers = itertools.count()


class Bystanders:
    """Each method is a step that must succeed."""

    def __init__(self, url):
        self.url = url

    async def _http(self, path, bearer=None, body=None):
        http = Http(self.url, {"Authorization": f"Bearer {bearer}"} if bearer else {}, timeout_s=TIMEOUT_S)
        return (await asyncio.to_thread(http.fetch, "POST" if body else "GET", path, body)).body

    async def probes(self):
        await self._http("/livez")
        await self._http("/readyz")

    async def operator(self):
        await self._http("/metrics/prometheus", ADMIN)
        for view in "attention", "services", "topics", "connections":
            json.loads(await self._http(f"/api/v1/activity/{view}", ADMIN))

    async def trusted_calls(self):
        async with Client(self.url, token=PROGRAM) as client:
            assert len(await client.request("blob", "x" * 500_000, TIMEOUT_S)) == 500_000
            calls = (client.request("slow", None, TIMEOUT_S) for _ in range(64))
            assert await asyncio.gather(*calls) == ["done"] * 64
            assert len([part async for part in client.request_stream("stream", 3, TIMEOUT_S)]) == 3

    async def trusted_queue(self):
        queue, payload = f"jobs-{next(numbers)}", "x" * 500_000
        await self._http("/api/v1/ephemeral/push", PROGRAM, {"queue": queue, "messages": [{"payload": payload}]})
        assert payload.encode() in await self._http(f"/api/v1/ephemeral/pop?queue={queue}&autoAck=true", PROGRAM)

    async def trusted_topic(self):
        async with Client(self.url, token=PROGRAM) as client:
            subscription = await client.subscribe(topic := f"news-{next(numbers)}")
            await asyncio.gather(*(client.publish(topic, "x" * 10_000, timeout=TIMEOUT_S) for _ in range(10)))
            for _ in range(10):
                await anext(subscription)

    async def honest_user(self):
        subject = f"honest-{next(numbers)}"
        async with Client(self.url, token=attacks.user_token(subject)) as client:
            assert len(await client.request("blob", 30_000, TIMEOUT_S)) == 30_000
            inbox = await client.subscribe(topic := f"user:{subject}:inbox")
            await client.publish(topic, "hello", timeout=TIMEOUT_S)
            assert await anext(inbox) == "hello"


STEPS = [name for name in vars(Bystanders) if not name.startswith("_")]


async def serve(worker):
    async def slow(payload):
        await asyncio.sleep(3600 if payload else 0)
        return "done"

    async def stream(count):
        for _ in range(count or sys.maxsize):
            yield bytes(20_000)

    await worker.serve("blob", lambda size: "x" * size if isinstance(size, int) else size, concurrency=16)
    await worker.serve("slow", slow, concurrency=64)
    await worker.serve("stream", stream, concurrency=64)


async def repeat_steps(url, seconds):
    """Returns the failures, and the duration and name of the slowest step."""
    bystanders, failures, slowest = Bystanders(url), Counter(), (0, "")
    end = time.monotonic() + seconds

    async def repeat(step):
        nonlocal slowest
        while (start := time.monotonic()) < end:
            try:
                await asyncio.wait_for(getattr(bystanders, step)(), TIMEOUT_S)
            except Exception as error:
                failures[f"{step}: {error!r:.200}"] += 1
            slowest = max(slowest, (time.monotonic() - start, step))
            await asyncio.sleep(0.2)

    await asyncio.gather(*map(repeat, STEPS))
    return failures, slowest


async def withstands(url, connection_limit, name, seconds):
    command = sys.executable, "-B", attacks.__file__, url, name, connection_limit
    attacker = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    try:
        assert await asyncio.wait_for(attacker.stdout.readline(), 120), "the attack did not start"
        failures, (duration_s, step) = await repeat_steps(url, seconds)
    finally:
        attacker.kill()
        await attacker.wait()
    print(f"  {name}: {failures.total()} failures; the slowest step, {step}, took {duration_s:.2f} s", flush=True)
    for failure, count in failures.items():
        print(f"    {count} x {failure}", flush=True)
    return not failures


async def withstands_all(url, connection_limit, options):
    disconnects = []
    async with Client(url, token=PROGRAM, on_disconnected=disconnects.append) as worker:
        await serve(worker)
        results = [await withstands(url, connection_limit, name, options.seconds) for name in options.attacks]
        assert not disconnects, f"the worker lost its session: {disconnects}"
    return all(results)


def check_broker(total_mib, has_tls, options):
    """Returns whether it withstands all attacks. Fails if it exits or exceeds its memory."""
    settings = {"JWT_ENABLED": "on", "JWT_SECRET": attacks.SECRET, "QUEEN_MEMORY_BYTES": total_mib * MIB}
    with Broker(options.broker, settings | {"QUEEN_SHARDS": None}, has_tls=has_tls) as broker:
        if has_tls:
            # Makes this process and the attacks trust the broker.
            os.environ["SSL_CERT_FILE"] = broker.env["QUEEN_TLS_CERT"]
        connection_limit = re.search(r" connections=(\d+)", broker.log.read_text())[1]
        result = asyncio.run(withstands_all(broker.url, connection_limit, options))
        assert broker.process.poll() is None, "the broker has exited"
        peak_mib = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{broker.process.pid}/status").read_text())[1]) >> 10
        lines = broker.log.read_text().count("\n")
        print(f"  the broker used at most {peak_mib} MiB, and logged {lines} lines", flush=True)
        assert peak_mib < total_mib and lines < 200
    return result


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("broker", help="the executable")
    parser.add_argument("--memory-mib", type=int, nargs="+", default=[256, 2048])
    parser.add_argument("--tls", choices=["off", "on"], nargs="+", default=["off", "on"])
    parser.add_argument("--attacks", choices=attacks.ATTACKS, nargs="+", default=attacks.ATTACKS, metavar="ATTACK")
    parser.add_argument("--seconds", type=float, default=10, help="the duration of each attack")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    results = []
    for total_mib, tls in itertools.product(options.memory_mib, options.tls):
        print(f"{total_mib} MiB, TLS {tls}", flush=True)
        results.append(check_broker(total_mib, tls == "on", options))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
