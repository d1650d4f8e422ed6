"""Three brokers and PostgreSQL on a private network.

Each broker has a network namespace. The namespace of this process routes between them and holds
the clients, so a routing rule here drops packets without telling either broker.
"""

import asyncio
import os
import shutil
import signal
import time
from pathlib import Path

import aiohttp

PORT = 6632
ROUTER = "10.0.0.1"
START_TIMEOUT_S = 60
# PostgreSQL does not run as root.
UNPRIVILEGED = ["setpriv", "--reuid=nobody", "--regid=65534", "--clear-groups"]


async def run(*command, **options):
    process = await asyncio.create_subprocess_exec(*command, **options)
    if await process.wait() != 0:
        raise RuntimeError(f"{command} has failed")


async def ip(arguments):
    await run("ip", *arguments.split())


async def wait_until(condition, timeout_s=START_TIMEOUT_S):
    deadline = time.monotonic() + timeout_s
    while not await condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{condition.__qualname__} is still false after {timeout_s} s")
        await asyncio.sleep(0.2)


class HttpError(Exception):
    def __init__(self, code):
        self.code = code


class Host:
    def __init__(self, number):
        self.name = f"host{number}"
        self.address, self.gateway = f"10.0.{number}.2", f"10.0.{number}.1"
        self.prefix = ["ip", "netns", "exec", self.name]

    async def create(self):
        await ip(f"netns add {self.name}")
        await ip(f"link add name {self.name} up type veth peer name eth0 netns {self.name}")
        await ip(f"address add {self.gateway}/24 dev {self.name}")
        for device in ["lo", "eth0"]:
            await ip(f"-n {self.name} link set {device} up")
        await self.connect()

    async def connect(self):
        await ip(f"-n {self.name} address add {self.address}/24 dev eth0")
        await ip(f"-n {self.name} route add default via {self.gateway}")

    async def disconnect(self):
        await ip(f"-n {self.name} address flush dev eth0")


class Postgres:
    def __init__(self, dir, host=None):
        self.dir = dir
        self.address, self.prefix = (host.address, host.prefix) if host else (ROUTER, [])
        dir.mkdir(0o700)
        shutil.chown(dir, "nobody")

    async def tool(self, name, *arguments):
        program = Path(os.environ["QUEEN_PG_BIN"], name)
        env = {"PATH": os.environ["PATH"], "PGDATA": self.dir, "PGHOST": self.address, "PGUSER": "postgres"}
        with open(self.dir.with_suffix(".log"), "ab") as log:
            await run(*self.prefix, *UNPRIVILEGED, program, *arguments, env=env, cwd="/", stdout=log, stderr=log)

    async def create(self):
        await self.tool("initdb", "--username=postgres", "--encoding=UTF8", "--no-locale", "--no-sync")
        (self.dir / "pg_hba.conf").write_text("host all,replication all all trust\n")
        await self.start()

    async def follow(self, primary):
        """Starts this server as a synchronous standby. Once promoted, it commits alone."""
        await self.tool("pg_basebackup", "-h", primary.address, "-D", self.dir, "-R", "--checkpoint=fast")
        await self.start()
        await primary.tool("psql", "-c", "ALTER SYSTEM SET synchronous_standby_names = '*'")
        await primary.tool("pg_ctl", "reload")

    async def start(self):
        await self.tool("pg_ctl", "start", "-o", f"-h {self.address} -k ''")

    async def stop(self):
        await self.tool("pg_ctl", "stop", "--mode=immediate")


class Broker:
    def __init__(self, rig, number):
        self.rig, self.host = rig, Host(number)
        self.url = f"http://{self.host.address}:{PORT}"
        self.log = rig.dir / f"broker{number}.log"

    async def start(self, **settings):
        servers = ",".join(server.address for server in self.rig.servers)
        env = {
            "PATH": os.environ["PATH"],
            "DATABASE_URL": f"postgres://postgres@{servers}/postgres?target_session_attrs=read-write",
            "PG_SSLMODE": "disable",
            "QUEEN_BIND_ADDR": self.host.address,
            # Only this run can reach the private network.
            "JWT_ENABLED": "off",
            "QUEEN_DATA_DIR": self.log.with_suffix(""),
            # The brokers share the CPUs of one machine.
            "QUEEN_SHARDS": "2",
            "QUEEN_PIN": "off",
            "QUEEN_SPIN_US": "0",
        }
        with open(self.log, "ab") as log:
            command = [*self.host.prefix, self.rig.options.broker]
            # Linux may share the CPUs by session, and PostgreSQL starts one for each of its processes.
            self.process = await asyncio.create_subprocess_exec(
                *command, env=env | settings, stdout=log, stderr=log, start_new_session=True
            )

    async def stop(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        await self.process.wait()

    async def restart(self):
        await self.stop()
        await self.start()

    async def request(self, path, body=None, timeout_s=10):
        method, timeout = "POST" if body else "GET", aiohttp.ClientTimeout(timeout_s)
        try:
            async with self.rig.http.request(method, self.url + path, json=body, timeout=timeout) as response:
                content = await response.json(content_type=None)
        except (aiohttp.ClientError, asyncio.TimeoutError) as error:
            raise HttpError(type(error).__name__) from error
        if not response.ok:
            raise HttpError(content.get("code", response.status))
        return content

    async def is_ready(self):
        try:
            return bool(await self.request("/readyz"))
        except HttpError:
            return False

    async def is_in_full_cluster(self):
        if not await self.is_ready():
            return False
        members = (await self.request("/api/v1/cluster"))["members"]
        health = await self.request("/health")
        is_owner = [member["reachable"] and not member.get("excluded") for member in members]
        return is_owner == [True] * 3 and health["status"] == "healthy" and "buffered" not in health


class Rig:
    def __init__(self, options, http):
        self.options, self.dir, self.http = options, options.dir, http
        self.brokers = [Broker(self, number) for number in [1, 2, 3]]
        *self.healthy, self.third = self.brokers
        self.servers, self.rules = [], []

    async def start(self, third_leads, third_has_primary):
        # Keeps the names of the namespaces private.
        await run("mount", "-t", "tmpfs", "tmpfs", "/run")
        await ip("link set lo up")
        await ip(f"address add {ROUTER}/32 dev lo")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        for broker in self.brokers:
            await broker.host.create()
        self.servers.append(Postgres(self.dir / "primary", self.third.host if third_has_primary else None))
        await self.servers[0].create()
        if third_has_primary:
            self.servers.append(Postgres(self.dir / "standby"))
            await self.servers[1].follow(self.servers[0])
        for broker in reversed(self.brokers) if third_leads else self.brokers:
            await broker.start()
            await wait_until(broker.is_ready)
        await wait_until(self.is_complete)

    async def is_complete(self):
        return all([await broker.is_in_full_cluster() for broker in self.brokers])

    async def drop(self, source, target, selector=""):
        self.rules.append(f"from {source.host.address} to {target.host.address} {selector} blackhole")
        await ip(f"rule add {self.rules[-1]}")

    async def separate(self, first, second):
        await self.drop(first, second)
        await self.drop(second, first)

    async def restore_network(self):
        while self.rules:
            await ip(f"rule delete {self.rules.pop()}")

    def count_in_logs(self, text):
        """The highest count of any broker."""
        return max(broker.log.read_text().count(text) for broker in self.brokers)
