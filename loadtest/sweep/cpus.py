"""Divides the CPUs between the broker and the load generator, and measures how busy each was."""

import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from subprocess import run

from systems import ALL_CPUS

SATURATED = 0.9
# A shard with its own core waits for it far less than this share of the time.
CONTENDED = 0.1


def parse_list(text):
    ranges = [part.split("-") for part in text.strip().split(",")]
    return [cpu for bounds in ranges for cpu in range(int(bounds[0]), int(bounds[-1]) + 1)]


def physical_cores(cpus):
    paths = {cpu: Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list") for cpu in cpus}
    return {path.read_text() if path.exists() else cpu for cpu, path in paths.items()}


@dataclass
class Layout:
    """The CPUs of one shard count."""

    shards: int
    pin: str
    broker: list
    load: list

    def is_shared(self):
        return bool(physical_cores(self.broker) & physical_cores(self.load))


def divide(program, shards=None):
    """Asks `queen cpus`. If the shards leave no core for the load, both get all CPUs."""
    plan = run([program, "cpus", *(["--shards", str(shards)] if shards else [])], capture_output=True, text=True)
    if plan.returncode:
        return Layout(shards or 1, "off", ALL_CPUS, ALL_CPUS)
    values = dict(line.split("=", 1) for line in plan.stdout.splitlines() if "=" in line)
    return Layout(int(values["shard_count"]), values["pin"], parse_list(values["broker"]), parse_list(values["load"]))


@dataclass
class Usage:
    """Shares of the time, each for the shard or CPU with the highest."""

    shard_running: float
    shard_waiting: float
    load_busy: float

    def warnings(self, layout):
        """Ignores `shard_running`, because a polling shard always looks busy."""
        if layout.is_shared():
            return ["cores are shared"]
        found = ["a shard waited for its CPU"] if self.shard_waiting >= CONTENDED else []
        return found + (["the generator is the limit"] if self.load_busy >= SATURATED else [])


class Sampler:
    """Records the CPU time of the shards, and of the load's CPUs, which includes the kernel's work."""

    def __init__(self, broker_pid, layout):
        self._load = {f"cpu{cpu}" for cpu in layout.load}
        self._shards = []
        for thread in Path(f"/proc/{broker_pid}/task").iterdir():
            # A thread can exit after it has been listed.
            with suppress(OSError):
                if (thread / "comm").read_text().startswith("shard-"):
                    self._shards.append(thread / "schedstat")
        self._previous = self._read()
        self._intervals = []

    def _read(self):
        shards = [[int(field) / 1e9 for field in path.read_text().split()[:2]] for path in self._shards]
        lines = (line.split() for line in Path("/proc/stat").read_text().splitlines())
        ticks = [list(map(int, fields[1:9])) for fields in lines if fields[0] in self._load]
        # The fourth and fifth fields are idle and iowait.
        return time.monotonic(), shards, [(sum(cpu) - cpu[3] - cpu[4], sum(cpu)) for cpu in ticks]

    def sample(self):
        (start_s, *before), (end_s, *after) = self._previous, (current := self._read())
        self._previous = current
        shards, load = ([(b[0] - a[0], b[1] - a[1]) for a, b in zip(*pair)] for pair in zip(before, after))
        running, waiting = (max(times) / (end_s - start_s) for times in zip(*shards))
        self._intervals.append((running, waiting, max(busy / max(total, 1) for busy, total in load)))

    def usage(self, intervals):
        """Leaves out setup and cleanup, by using only the intervals in which the shards ran most."""
        return Usage(*(min(median(values), 1) for values in zip(*sorted(self._intervals)[-intervals:])))
