"""Starts a new broker for each row, so that no row pays for the data or the background work of another."""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import check_call

from harness import Broker, HarnessError, temporary_directory, wait_until
from systems import ALL_CPUS, silent_broker
from usage import Meter, Usage, children

# A broker and its database are idle if they use less than this share of a core for an interval.
IDLE_SHARE = 0.02
IDLE_INTERVAL_S = 0.05
IDLE_WAIT_MAX_S = 3
# Busy polling would count as work, and so would the idle shards of a large host.
SETTINGS = {"QUEEN_DURABLE": None, "QUEEN_SPIN_US": "0", "QUEEN_SHARDS": "2", "QUEEN_PIN": "off"}


class BrokerMeter:
    """Measures a broker and its PostgreSQL from now on."""

    def __init__(self, broker: Broker) -> None:
        pid = broker.process.pid
        self._meters = [Meter(pid), *(Meter(child, with_children=True) for child in children(pid))]

    def wait_until_idle(self) -> None:
        """Some work continues after its response, such as freeing a purged queue."""

        def is_idle() -> bool:
            before_ns = sum(meter.cpu_ns() for meter in self._meters)
            time.sleep(IDLE_INTERVAL_S)
            return sum(meter.cpu_ns() for meter in self._meters) - before_ns < IDLE_SHARE * IDLE_INTERVAL_S * 1e9

        with suppress(HarnessError):
            wait_until(is_idle, timeout_s=IDLE_WAIT_MAX_S, interval_s=0)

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
        with temporary_directory(self.directory) as directory:
            if settings.get("QUEEN_DURABLE") != "off":
                check_call(["cp", "--archive", self.directory / "data", directory])
            with start_broker(self.program, directory, settings) as broker:
                yield broker


@contextmanager
def start_broker(program: Path, directory: Path, settings: Mapping[str, str]) -> Iterator[Broker]:
    with silent_broker(program, ALL_CPUS, {**SETTINGS, "QUEEN_DATA_DIR": directory / "data", **settings}) as broker:
        broker.wait_until_ready()
        yield broker


@contextmanager
def broker_template(program: Path) -> Iterator[Template]:
    with temporary_directory() as directory:
        with start_broker(program, directory, {}):
            pass
        yield Template(program, directory)
