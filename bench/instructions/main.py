"""Counts the broker's instructions per operation, and fails if a row of the budget is exceeded."""

import argparse
import os
import platform
import re
import signal
import sys
from pathlib import Path
from subprocess import check_call

from broker import CountedBroker
from operations import OPERATIONS

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
TOLERANCE = 0.05


def read_budget(path):
    rows = filter(None, (line.partition("#")[0].split() for line in path.read_text().splitlines()))
    budget = {name: int(instructions) for name, instructions in rows}
    if unmatched := budget.keys() ^ OPERATIONS.keys():
        sys.exit(f"only one of {path} and operations.py has {', '.join(sorted(unmatched))}")
    return budget


def build_broker():
    check_call(["cargo", "build", "--release", "--locked", "--bin", "queen"], cwd=ROOT)
    return TARGET / "release/queen"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--broker", type=Path, help="default: build with --release")
    parser.add_argument("--budget", type=Path, default=HERE / "budget.txt")
    parser.add_argument("--rows", default="", metavar="REGEX", help="only the operations with such a name")
    options = parser.parse_args()
    # Exit through the code that stops the broker.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    budget = read_budget(options.budget)
    names = [name for name in budget if re.search(options.rows, name)]
    if not names:
        sys.exit(f"--rows matches none of {', '.join(budget)}")
    program = options.broker or build_broker()
    failures = []
    print(f"{'Operation':<28}{'Instructions':>13}{'Budget':>10}{'Change':>9}")
    for name in names:
        suffix = re.search(r"_(\d+)_shards$", name)
        shards = int(suffix[1]) if suffix else 1
        with CountedBroker(program, TARGET / f"instructions/{name}.callgrind", shards) as broker:
            instructions = OPERATIONS[name](broker)
        change = instructions / budget[name] - 1
        advice = "  lower the budget" if change < -TOLERANCE else ""
        print(f"{name:<28}{instructions:>13,.0f}{budget[name]:>10,}{change:>+9.1%}{advice}", flush=True)
        if change > TOLERANCE:
            failures.append(
                f"{name} takes {instructions:,.0f} instructions, {change:.1%} over its budget of {budget[name]:,}"
            )
    if platform.machine() != "x86_64":
        print("NOTE: the instruction budget was not enforced, because it is for x86-64")
    elif failures:
        sys.exit("\n".join([*failures, f"the profiles are in {TARGET / 'instructions'}; see bench/README.md"]))


if __name__ == "__main__":
    main()
