"""Starts a new broker for each row, so that no row pays for the data or the background work of another."""

import os
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import check_call

from systems import ALL_CPUS, HOST, Server, free_port, listening
from usage import Meter, Usage, children

# A broker and its database are idle if they use less than this share of a core for an interval.
IDLE_SHARE = 0.02
IDLE_INTERVAL_S = 0.05
IDLE_WAIT_MAX_S = 3


@dataclass
class Broker:
    url: str
    pid: int


class BrokerMeter:
    """Measures a broker and its PostgreSQL from now on."""

    def __init__(self, broker: Broker) -> None:
        self._meters = [Meter(broker.pid), *(Meter(child, with_children=True) for child in children(broker.pid))]

    def wait_until_idle(self) -> None:
        """Some work continues after its response, such as freeing a purged queue."""
        deadline_s = time.monotonic() + IDLE_WAIT_MAX_S
        while time.monotonic() < deadline_s:
            before_ns = sum(meter.cpu_ns() for meter in self._meters)
            time.sleep(IDLE_INTERVAL_S)
            if sum(meter.cpu_ns() for meter in self._meters) - before_ns < IDLE_SHARE * IDLE_INTERVAL_S * 1e9:
                return

    def broker(self) -> Usage:
        return self._meters[0].usage()

    def postgres(self) -> Usage:
        usages = [meter.usage() for meter in self._meters[1:]]
        return Usage(sum(usage.cpu_ns for usage in usages), max((usage.peak_kib for usage in usages), default=0))


@dataclass
class Template:
    """An executable and an empty database, which is faster to copy than to create."""

    program: Path
    directory: Path

    @contextmanager
    def start(self, settings: Mapping[str, str]) -> Iterator[Broker]:
        with tempfile.TemporaryDirectory(dir=self.directory) as directory:
            os.chmod(directory, 0o711)
            if settings.get("QUEEN_DURABLE") != "off":
                check_call(["cp", "--archive", self.directory / "data", directory])
            with start_broker(self.program, Path(directory), settings) as broker:
                yield broker


@contextmanager
def start_broker(program: Path, directory: Path, settings: Mapping[str, str]) -> Iterator[Broker]:
    def is_ready(server: Server) -> bool:
        has_database = settings.get("QUEEN_DURABLE") == "off" or '"database":"connected"' in server.get("/health")[1]
        return has_database and bool(server.get("/readyz")[0] == 200)

    port = free_port()
    env = {name: os.environ[name] for name in ("PATH", "QUEEN_PG_BIN")}
    env |= {"PORT": str(port), "QUEEN_BIND_ADDR": HOST, "QUEEN_DATA_DIR": str(directory / "data")}
    # Busy polling would count as work, and so would the idle shards of a large host.
    env |= {"QUEEN_SPIN_US": "0", "QUEEN_SHARDS": "2", "QUEEN_PIN": "off", **settings}
    with listening("http", port, ALL_CPUS, [program], env, is_ready) as server:
        yield Broker(server.url(), server.pid)


@contextmanager
def broker_template(program: Path) -> Iterator[Template]:
    with tempfile.TemporaryDirectory() as directory:
        # Under root, PostgreSQL runs as another user.
        os.chmod(directory, 0o711)
        with start_broker(program, Path(directory), {}):
            pass
        yield Template(program, Path(directory))
