"""Measures the latency of 2,000 small calls per second, alone and beside other work on their shard."""

import argparse
import re
import signal
import sys
from pathlib import Path
from statistics import median

from harness import HarnessError
from report import ROOT
from rig import CALLER_CPU, HAS_REAL_TIME, OTHER_CPUS, SHARD_CPU, start_broker
from rows import ROWS
from systems import TARGET, build

LINE = "{:<16}{:>7}{:>8}{:>8}{:>8}{:>16}{:>8}  {}"


def print_row(name, number, rounds):
    reports, others = zip(*rounds, strict=True)
    rate, p50, p99, longest = (
        [row[key] for row in reports] for key in ("messagesPerSecond", "p50Us", "p99Us", "maxUs")
    )
    unit = ROWS[name][2]
    notes = [f"{median(others):,.0f} {unit}"] if unit else []
    if any((row["busyPercent"] or 0) >= 90 for row in reports):
        notes.append("the generator was saturated")
    cells = [f"{median(values):.0f}" for values in (rate, p50, p99)]
    print(LINE.format(name, number, *cells, f"{min(p99)}-{max(p99)}", max(longest), "; ".join(notes)), flush=True)


def main():
    parser = argparse.ArgumentParser(prog="run.sh", description=__doc__)
    parser.add_argument(
        "--broker", type=Path, action="append", help="repeat to compare; the first sends all load (default: build one)"
    )
    parser.add_argument("--rows", default="", metavar="REGEX", help=f"only these of: {', '.join(ROWS)}")
    parser.add_argument("--seconds", type=int, default=5, help="of each measurement (default: 5)")
    parser.add_argument("--rounds", type=int, default=3, help="in which the brokers take turns (default: 3)")
    options = parser.parse_args()
    names = [name for name in ROWS if re.search(options.rows, name)]
    if not names or min(options.seconds, options.rounds) < 1:
        parser.error("nothing to measure")
    # Exit through the code that stops the broker.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    programs = [path.resolve() for path in options.broker or [build(ROOT, TARGET, "queen", "--locked")]]
    for number, program in enumerate(programs, 1):
        print(f"Broker {number}: {program}")
    print(f"CPUs: shard {SHARD_CPU}, caller {CALLER_CPU}, other work {OTHER_CPUS}. Latencies are in microseconds.")
    if CALLER_CPU in OTHER_CPUS and not HAS_REAL_TIME:
        print("The broker's other threads can delay the caller. Run as root to give it real-time priority.")
    print(LINE.format("Row", "Broker", "Per s", "p50", "p99", "Range of p99", "Max", "Other work"), flush=True)
    for name in names:
        measure, settings, _ = ROWS[name]
        results = [[] for _ in programs]
        for _ in range(options.rounds):
            for program, rounds in zip(programs, results, strict=True):
                with start_broker(program, programs[0], settings) as broker:
                    rounds.append(measure(broker, options.seconds))
        for number, rounds in enumerate(results, 1):
            print_row(name, number, rounds)


if __name__ == "__main__":
    try:
        main()
    except HarnessError as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
