"""Builds, installs and starts the servers and clients that workloads.py measures."""

import json
import os
import re
import shutil
import socket
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from subprocess import DEVNULL, PIPE, check_call, check_output, run

from harness import HOST, Broker, HarnessError, Http, free_port, is_listening, running, temporary_directory, wait_until
from report import ROOT

CLIENTS = ROOT / "bench/compare/clients"
GENERATOR = ROOT / "bench/compare/generator"
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
# For the environment of clients, so that no proxy is measured. Builds and installations may need the proxy.
NO_PROXY = {"no_proxy": "*", "NO_PROXY": "*"}
NATS_PY = "2.17.0"
REDIS_PY = "8.2.1"
HIREDIS = "3.5.0"
PYTHON_SDK = "2.6.0"
# The Python client of pgmq, which includes its SQL.
PGMQ_PY = "1.1.4"
PGMQ = TARGET / "pgmq"
PGMQ_SQL = PGMQ / "pgmq/sql"
# Has cert.pem and key.pem.
TLS = TARGET / "bench-tls"
# The kind of key determines the cost of a handshake.
TLS_KEY = "rsa:2048"
NATS_LIBRARIES = {
    "Rust": "async-nats " + re.search(r'async-nats = .*?"=(.+?)"', (CLIENTS / "Cargo.toml").read_text())[1],
    "Python": f"nats-py {NATS_PY}",
    "JavaScript": "nats.js " + re.search(r'transport-node": "(.+?)"', (CLIENTS / "package.json").read_text())[1],
}
TONIC = "tonic " + re.search(r'^tonic = .*?"=(.+?)"', (CLIENTS / "Cargo.toml").read_text(), re.M)[1]
BULLMQ = "BullMQ " + re.search(r'"bullmq": "(.+?)"', (CLIENTS / "package.json").read_text())[1]
ALL_CPUS = sorted(os.sched_getaffinity(0))


def valkey_clients(languages):
    """Names the clients with which the part `libraries` compares these languages."""

    def version(manifest, pattern):
        return re.search(pattern, (CLIENTS / manifest).read_text(), re.M)[1]

    names = []
    if "Python" in languages:
        names.append(f"redis-py {REDIS_PY} with hiredis {HIREDIS}")
    if "JavaScript" in languages:
        names.append("node-redis " + version("package.json", r'"@redis/client": "(.+?)"'))
    if "Rust" in languages:
        names.append("the `redis` crate " + version("Cargo.toml", r'^redis = .*?"=?(\d.+?)"'))
    return ", ".join(names)


def one_cpu_per_core():
    """Returns the first usable CPU of each physical core, or all usable CPUs if there is only one core."""
    cores = {}
    for cpu in ALL_CPUS:
        siblings = Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")
        cores.setdefault(siblings.read_text() if siblings.exists() else cpu, cpu)
    return list(cores.values()) if len(cores) > 1 else ALL_CPUS


# The first is for the server, and the last for the clients.
CPUS = one_cpu_per_core()[:2]
# Each has a shard and a load generator. A broker has at most 62 shards.
SCALING_CPUS = one_cpu_per_core()[:62]


def build(workspace, target, binary, *flags, profile="release"):
    """The default profile is that of run.sh."""
    check_call(["cargo", "build", "--profile", profile, "--bin", binary, "--target-dir", target, *flags], cwd=workspace)
    return target / ("debug" if profile == "dev" else profile) / binary


def build_tuned():
    built = run(["bash", ROOT / "packaging/build.sh"], stdout=PIPE, text=True)
    return Path(built.stdout.strip()) if built.returncode == 0 else sys.exit("the tuned build failed")


def find_redis():
    if path := shutil.which("valkey-server") or shutil.which("redis-server"):
        return path
    # Debian's redis-tools has the server under another name, and it starts no system service.
    link = TARGET / "redis-server"
    link.parent.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(shutil.which("redis-check-rdb") or sys.exit("pass --redis-server"))
    return link


def find_nginx():
    if path := shutil.which("nginx"):
        return path
    # Installing the package would start a system service on port 80, so it is only unpacked.
    directory = TARGET / "nginx"
    program = directory / "usr/sbin/nginx"
    if not program.exists():
        directory.mkdir(parents=True, exist_ok=True)
        run("apt-get download nginx && dpkg --extract nginx_*.deb .", shell=True, cwd=directory)
    return program if program.exists() else sys.exit("install nginx, or pass --nginx")


