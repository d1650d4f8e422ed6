"""Three brokers and PostgreSQL on a private network.

Each broker has a network namespace. The namespace of this process routes between them and holds
the clients, so a routing rule here drops packets without telling either broker.
"""

import asyncio
import signal
from pathlib import Path

import aiohttp
from harness import Broker, Postgres
from harness import wait_until as wait_blocking

PORT = 6632
ROUTER = "10.0.0.1"


async def run(*command, **options):
    process = await asyncio.create_subprocess_exec(*command, **options)
    if await process.wait() != 0:
        raise RuntimeError(f"{command} has failed")


async def ip(arguments):
    await run("ip", *arguments.split())


async def wait_until(condition):
    """Awaits `condition` on this event loop, so that the load continues."""
    loop = asyncio.get_running_loop()

    def check():
        return asyncio.run_coroutine_threadsafe(condition(), loop).result()

    await asyncio.to_thread(wait_blocking, check, f"{condition.__qualname__} is true", interval_s=0.2)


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


class Member:
    """A broker on its own host."""

    def __init__(self, rig, number):
        self.rig, self.host = rig, Host(number)
        self.url = f"http://{self.host.address}:{PORT}"
        self.log = rig.dir / f"broker{number}.log"

    async def start(self, **settings):
        servers = ",".join(server.address for server in self.rig.servers)
        env = {
            "PORT": PORT,
            "QUEEN_DURABLE": None,
            "DATABASE_URL": f"postgres://queen@{servers}/postgres?target_session_attrs=read-write",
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
        # Linux may share the CPUs by session, and PostgreSQL starts one for each of its processes.
        options = {"prefix": self.host.prefix, "log": self.log, "start_new_session": True}
        self.broker = Broker(self.rig.options.broker, env | settings, **options)
        self.broker.spawn()
        self.process = self.broker.process

    async def stop(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        await asyncio.to_thread(self.process.wait)
        self.broker.close()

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
        self.brokers = [Member(self, number) for number in [1, 2, 3]]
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
        address, prefix = (self.third.host.address, self.third.host.prefix) if third_has_primary else (ROUTER, [])
        self.servers.append(Postgres(self.dir / "primary", address, prefix=prefix))
        await asyncio.to_thread(self.servers[0].create)
        if third_has_primary:
            self.servers.append(Postgres(self.dir / "standby", ROUTER))
            await asyncio.to_thread(self.servers[1].follow, self.servers[0])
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
