"""Sends a broker the mix of requests from which packaging/build.sh takes its profile. Fails if a request does.

The compiler optimizes code that never ran for size, and ranks the rest by its counts. So every feature whose speed
matters needs a workload, and the counts follow how much it matters. They are fixed, so a slow host gives the same mix.
"""

import argparse
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random

import session_requests
import sessions
from broker import Setup, running
from harness import Broker, HarnessError, wait_until
from payloads import Payloads
from run import Run

import durable
import ephemeral

Workload = Callable[[Run], None]
IN_MEMORY: list[Workload] = [
    ephemeral.single_pushes,
    ephemeral.pipelined_pushes,
    ephemeral.batched_pushes,
    ephemeral.pops,
    ephemeral.acks,
    ephemeral.long_polls,
    ephemeral.next_pops,
    ephemeral.short_connections,
    session_requests.pushes,
    session_requests.jobs,
    sessions.calls,
    sessions.calls_to_several_workers,
    sessions.steered_calls,
    sessions.failing_calls,
    sessions.http_calls,
    sessions.streamed_calls,
    sessions.topics,
    sessions.event_streams,
]
DURABLE: list[Workload] = [
    durable.durable_pushes,
    durable.durable_cycles,
    durable.jobs,
    durable.transactions,
    durable.key_values,
    durable.timers,
]
# Each setup has a factor for the counts of the workloads in memory.
SETUPS = [
    (Setup(shards=1), 0.8),
    (Setup(shards=3), 0.5),
    (Setup(shards=2, io="epoll", has_tokens=True), 0.25),
    (Setup(shards=1, io="epoll", has_tls=True), 0.1),
    (Setup(shards=2, has_tls=True, has_tokens=True), 0.15),
    (Setup(shards=1, spin_us=200), 0.05),
]
CLUSTER_FORMED = "all members have adopted the placement members=2"


class Training:
    def __init__(self, program: Path, scale: float) -> None:
        self._program = program
        self._scale = scale
        self._random = Random(0)
        self._payloads = Payloads(self._random, int(4000 * min(scale, 1)) + 1)
        self._serial = count()
        self._started_s = time.monotonic()

    def _run(self, name: str, broker: Broker, workloads: list[Workload], factor: float) -> None:
        print(f"{time.monotonic() - self._started_s:3.0f} s: {name}", flush=True)
        run = Run(broker, self._random, self._payloads, self._scale * factor, self._serial)
        for workload in workloads:
            with run.connections:
                workload(run)

    def train_in_memory(self) -> None:
        for setup, factor in SETUPS:
            with running(self._program, setup) as broker:
                self._run(str(setup), broker, IN_MEMORY, factor)
                if "io_uring is unavailable" in broker.log.read_text():
                    print("       io_uring is unavailable, so its code is not trained", flush=True)

    def train_with_database(self) -> None:
        setup = Setup(shards=2, is_durable=True)
        with running(self._program, setup) as first:
            self._run("durable queues and state", first, [durable.wait_for_database, *DURABLE], 1)
            with running(self._program, replace(setup, database_url=first.database_url())) as second:
                logs = first.log, second.log
                wait_until(lambda: all(CLUSTER_FORMED in log.read_text() for log in logs), "the cluster has formed")
                # The first broker still leads the log, and owns about half of the ephemeral queues.
                self._run("through a second broker", second, [durable.wait_for_database, *DURABLE, *IN_MEMORY], 0.1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("broker", type=Path, help="the executable, which need not be instrumented")
    parser.add_argument("--scale", type=float, default=1, help="a factor for all counts; default: 1")
    options = parser.parse_args()
    if options.scale <= 0 or not options.broker.is_file():
        parser.error("the broker must be a file, and --scale must be positive")
    # Exit through the code that stops the broker.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    training = Training(options.broker.resolve(), options.scale)
    try:
        training.train_in_memory()
        training.train_with_database()
    except (HarnessError, OSError) as error:
        sys.exit(f"the training failed: {error}")


if __name__ == "__main__":
    main()
