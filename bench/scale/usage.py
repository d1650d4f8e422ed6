"""Reads the CPU time and peak memory of running processes."""

import os
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path


@dataclass
class Usage:
    cpu_ns: int
    peak_kib: int


def children(pid: int) -> list[int]:
    found: list[int] = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        # A thread can exit after it has been listed.
        with suppress(OSError):
            found += map(int, path.read_text().split())
    return found


def own_cpu_ns(pid: int) -> int:
    """Reads the clock of clock_getcpuclockid(3), which includes the threads that have exited."""
    return time.clock_gettime_ns(~pid << 3 | 2)


class Meter:
    """Measures a process from now on. With its children, it reports the peak memory of the largest process."""

    def __init__(self, pid: int, with_children: bool = False) -> None:
        self._pid = pid
        self._with_children = with_children
        for process in self._processes():
            with suppress(OSError):
                Path(f"/proc/{process}/clear_refs").write_text("5")  # Resets the peak.
        self._start_ns = self._total_cpu_ns()

    def cpu_ns(self) -> int:
        return self._total_cpu_ns() - self._start_ns

    def usage(self) -> Usage:
        peak_kib = 0
        for process in self._processes():
            with suppress(OSError):
                if peak := re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{process}/status").read_text()):
                    peak_kib = max(peak_kib, int(peak[1]))
        return Usage(self.cpu_ns(), peak_kib)

    def _processes(self) -> list[int]:
        return [self._pid, *children(self._pid)] if self._with_children else [self._pid]

    def _total_cpu_ns(self) -> int:
        total_ns = 0
        for process in self._processes():
            with suppress(OSError):
                total_ns += own_cpu_ns(process)
        if self._with_children:
            exited_ticks = Path(f"/proc/{self._pid}/stat").read_text().rpartition(")")[2].split()[13:15]
            total_ns += sum(map(int, exited_ticks)) * 10**9 // os.sysconf("SC_CLK_TCK")
        return total_ns