def install(directory, requirements, *commands, cwd=None):
    """Runs the commands that fill `directory`, unless they have run for these requirements."""
    stamp = directory / ".requirements"
    if not stamp.exists() or stamp.read_text() != requirements:
        for command in commands:
            check_call(command, cwd=cwd)
        directory.mkdir(exist_ok=True)
        stamp.write_text(requirements)


def install_pgmq():
    venv = PGMQ / ".venv"
    pip = [venv / "bin/pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps", "--upgrade"]
    # Only the SQL is used, so the version of Python does not matter.
    pip += ["--ignore-requires-python", "--no-compile", "--target", PGMQ, f"pgmq=={PGMQ_PY}"]
    install(PGMQ, PGMQ_PY, [sys.executable, "-m", "venv", venv], pip)


def prepare_clients(checkout, languages, rust_clients, is_tiny):
    """Returns the command of each language's benchmark, with the libraries of `checkout`."""
    directory = checkout / CLIENTS.relative_to(ROOT)
    is_own = directory == CLIENTS
    if not is_own:
        directory.mkdir(parents=True, exist_ok=True)
        for source in filter(Path.is_file, CLIENTS.iterdir()):
            shutil.copy(source, directory)
    commands = {}
    if "Rust" in languages:
        # Another version of the library can have other dependencies.
        flags = ["--locked"] if is_own else []
        profile = "dev" if is_tiny else "release"
        target = (TARGET if is_own else checkout / "target") / "bench-clients"
        commands["Rust"] = [rust_clients or build(directory, target, "queen-rpc-bench", *flags, profile=profile)]
    if "generator" in languages:
        commands["generator"] = [build(GENERATOR, TARGET / "bench-generator", "queen-generator", "--locked")]
    if "Python" in languages:
        venv = directory / ".venv"
        library = checkout / "clients/python"
        pip = [venv / "bin/pip", "install", "--quiet", "--disable-pip-version-check"]
        pip += [f"nats-py=={NATS_PY}", f"redis=={REDIS_PY}", f"hiredis=={HIREDIS}", "orjson", "-e", library]
        # Without sniffio, the SDK's HTTP client repeats a failing import in every request.
        pip += [f"queen-mq=={PYTHON_SDK}", "sniffio"]
        requirements = f"{pip}\n{(library / 'pyproject.toml').read_text()}"
        install(venv, requirements, [sys.executable, "-m", "venv", venv], pip)
        commands["Python"] = [venv / "bin/python", directory / "request_reply.py"]
        commands["Python jobs"] = [venv / "bin/python", directory / "jobs.py"]
        commands["Python keys"] = [venv / "bin/python", directory / "routing_keys.py"]
        commands["Python backlog"] = [venv / "bin/python", directory / "backlog.py"]
        commands["Python ephemeral"] = [venv / "bin/python", directory / "ephemeral.py"]
        commands["Python ephemeral threads"] = [venv / "bin/python", directory / "ephemeral_threads.py"]
    if "JavaScript" in languages:
        npm = "npm install --loglevel=error --no-package-lock --no-audit --no-fund --omit=dev --include=optional"
        # Older releases have their manifest beside the library.
        library = checkout if (checkout / "package.json").exists() else checkout / "clients/javascript"
        for package in (library, directory):
            requirements = (package / "package.json").read_text()
            install(package / "node_modules", requirements, npm.split(), cwd=package)
        commands["JavaScript"] = ["node", directory / "request_reply.js"]
        commands["JavaScript backlog"] = ["node", directory / "backlog.js"]
        commands["JavaScript ephemeral"] = ["node", directory / "ephemeral.js"]
    return commands


def on_cpus(cpus):
    return ["taskset", "-c", ",".join(map(str, cpus))]


def process(cpus, command, **options):
    return running([*on_cpus(cpus), *command], stdin=DEVNULL, **options)


def silent_broker(program, cpus, settings):
    return Broker(program, settings, prefix=on_cpus(cpus), stdout=DEVNULL, stderr=DEVNULL)


def inherited_settings():
    """The QUEEN_* variables of this process, except those that keep a temporary broker apart from others."""
    own = ("QUEEN_BIND_ADDR", "QUEEN_DATA_DIR", "QUEEN_DURABLE", "QUEEN_READY_FILE", "QUEEN_SOCKET")
    return {name: value for name, value in os.environ.items() if name.startswith("QUEEN_") and name not in own}


