"""Controls the program that has the rows of one interface.

Each step is a line of JSON on its standard input, and a line in reply. The program first prints the names of its
features. It then repeats three steps, of which only the second is measured: it reads a job, runs it, and prints
the outcome. `host.py` is that side in Python.
"""

import json
import os
import select
from collections.abc import Sequence
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

from harness import HarnessError
from job import LONG_S, Job, Outcome
from systems import NO_PROXY
from usage import Meter, Usage

Command = Sequence[str | Path]


class ClientProcess:
    def __init__(self, command: Command) -> None:
        env = {name: value for name, value in os.environ.items() if not name.startswith("QUEEN_")} | NO_PROXY
        self._child = Popen(command, stdin=PIPE, stdout=PIPE, env=env)
        self.features: list[str] = self._receive()

    def load(self, job: Job) -> None:
        self._exchange(vars(job))

    def run(self) -> Usage:
        """A program that starts others replies with their usage, which replaces its own."""
        meter = Meter(self._child.pid)
        reply = self._exchange("run")
        return Usage(**reply) if reply else meter.usage()

    def outcome(self) -> Outcome:
        outcome: Outcome = self._exchange("outcome")
        return outcome

    def __enter__(self) -> "ClientProcess":
        return self

    def __exit__(self, *_exception: object) -> None:
        with self._child:
            self._child.terminate()

    def _exchange(self, value: object) -> Any:
        assert self._child.stdin
        self._child.stdin.write(json.dumps(value).encode() + b"\n")
        self._child.stdin.flush()
        return self._receive()

    def _receive(self) -> Any:
        assert self._child.stdout
        if not select.select([self._child.stdout], [], [], LONG_S)[0]:
            raise HarnessError(f"the client did not finish within {LONG_S} s")
        if not (line := self._child.stdout.readline()):
            raise HarnessError("the client has exited")
        return json.loads(line)
