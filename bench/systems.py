"""Builds, installs and starts the servers and clients that bench/workloads.py measures."""

import os
import re
import shutil
import socket
import sys
import time
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from subprocess import DEVNULL, Popen, check_call, check_output

from cpus import one_cpu_per_core
from report import ROOT

CLIENTS = ROOT / "bench/clients"
# The first is for the server, and the last for the clients.
CPUS = one_cpu_per_core()[:2]
HOST = "127.0.0.1"
NATS_PY = "2.17.0"


class RunError(Exception):
    """A server or client failed."""


def build(workspace, package, *flags):
    target = workspace / "target"
    arguments = ["--release", "-p", package, "--target-dir", target, *flags]
    check_call(["cargo", "build", *arguments], cwd=workspace)
    return target / "release" / package.removesuffix("-broker")


def install(directory, requirements, *commands, cwd=None):
    """Runs the commands that fill `directory`, unless they have run for these requirements."""
    stamp = directory / ".requirements"
    if not stamp.exists() or stamp.read_text() != requirements:
        for command in commands:
            check_call(command, cwd=cwd)
        directory.mkdir(exist_ok=True)
        stamp.write_text(requirements)


def prepare_clients(checkout, languages, rust_bench):
    """Returns the command of each language's benchmark, with the libraries of `checkout`."""
    directory = checkout / "bench/clients"
    is_own = directory == CLIENTS
    if not is_own:
        directory.mkdir(parents=True, exist_ok=True)
        for source in filter(Path.is_file, CLIENTS.iterdir()):
            shutil.copy(source, directory)
    commands = {}
    if "Rust" in languages:
        # Another version of the library can have other dependencies.
        flags = ["--locked"] if is_own else []
        commands["Rust"] = [rust_bench or build(directory, "queen-rpc-bench", *flags)]
    if "Python" in languages:
        venv = directory / ".venv"
        library = checkout / "clients/python"
        pip = [venv / "bin/pip", "install", "--quiet", "--disable-pip-version-check"]
        pip += [f"nats-py=={NATS_PY}", "orjson", "-e", library]
        requirements = f"{pip}\n{(library / 'pyproject.toml').read_text()}"
        install(venv, requirements, [sys.executable, "-m", "venv", venv], pip)
        commands["Python"] = [venv / "bin/python", directory / "request_reply.py"]
    if "JavaScript" in languages:
        npm = "npm install --loglevel=error --no-package-lock --no-audit --no-fund --omit=dev"
        for package in (checkout / "clients/javascript", directory):
            requirements = (package / "package.json").read_text()
            install(package / "node_modules", requirements, npm.split(), cwd=package)
        commands["JavaScript"] = ["node", directory / "request_reply.js"]
    return commands


@contextmanager
def process(cpus, command, **options):
    command = ["taskset", "-c", ",".join(map(str, cpus)), *map(str, command)]
    with Popen(command, stdin=DEVNULL, text=True, **options) as child:
        try:
            yield child
        finally:
            child.kill()


def idle_loop(cpu):
    """Keeps a virtual CPU from halting, which would add a variable delay to every wake-up."""
    return process([cpu], ["chrt", "--idle", 0, "sh", "-c", "while kill -0 $PPID; do :; done"])


@dataclass
class Server:
    """A running server."""

    scheme: str
    port: int
    pid: int

    def url(self):
        return f"{self.scheme}://{HOST}:{self.port}"

    def pub_sub_url(self):
        """Selects the protocol of the hand-written clients: long polling, if there is no other."""
        if self.scheme == "http" and self.get("/api/v1/ephemeral/session")[0] != 404:
            return f"ws://{HOST}:{self.port}"
        return self.url()

    def topic_url(self):
        """Like `pub_sub_url`, but queen's clients use publishes and subscribers."""
        return self.url().replace("http:", "topic:")

    def get(self, path):
        connection = HTTPConnection(HOST, self.port, timeout=60)
        connection.request("GET", path)
        with connection.getresponse() as response:
            return response.status, response.read().decode()

    def cpu_ns(self):
        threads = Path(f"/proc/{self.pid}/task").glob("*/schedstat")
        return sum(int(path.read_text().split()[0]) for path in threads)

    def resident_kib(self):
        return int(re.search(r"Rss: +(\d+)", Path(f"/proc/{self.pid}/smaps_rollup").read_text())[1])

    def frames_between_cores(self):
        _, metrics = self.get("/api/v1/system/metrics")
        return sum(map(float, re.findall(r"^queen_core_hops_total\S* (\S+)", metrics, re.M)))


def free_port():
    with socket.create_server((HOST, 0)) as probe:
        return probe.getsockname()[1]


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


@contextmanager
def listening(scheme, port, cpus, command, env):
    with process(cpus, command, env=env, stdout=DEVNULL, stderr=DEVNULL) as child:
        deadline = time.monotonic() + 60
        while not is_listening(port):
            if child.poll() is not None or time.monotonic() > deadline:
                raise RunError(f"the server did not start: {' '.join(child.args)}")
            time.sleep(0.01)
        yield Server(scheme, port, child.pid)


@dataclass
class Queen:
    program: str
    clients: dict

    def start(self, shards=1):
        port = free_port()
        env = {"PORT": str(port), "QUEEN_BIND_ADDR": HOST, "QUEEN_DURABLE": "off"}
        # As in `queen-loadtest peers`, only the shard is pinned. The other threads are idle.
        env |= {"QUEEN_SHARDS": str(shards), "QUEEN_PIN": str(CPUS[0]) if shards == 1 else "off"}
        return listening("http", port, CPUS, [self.program], env)


@dataclass
class Nats:
    program: str
    clients: dict

    def start(self):
        port = free_port()
        command = [self.program, "--addr", HOST, "--port", port]
        return listening("nats", port, CPUS[:1], command, {"GOMAXPROCS": "1"})

    def version(self):
        return "NATS " + check_output([self.program, "--version"], text=True).split(" v")[1].strip()

    def label(self, language):
        rust = re.search(r'async-nats = .*?"=(.+?)"', (CLIENTS / "Cargo.toml").read_text())[1]
        js = re.search(r'transport-node": "(.+?)"', (CLIENTS / "package.json").read_text())[1]
        return {
            "Rust": f"async-nats {rust}",
            "Python": f"nats-py {NATS_PY}",
            "JavaScript": f"nats.js {js}",
        }[language]


@dataclass
class Redis:
    """Redis or Valkey."""

    program: str
    clients: dict

    def start(self):
        port = free_port()
        command = [self.program, "--bind", HOST, "--port", port, "--save", "", "--appendonly", "no"]
        return listening("redis", port, CPUS[:1], command, {})

    def version(self):
        return check_output([self.program, "--version"], text=True).split(" sha=")[0].replace("server v=", "")

    def label(self, _language):
        return self.version().split()[0]