@dataclass
class Server:
    """A running server."""

    scheme: str
    port: int
    pid: int
    # Replaces the host and port in the URL.
    address: str = ""
    # The generator connects to this instead of the port.
    unix_socket: Path | None = None

    def url(self):
        return f"{self.scheme}://" + (self.address or f"{HOST}:{self.port}")

    def pub_sub_url(self):
        """For the hand-written clients. queen's use sessions."""
        return self.url().replace("http:", "ws:")

    def http(self, **options):
        return Http(f"http://{HOST}:{self.port}", **options)

    def cpu_ns(self):
        total_ns = 0
        for thread in Path(f"/proc/{self.pid}/task").iterdir():
            # A thread can exit after it has been listed.
            with suppress(OSError):
                total_ns += int((thread / "schedstat").read_text().split()[0])
        return total_ns

    def resident_kib(self):
        return int(re.search(r"Rss: +(\d+)", Path(f"/proc/{self.pid}/smaps_rollup").read_text())[1])

    def stable_resident_kib(self, period_s):
        """Waits until the resident set has stayed within 256 KiB for `period_s`."""
        samples = [self.resident_kib()]

        def is_stable():
            time.sleep(period_s)
            samples.append(self.resident_kib())
            return abs(samples[-1] - samples[-2]) <= 256

        wait_until(is_stable, "the server's resident set is stable", interval_s=0)
        return samples[-1]

    def core_totals(self, *counters):
        """Returns the sum of each counter over the shards."""
        metrics = self.http().fetch("GET", "system/metrics").body.decode()
        return [sum(map(float, re.findall(rf"^queen_core_{name}_total\S* (\S+)", metrics, re.M))) for name in counters]

    def frames_between_cores(self):
        return self.core_totals("hops")[0]

    def declare_drop_oldest(self, queue, length):
        configuration = {"queue": queue, "options": {"maxLength": length, "policy": "dropOldest"}}
        self.http().post("ephemeral/configure", configuration)


@contextmanager
def listening(scheme, port, cpus, command, env):
    """Starts a server other than the broker."""
    with process(cpus, command, env=env, stdout=DEVNULL, stderr=DEVNULL) as child:
        wait_until(lambda: is_listening(port), "the server listens", process=child)
        yield Server(scheme, port, child.pid)


@contextmanager
def socket_path():
    with temporary_directory() as directory:
        yield directory / "server.sock"


# A system has `start()`, which yields a `Server`, and `clients`, the command for each language.


@dataclass
class Queen:
    program: str
    clients: dict
    settings: dict = field(default_factory=dict)
    scheme: str = "http"
    has_unix_socket: bool = False

    @contextmanager
    def start(self, shards=1, cpus=CPUS):
        # Only the shard is pinned. The other threads are idle.
        settings = {"QUEEN_SHARDS": shards, "QUEEN_PIN": CPUS[0] if shards == 1 else "off"}
        with (
            socket_path() if self.has_unix_socket else nullcontext() as path,
            silent_broker(self.program, cpus, settings | {"QUEEN_SOCKET": path} | self.settings) as broker,
        ):
            if path and not path.exists():
                raise HarnessError(f"{self.program} has no Unix socket")
            yield Server(self.scheme, broker.port, broker.process.pid, unix_socket=path)


@dataclass
class Brokers:
    """Unconnected brokers. They do not busy poll, because they share their CPUs with the load."""

    program: str
    clients: dict
    # For each broker, the CPUs of its shards.
    cpu_lists: list

    @contextmanager
    def start(self):
        """Yields a `Server` for each broker."""

        def start_broker(cpus):
            settings = {"QUEEN_PIN": ",".join(map(str, cpus)), "QUEEN_SPIN_US": "0"}
            return Queen(self.program, self.clients, settings).start(len(cpus), cpus)

        with ExitStack() as stack:
            yield [stack.enter_context(start_broker(cpus)) for cpus in self.cpu_lists]


@dataclass
class TwoShards(Brokers):
    """For loads whose queues are all on the shard of their connection, or all on the other."""

    crosses: bool


@dataclass
class DurableQueen:
    """Has its embedded PostgreSQL, and uses all CPUs."""

    program: str
    clients: dict
    data_dir: Path

    @contextmanager
    def start(self):
        with temporary_directory(self.data_dir) as directory:
            defaults = dict.fromkeys(["QUEEN_DURABLE", "QUEEN_SHARDS", "QUEEN_PIN"])
            with silent_broker(self.program, ALL_CPUS, defaults | {"QUEEN_DATA_DIR": directory / "data"}) as broker:
                broker.wait_until_ready()
                yield self.prepare(Server("durable", broker.port, broker.process.pid), broker)

    def prepare(self, server, _broker):
        return server


