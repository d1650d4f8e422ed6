"""Runs `queen` commands, and adds up their usage."""

import json
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from resource import RUSAGE_CHILDREN, getrusage
from subprocess import Popen
from tempfile import TemporaryFile
from typing import Any

from job import LONG_S

START_UP_RUNS = 10


def children_cpu_ns() -> int:
    usage = getrusage(RUSAGE_CHILDREN)
    return round((usage.ru_utime + usage.ru_stime) * 1e9)


class CommandLine:
    def __init__(self, program: str, url: str) -> None:
        self._url = url
        self._program = program
        self._start_up_ns = 0
        self._start_ns = children_cpu_ns()
        self._commands = 0
        self._peak_kib = 0
        costs_ns = []
        for _ in range(START_UP_RUNS):
            self.text("--version")
            costs_ns.append(self.take_usage()["cpu_ns"])
        self._start_up_ns = min(costs_ns)

    def text(self, *arguments: object, stdin: Sequence[object] = ()) -> list[str]:
        """Returns the lines of the output."""
        with self.background(*arguments, stdin=stdin) as lines:
            pass
        return lines

    def json(self, *arguments: object) -> list[Any]:
        return [json.loads(line) for line in self.text("--json", *arguments)]

    @contextmanager
    def background(self, *arguments: object, stdin: Sequence[object] = ()) -> Iterator[list[str]]:
        """Waits for the command after the block, and then fills the list with its lines."""
        # The peak memory that Python gets for a child includes Python's own, so `time` starts the command.
        command = ["/usr/bin/time", "--format=%M", self._program, "--url", self._url, *map(str, arguments)]
        lines: list[str] = []
        with TemporaryFile("w+") as source, TemporaryFile("w+") as output, TemporaryFile("w+") as errors:
            source.writelines(json.dumps(value, ensure_ascii=False) + "\n" for value in stdin)
            source.seek(0)
            with Popen(command, stdin=source, stdout=output, stderr=errors, start_new_session=True) as child:
                try:
                    yield lines
                    child.wait(LONG_S)
                finally:
                    if child.poll() is None:
                        with suppress(ProcessLookupError):
                            os.killpg(child.pid, signal.SIGKILL)
            output.seek(0)
            errors.seek(0)
            if child.returncode:
                sys.exit(f"{' '.join(command)}\n{errors.read()}")
            lines += output
            self._commands += 1
            self._peak_kib = max(self._peak_kib, int(errors.readlines()[-1]))

    def take_usage(self) -> dict[str, int]:
        """Returns the usage of the commands since the last call, without that of starting them."""
        cpu_ns = children_cpu_ns() - self._start_ns - self._commands * self._start_up_ns
        usage = {"cpu_ns": max(0, cpu_ns), "peak_kib": self._peak_kib}
        self._start_ns, self._commands, self._peak_kib = children_cpu_ns(), 0, 0
        return usage
