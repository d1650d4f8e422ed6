"""Runs a broker under callgrind, and counts the instructions of its shards."""

import os
import re
from contextlib import suppress
from pathlib import Path
from subprocess import DEVNULL, check_call

from harness import TIMEOUT_S, Broker, wait_until

CALLGRIND = ["valgrind", "--quiet", "--tool=callgrind", "--separate-threads=yes"]
ENVIRONMENT = {
    "QUEEN_IO": "epoll",
    "QUEEN_SPIN_US": "0",
    # Callgrind counts `rep movsb` and `rep stosb` once per byte.
    "GLIBC_TUNABLES": "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff",
    # How often jemalloc collects a thread's cache would depend on the speed of the run.
    "_RJEM_MALLOC_CONF": "tcache_gc_incr_bytes:1073741824",
}


class CountedBroker(Broker):
    """A broker for one count, which saves the busiest shard's callgrind profile as `profile`."""

    def __init__(self, program, profile, shards):
        super().__init__(program.resolve(), ENVIRONMENT | {"QUEEN_SHARDS": shards})
        self.prefix = [*CALLGRIND, f"--callgrind-out-file={self.directory}/out", f"--vgdb-prefix={self.directory}/vgdb"]
        self.shards = shards
        self._profile = profile

    def start(self):
        super().start()
        self._shard_stats = wait_until(self._find_shards, "the shards have started", process=self.process)

    def _find_shards(self):
        stats = []
        for stat in Path(f"/proc/{self.process.pid}/task").glob("*/stat"):
            # A thread can exit after it has been listed.
            with suppress(OSError):
                if "(shard-" in stat.read_text():
                    stats.append(stat)
        return len(stats) == self.shards and [os.open(stat, os.O_RDONLY) for stat in stats]

    def wait_until_idle(self):
        """Clients call this before each write. Otherwise the count would depend on how often their
        bytes arrive before a shard has gone to sleep."""

        def is_idle():
            return all(b") S " in os.pread(stat, 64, 0) for stat in self._shard_stats)

        wait_until(is_idle, "the shards are idle", process=self.process, interval_s=0)

    def _callgrind(self, command):
        self.wait_until_idle()
        vgdb = ["vgdb", f"--vgdb-prefix={self.directory}/vgdb", f"--pid={self.process.pid}", command]
        check_call(vgdb, stdout=DEVNULL, stderr=DEVNULL, timeout=TIMEOUT_S)

    def count(self, operation, times=2000):
        """Returns the mean instructions of `operation()` on all shards, after a warm-up of half as many calls."""
        for _ in range(times // 2):
            operation()
        self._callgrind("zero")
        for _ in range(times):
            operation()
        self._callgrind("dump")
        # There is a file per thread, and the shards are the busiest.
        shards = sorted(self.directory.glob("out.1-*"), key=total_instructions)[-self.shards :]
        self._profile.parent.mkdir(parents=True, exist_ok=True)
        # callgrind_annotate would charge everything to the calls that began before `zero`.
        self._profile.write_text(shards[-1].read_text().replace("\ncalls=0 ", "\ncalls=1 "))
        return sum(map(total_instructions, shards)) / times


def total_instructions(profile):
    return int(re.search(r"^totals: (\d+)", profile.read_text(), re.M)[1])
