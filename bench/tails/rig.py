"""Starts a broker and `queen bench`, so that only the shard can delay a call."""

import json
import os
import signal
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE, run

import harness
from harness import HarnessError, create_certificate, temporary_directory, wait_until
from systems import TLS_KEY, inherited_settings, on_cpus, one_cpu_per_core, process

CORES = one_cpu_per_core()
SHARD_CPU, CALLER_CPU = CORES[-1], CORES[0]
# For the background load, the broker's other threads and PostgreSQL.
OTHER_CPUS = CORES[1:-1][:4] or [CALLER_CPU]
HAS_REAL_TIME = run(["chrt", "--fifo", "1", "true"], stderr=DEVNULL).returncode == 0
# Either way the caller preempts the background load. Only the first also preempts PostgreSQL.
CALLER_PRIORITY = ["chrt", "--fifo", "1"] if HAS_REAL_TIME else []
BACKGROUND_PRIORITY = [] if HAS_REAL_TIME else ["chrt", "--idle", "0"]


def report(child):
    """Waits for `queen bench`, and returns its first row. Only errors fail, not a rate that was missed."""
    output, errors = child.communicate()
    row = json.loads(output.splitlines()[0]) if output else None
    if not row or row["errors"]:
        raise HarnessError(f"{' '.join(child.args)}\n{errors}")
    return row


def interrupt(child):
    child.send_signal(signal.SIGINT)
    return report(child)


@dataclass
class Broker:
    """A running broker, and the executable that sends it load."""

    server: harness.Broker
    generator: Path
    certificate: Path

    def shard_threads(self):
        for thread in Path(f"/proc/{self.server.process.pid}/task").iterdir():
            # A thread can exit after it has been listed.
            with suppress(OSError):
                if (thread / "comm").read_text().startswith("shard-"):
                    yield thread

    def shard_cpu_s(self):
        return sum(int((thread / "schedstat").read_text().split()[0]) for thread in self.shard_threads()) / 1e9

    def _bench(self, cpus, priority, arguments):
        command = [*priority, self.generator, "bench", *arguments.split(), "--json", "--url", self.server.url]
        env = {"PATH": os.environ["PATH"], "SSL_CERT_FILE": str(self.certificate)}
        return process(cpus, command, env=env, stdout=PIPE, stderr=PIPE)

    def measure(self, arguments, is_urgent=True):
        """An unthrottled load must not be urgent, because the kernel pauses real-time threads that never sleep."""
        with self._bench([CALLER_CPU], CALLER_PRIORITY if is_urgent else [], arguments) as child:
            return report(child)

    @contextmanager
    def background(self, arguments, connections):
        """Yields `queen bench` once it has that many files open. Asking the broker would disturb it."""
        with self._bench(OTHER_CPUS, BACKGROUND_PRIORITY, arguments) as child:
            try:
                wait_until(lambda: len(os.listdir(f"/proc/{child.pid}/fd")) > connections, "it connects", process=child)
            except HarnessError as error:
                child.kill()
                raise HarnessError(f"{error}\n{child.stderr.read()}") from None
            yield child


@contextmanager
def start_broker(program, generator, settings):
    """Paths in `settings` are relative to a temporary directory, which has cert.pem and key.pem."""
    cpus = list(dict.fromkeys([SHARD_CPU, *OTHER_CPUS]))
    env = inherited_settings() | {"QUEEN_LOG": "error", "QUEEN_SHARDS": "1", "QUEEN_PIN": ",".join(map(str, cpus))}
    env |= settings
    is_pinned = env["QUEEN_PIN"] != "off"
    prefix = on_cpus(cpus if is_pinned else OTHER_CPUS)
    with temporary_directory() as directory:
        if "QUEEN_TLS_CERT" in settings:
            create_certificate(directory, TLS_KEY)
        with harness.Broker(program, env, prefix=prefix, cwd=directory, stdout=None, stderr=None) as server:
            broker = Broker(server, generator, directory / "cert.pem")
            if env.get("QUEEN_DURABLE") == "on":
                server.wait_until_ready()
            if not is_pinned:
                shards = int(env["QUEEN_SHARDS"])
                wait_until(lambda: len([*broker.shard_threads()]) == shards, "all shards run", process=server.process)
                for thread in broker.shard_threads():
                    os.sched_setaffinity(int(thread.name), [SHARD_CPU])
            yield broker
