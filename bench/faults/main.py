"""Measures what a fault of one of three brokers costs the clients of the other two."""

import argparse
import asyncio
import collections
import contextlib
import logging
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import monotonic

import aiohttp
from load import Load
from rig import Rig, wait_until
from rows import ROWS

# Outlasts the 5 s after a join in which calls wait for workers.
WARM_UP_S = 6
GAP_DELAY_MAX_S = 4
HEALING_MAX_S = 20
KINDS = ["call", "publish", "ephemeral"]
HEADINGS = ["failed calls", "publishes", "ephemeral", "last failure", "slowest gap", "exclusions", "healed in"]
# When this process or that of a row ends, the kernel ends the row's servers and removes its network.
UNSHARE = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--ipc", "--pid", "--mount-proc", "--kill-child"]


def table_line(name, cells):
    return f"{name:<27}" + "".join(f"{cell:>14}" for cell in cells)


def longest(times_s):
    return f"{max(times_s):.1f} s" if times_s else "-"


async def measure(row, rig):
    """Returns the cells of the row, and the requirements that it has violated."""
    await rig.start(row.third_leads, row.third_has_primary)
    load = Load(rig)
    await load.start()
    await asyncio.sleep(WARM_UP_S)
    if row.third_is_stopped:
        await rig.third.stop()
    fault_at = monotonic()
    async with contextlib.asynccontextmanager(row.fault)(rig):
        await asyncio.sleep(fault_at + row.duration_s - monotonic())
        repair_at = monotonic()
    await wait_until(load.all_brokers_serve)
    healing_s = monotonic() - repair_at
    await asyncio.sleep(2)
    await load.stop()
    await asyncio.sleep(GAP_DELAY_MAX_S)

    cells = []
    for kind in KINDS:
        errors = [it.error for it in load.attempts if it.kind == kind and fault_at <= it.started_at < repair_at]
        cells.append(f"{sum(map(bool, errors))}/{len(errors)}")
    failures = [it for it in load.attempts if it.error and it.kind in KINDS]
    for it in failures:
        logging.info("%s %d, started at %.2f s: %s", it.kind, it.number, it.started_at - fault_at, it.error)
    # Every join moves queues, and HTTP clients are then told to retry.
    failures = [it for it in failures if it.started_at < repair_at or it.error != "owner_moved"]
    gap_delays_s = list(load.gap_delays_s())
    exclusions = rig.count_in_logs("excluding a broker")
    last_failure = longest([it.started_at - fault_at for it in failures])
    cells += [last_failure, longest(gap_delays_s), exclusions, f"{healing_s:.1f} s"]

    late = [f"{it.kind} {it.error}" for it in failures if it.started_at >= fault_at + row.recovery_s]
    findings = {
        f"failures from {row.recovery_s} s on": dict(collections.Counter(late)),
        "calls that ran twice": [number for number, runs in load.runs.items() if runs > 1],
        "messages missed without a prompt gap": sum(delay_s > GAP_DELAY_MAX_S for delay_s in gap_delays_s),
        "durable writes that were lost or duplicated": await load.durable_writes_not_stored_once(),
        "needless exclusions": max(0, exclusions - row.exclusions_max),
        "slow healing": healing_s > HEALING_MAX_S and f"more than {HEALING_MAX_S} s",
        "panics": rig.count_in_logs("panicked"),
    }
    return cells, [f"{title}: {finding}" for title, finding in findings.items() if finding]


async def run_row(options):
    logging.basicConfig(filename=options.dir / "clients.log", level=logging.INFO, format="%(asctime)s %(message)s")
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        cells, violations = await measure(ROWS[options.inside], Rig(options, http))
    print(table_line(options.inside, cells), *violations, sep="\n  VIOLATION: ", flush=True)
    return not violations


def run_in_namespaces(name, keeps_logs):
    dir = Path(tempfile.mkdtemp(prefix=f"queen-{name}-"))
    dir.chmod(0o755)
    command = [*UNSHARE, "setsid", sys.executable, "-B", *sys.argv, "--inside", name, "--dir", dir]
    has_passed = subprocess.call(command) == 0
    if has_passed and not keeps_logs:
        shutil.rmtree(dir)
    else:
        for data in filter(Path.is_dir, dir.iterdir()):
            shutil.rmtree(data)
        print(f"  the logs are in {dir}", flush=True)
    return has_passed


def main():
    parser = argparse.ArgumentParser(prog="run.sh", description=__doc__, epilog=f"Rows: {', '.join(ROWS)}")
    parser.add_argument("--broker", type=lambda path: Path(path).resolve(), help="default: a new release build")
    parser.add_argument("--rows", default="", help="a regular expression that selects rows (default: all)")
    parser.add_argument("--jobs", type=int, default=1, help="rows at a time, except saturation (default: 1)")
    parser.add_argument("--saturation-seconds", type=int, default=60, help="the length of that row (default: 60)")
    parser.add_argument("--keep-logs", action="store_true", help="also for rows that pass")
    parser.add_argument("--inside", help=argparse.SUPPRESS)
    parser.add_argument("--dir", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    # An exception would wait for the rows that are running.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    if options.inside:
        return asyncio.run(run_row(options))
    names = [name for name in ROWS if re.search(options.rows, name)]
    if not names:
        parser.error("no row matches --rows; --help lists them")
    print(table_line("", HEADINGS), flush=True)
    with ThreadPoolExecutor(options.jobs) as pool:
        light = [name for name in names if name != "saturation"]
        results = list(pool.map(lambda name: run_in_namespaces(name, options.keep_logs), light))
    if "saturation" in names:
        results.append(run_in_namespaces("saturation", options.keep_logs))
    return all(results)


sys.exit(0 if main() else 1)
