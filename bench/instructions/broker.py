"""Runs a broker under callgrind, and counts the instructions of its shards."""

import os
import re
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import DEVNULL, Popen, check_call

TIMEOUT_S = 120
ENVIRONMENT = {
    "PORT": "0",
    "QUEEN_DURABLE": "off",
    "QUEEN_PIN": "off",
    "QUEEN_IO": "epoll",
    "QUEEN_SPIN_US": "0",
    # Callgrind counts `rep movsb` and `rep stosb` once per byte.
    "GLIBC_TUNABLES": "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff",
    # How often jemalloc collects a thread's cache would depend on the speed of the run.
    "_RJEM_MALLOC_CONF": "tcache_gc_incr_bytes:1073741824",
}


class Broker:
    """A running broker."""

    def __init__(self, process, directory, profile, shards):
        self.shards = shards
        self._process = process
        self._directory = directory
        self._profile = profile
        log = directory / "log"
        listening = self._poll(
            "start", lambda: re.search(r"is listening .*127\.0\.0\.1:(\d+)\s", log.read_text()), 0.05
        )
        self.port = int(listening[1])
        self._shard_stats = self._poll("start its shards", self._find_shards, 0.05)

    def _find_shards(self):
        stats = []
        for stat in Path(f"/proc/{self._process.pid}/task").glob("*/stat"):
            # A thread can exit after it has been listed.
            with suppress(OSError):
                if "(shard-" in stat.read_text():
                    stats.append(stat)
        return len(stats) == self.shards and [os.open(stat, os.O_RDONLY) for stat in stats]

    def _poll(self, action, condition, interval_s):
        deadline_s = time.monotonic() + TIMEOUT_S
        while not (result := condition()):
            if self._process.poll() is not None or time.monotonic() > deadline_s:
                raise RuntimeError(f"the broker did not {action}:\n{(self._directory / 'log').read_text()}")
            time.sleep(interval_s)
        return result

    def wait_until_idle(self):
        """Clients call this before each write. Otherwise the count would depend on how often their
        bytes arrive before a shard has gone to sleep."""
        self._poll("become idle", lambda: all(b") S " in os.pread(stat, 64, 0) for stat in self._shard_stats), 0)

    def _callgrind(self, command):
        self.wait_until_idle()
        vgdb = ["vgdb", f"--vgdb-prefix={self._directory}/vgdb", f"--pid={self._process.pid}", command]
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
        shards = sorted(self._directory.glob("out.1-*"), key=total_instructions)[-self.shards :]
        self._profile.parent.mkdir(parents=True, exist_ok=True)
        # callgrind_annotate would charge everything to the calls that began before `zero`.
        self._profile.write_text(shards[-1].read_text().replace("\ncalls=0 ", "\ncalls=1 "))
        return sum(map(total_instructions, shards)) / times


def total_instructions(profile):
    return int(re.search(r"^totals: (\d+)", profile.read_text(), re.M)[1])


@contextmanager
def counted_broker(program, profile, shards):
    """Yields a `Broker` for one count, which saves the busiest shard's callgrind profile as `profile`."""
    with tempfile.TemporaryDirectory() as directory, open(f"{directory}/log", "w") as log:
        command = ["valgrind", "--quiet", "--tool=callgrind", "--separate-threads=yes"]
        command += [f"--callgrind-out-file={directory}/out", f"--vgdb-prefix={directory}/vgdb", program.resolve()]
        environment = ENVIRONMENT | {"PATH": os.environ["PATH"], "QUEEN_SHARDS": str(shards)}
        with Popen(command, env=environment, stdin=DEVNULL, stdout=log, stderr=log) as process:
            try:
                yield Broker(process, Path(directory), profile, shards)
            finally:
                process.kill()
