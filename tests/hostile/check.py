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
import tempfile
import time
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from urllib.request import Request, urlopen

import attacks
from queen_rpc import Client

MIB = 1 << 20
TIMEOUT_S = 20
ADMIN = attacks.sign(role="admin")
PROGRAM = attacks.sign(role="read-write")
numbers = itertools.count()


class Bystanders:
    """Each method is a step that must succeed."""

    def __init__(self, url):
        self.url = url

    async def _http(self, path, token=None, body=None):
        def send():
            headers = {"Authorization": f"Bearer {token}"} if token else {}
            data = body and json.dumps(body).encode()
            with urlopen(Request(self.url + path, data, headers), timeout=TIMEOUT_S) as response:
                return response.read()

        return await asyncio.to_thread(send)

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


@contextmanager
def broker(program, directory, total_mib, has_tls):
    """Yields the URL and the connection limit. Fails if the broker exits or exceeds its memory."""
    reader, writer = os.pipe()
    settings = {"PORT": "0", "QUEEN_DURABLE": "off", "QUEEN_PIN": "off", "QUEEN_READY_FILE": f"/dev/fd/{writer}"}
    settings |= {"JWT_ENABLED": "on", "JWT_SECRET": attacks.SECRET, "QUEEN_MEMORY_BYTES": str(total_mib * MIB)}
    if has_tls:
        settings |= {"QUEEN_TLS_CERT": directory / "cert.pem", "QUEEN_TLS_KEY": directory / "key.pem"}
    log = directory / "log"
    with subprocess.Popen([program], env=settings, pass_fds=[writer], stderr=log.open("w")) as process:
        os.close(writer)
        try:
            with open(reader) as ready:
                url = ready.readline().strip()
            yield url, re.search(r" connections=(\d+)", log.read_text())[1]
            assert process.poll() is None, "the broker has exited"
            peak_mib = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) >> 10
            lines = log.read_text().count("\n")
            print(f"  the broker used at most {peak_mib} MiB, and logged {lines} lines", flush=True)
            assert peak_mib < total_mib and lines < 200
        except BaseException:
            print(log.read_text()[-2000:])
            raise
        finally:
            process.kill()


def create_certificate(directory):
    """Also makes this process and the attacks trust it."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem"
    command += " -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
    os.environ["SSL_CERT_FILE"] = str(directory / "cert.pem")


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
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        if "on" in options.tls:
            create_certificate(directory)
        for total_mib, tls in itertools.product(options.memory_mib, options.tls):
            print(f"{total_mib} MiB, TLS {tls}", flush=True)
            with broker(options.broker, directory, total_mib, tls == "on") as (url, connection_limit):
                results.append(asyncio.run(withstands_all(url, connection_limit, options)))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