class Pgmq(DurableQueen):
    """Runs in the embedded PostgreSQL of an idle broker, so that the version and settings are queen's."""

    def prepare(self, server, broker):
        server = replace(server, scheme="postgresql", address=broker.database_url().partition("://")[2])
        psql = [f"{os.environ['QUEEN_PG_BIN']}/psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", "--single-transaction"]
        if run([*psql, "--file", PGMQ_SQL / "pgmq.sql", server.url()], env={}, stdout=DEVNULL).returncode:
            raise HarnessError("pgmq could not be installed")
        return server

    def version(self):
        return "pgmq " + (PGMQ_SQL / "VERSION").read_text().strip()


@dataclass
class Nats:
    program: str
    clients: dict
    data_dir: Path
    scheme: str = "nats"
    configuration: str = ""
    cpus: tuple = tuple(CPUS[:1])

    @contextmanager
    def _command(self):
        with tempfile.TemporaryDirectory(dir=self.data_dir) as directory:
            path = Path(directory, "nats.conf")
            path.write_text(f'host: "{HOST}"\n' + self.configuration.replace("DIRECTORY", directory))
            yield [self.program, "--config", path]

    def is_supported(self):
        with self._command() as command:
            return run([*command, "-t"], capture_output=True).returncode == 0

    @contextmanager
    def start(self):
        port = free_port()
        env = {"GOMAXPROCS": str(len(self.cpus))}
        with (
            self._command() as command,
            listening(self.scheme, port, self.cpus, [*command, "--port", port], env) as server,
        ):
            yield server

    def version(self):
        return "NATS " + check_output([self.program, "--version"], text=True).split(" v")[1].strip()


@dataclass
class Redis:
    """Redis or Valkey."""

    program: str
    clients: dict
    scheme: str = "redis"

    def start(self, *options):
        port = free_port()
        command = [self.program, "--bind", HOST, "--port", port, "--save", "", "--appendonly", "no", *options]
        return listening(self.scheme, port, CPUS[:1], command, {})

    def version(self):
        return check_output([self.program, "--version"], text=True).split(" sha=")[0].replace("server v=", "")


class UnixSocketRedis(Redis):
    @contextmanager
    def start(self):
        with socket_path() as path, super().start("--unixsocket", path) as server:
            # It opens its listeners before it responds on any.
            with socket.create_connection((HOST, server.port)) as connection:
                connection.sendall(b"PING\r\n")
                connection.recv(16)
            yield replace(server, unix_socket=path)


@dataclass
class DurableRedis(Redis):
    """Responds to a write only after `fsync`, and uses all CPUs."""

    data_dir: Path = field(kw_only=True)

    @contextmanager
    def start(self):
        port = free_port()
        command = [self.program, "--bind", HOST, "--port", port, "--save", "", "--appendonly", "yes"]
        with tempfile.TemporaryDirectory(dir=self.data_dir) as directory:
            command += ["--appendfsync", "always", "--dir", directory]
            with listening(self.scheme, port, ALL_CPUS, command, {}) as server:
                yield server


@dataclass
class Nginx:
    """One process that discards each request's body, and returns that of a successful push."""

    program: str

    CONFIGURATION = """
        daemon off;
        master_process off;
        pid nginx.pid;
        error_log stderr;
        events {}
        http {
            access_log off;
            server_tokens off;
            keepalive_requests 1000000000;
            default_type application/json;
            # Only root can create the default directories.
            client_body_temp_path temp;
            fastcgi_temp_path temp;
            proxy_temp_path temp;
            scgi_temp_path temp;
            uwsgi_temp_path temp;
            server {
                listen ADDRESS;
                return 200 '{"pushed":1,"expiresAt":null}';
            }
        }
    """

    @contextmanager
    def start(self):
        port = free_port()
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "nginx.conf")
            path.write_text(self.CONFIGURATION.replace("ADDRESS", f"{HOST}:{port}"))
            with listening("http", port, CPUS[:1], [self.program, "-p", directory, "-c", path], {}) as server:
                yield server

    def version(self):
        return "nginx " + re.search(r"/(\S+)", run([self.program, "-v"], capture_output=True, text=True).stderr)[1]


@dataclass
class Reference:
    """A relay or a gRPC worker, which is a role of the Rust clients."""

    clients: dict
    scheme: str
    role: str
    cpu: int = CPUS[0]

    def start(self):
        port = free_port()
        job = {"role": self.role, "url": f"{self.scheme}://{HOST}:{port}", "count": 1, "warmup_s": 0, "duration_s": 0}
        return listening(self.scheme, port, [self.cpu], [*self.clients["Rust"], json.dumps(job)], {})


