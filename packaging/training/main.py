"""Sends a broker the mix of requests from which packaging/build.sh takes its profile. Fails if a request does.

The compiler optimizes code that never ran for size, and ranks the rest by its counts. So every feature whose speed
matters needs a workload, and the counts follow how much it matters. They are fixed, so a slow host gives the same mix.
"""

import argparse
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

import sessions
from broker import Setup, TrainingError, running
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
    ephemeral.short_connections,
    sessions.calls,
    sessions.calls_to_several_workers,
    sessions.failing_calls,
    sessions.http_calls,
    sessions.streamed_calls,
    sessions.topics,
]
DURABLE: list[Workload] = [
    durable.durable_pushes,
    durable.durable_cycles,
    durable.transactions,
    durable.key_values,
    durable.timers,
]
# Each broker's setup, and its workloads with a factor for their counts.
PLAN: list[tuple[Setup, list[tuple[list[Workload], float]]]] = [
    (Setup(shards=1), [(IN_MEMORY, 0.8)]),
    (Setup(shards=3), [(IN_MEMORY, 0.5)]),
    (Setup(shards=2, io="epoll", has_tokens=True), [(IN_MEMORY, 0.25)]),
    (Setup(shards=1, io="epoll", has_tls=True), [(IN_MEMORY, 0.1)]),
    (Setup(shards=2, has_tls=True, has_tokens=True), [(IN_MEMORY, 0.15)]),
    (Setup(shards=1, spin_us=200), [(IN_MEMORY, 0.05)]),
    (Setup(shards=2, is_durable=True), [([durable.wait_for_database, *DURABLE], 1), (IN_MEMORY, 0.05)]),
]


def train(program: Path, scale: float) -> None:
    random = Random(0)
    payloads = Payloads(random, int(4000 * min(scale, 1)) + 1)
    for number, (setup, groups) in enumerate(PLAN, 1):
        print(f"broker {number} of {len(PLAN)}: {setup}", end="", flush=True)
        started_s = time.monotonic()
        with running(program, setup) as broker:
            run = Run(broker, random, payloads, scale)
            for workloads, factor in groups:
                run.scale = scale * factor
                for workload in workloads:
                    with run.connections:
                        workload(run)
            has_fallen_back = setup.io == "auto" and "io_uring is unavailable" in broker.log.read_text()
        note = "; io_uring is unavailable, so its code is not trained" if has_fallen_back else ""
        print(f" ({time.monotonic() - started_s:.1f} s){note}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("broker", type=Path, help="the executable, which need not be instrumented")
    parser.add_argument("--scale", type=float, default=1, help="a factor for all counts; default: 1")
    options = parser.parse_args()
    if options.scale <= 0 or not options.broker.is_file():
        parser.error("the broker must be a file, and --scale must be positive")
    # Exit through the code that stops the broker.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        train(options.broker.resolve(), options.scale)
    except TrainingError as error:
        sys.exit(f"\nthe training failed: {error}")


if __name__ == "__main__":
    main()