@dataclass
class FixedResponse:
    """Sends the response of a push for every `request_bytes` that it receives."""

    clients: dict

    def start(self, request_bytes):
        port = free_port()
        return listening("http", port, CPUS[:1], [*self.clients["generator"], "fixed", port, request_bytes], {})


def queen_systems(broker, clients, data_dir):
    tls = {"QUEEN_TLS_CERT": str(TLS / "cert.pem"), "QUEEN_TLS_KEY": str(TLS / "key.pem")}
    limits = ("MAX_BYTES", "QUEUE_MAX_BYTES", "QUEUE_MAX_LENGTH")

    def with_worker(name):
        return DurableQueen(broker, {"Python": [*clients.get("Python jobs", []), name]}, data_dir)

    def with_caller(variant):
        return Queen(broker, {"Python": [*clients.get("Python keys", []), variant]})

    def with_backlog(python_library):
        python = [*clients.get("Python backlog", []), python_library]
        javascript = [*clients.get("JavaScript backlog", []), "queen"]
        return DurableQueen(broker, {"Python": python, "JavaScript": javascript}, data_dir)

    return {
        "queen": Queen(broker, clients),
        "queen-no-spin": Queen(broker, clients, {"QUEEN_SPIN_US": "0"}),
        "queen-socket": Queen(broker, clients, has_unix_socket=True),
        "queen-socket-no-spin": Queen(broker, clients, {"QUEEN_SPIN_US": "0"}, has_unix_socket=True),
        "queen-tls": Queen(broker, clients, tls, "https"),
        "queen-no-linger": Queen(broker, clients, {"QUEEN_EPHEMERAL_LINGER_S": "0"}),
        "queen-large": Queen(broker, clients, {f"QUEEN_EPHEMERAL_{limit}": str(1 << 31) for limit in limits}),
        "queen-keys": with_caller("keys"),
        "queen-no-keys": with_caller("no-keys"),
        "queen-sharded": Brokers(broker, clients, [SCALING_CPUS]),
        "separate-brokers": Brokers(broker, clients, [[cpu] for cpu in SCALING_CPUS]),
        "queen-crossing": TwoShards(broker, clients, [CPUS], crosses=True),
        "queen-local": TwoShards(broker, clients, [CPUS], crosses=False),
        "queen-durable": DurableQueen(broker, clients, data_dir),
        "queen-jobs": with_worker("library"),
        "sdk-defaults": with_worker("sdk-defaults"),
        "sdk-tuned": with_worker("sdk-tuned"),
        "queen-backlog": with_backlog("asyncio"),
        "queen-backlog-threads": with_backlog("threads"),
    }


def peer_systems(nats_server, redis_server, clients, data_dir):
    """Leaves out JetStream with fsync before NATS 2.10, and the fixed response without io_uring."""
    nats = Nats(nats_server, clients, data_dir)
    in_memory = replace(nats, scheme="jetstream-memory", configuration='jetstream { store_dir: "DIRECTORY" }')
    in_files = replace(in_memory, scheme="jetstream-file", cpus=tuple(ALL_CPUS))
    with_fsync = replace(in_files, configuration='jetstream { store_dir: "DIRECTORY", sync_interval: always }')
    tls = f'tls {{ cert_file: "{TLS}/cert.pem", key_file: "{TLS}/key.pem" }}'

    def bullmq(name):
        command = [*clients.get("JavaScript backlog", []), name]
        return DurableRedis(redis_server, {"Python": command, "JavaScript": command}, data_dir=data_dir)

    systems = {
        "nats": nats,
        "nats-tls": replace(nats, scheme="tls", configuration=tls),
        "jetstream-memory": in_memory,
        "jetstream-file": in_files,
        "redis": Redis(redis_server, clients),
        "redis-socket": UnixSocketRedis(redis_server, clients),
        "redis-stream": Redis(redis_server, clients, "redis-stream"),
        "redis-capped-stream": Redis(redis_server, clients, "redis-capped-stream"),
        "bullmq-defaults": bullmq("bullmq-defaults"),
        "bullmq-tuned": bullmq("bullmq-tuned"),
        "blocking-relay": Reference(clients, "relay", "blocking-relay"),
        "polling-relay": Reference(clients, "relay", "polling-relay"),
        "grpc-one-core": Reference(clients, "grpc", "grpc", CPUS[-1]),
        "grpc-two-cores": Reference(clients, "grpc", "grpc"),
        "fixed-response": FixedResponse(clients),
    }
    return systems | ({"jetstream-fsync": with_fsync} if with_fsync.is_supported() else {})
