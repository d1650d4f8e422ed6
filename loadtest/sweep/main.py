"""Measures throughput and latency at several shard counts, with temporary brokers on this machine."""

import argparse
import os
import signal
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from subprocess import STDOUT

from chart import COLUMNS, draw, label
from cpus import Sampler, divide, parse_list
from harness import Broker, HarnessError
from report import ROOT, write
from systems import NO_PROXY, TARGET, build, inherited_settings, on_cpus, process
from workloads import TITLES, command

SAMPLE_S = 0.25
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
LINE = "{:<15}{:>6}{:>13}{:>10}{:>10}{:>8}{:>11}  {}"
LEGEND = """
Shard and Generator are the CPU use of the busiest shard, and of the load generator's busiest CPU.
A polling shard always looks busy; to see its real load, repeat with QUEEN_SPIN_US=0.
Except at a fixed rate, latency is mostly time in queues. tuning/README.md explains how to choose the count."""


def positive(text):
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def read_options():
    parser = argparse.ArgumentParser(prog="sweep.sh", description=__doc__, epilog="Brokers inherit QUEEN_* variables.")
    add = parser.add_argument
    add("--broker", type=Path, help="default: build it with the release profile")
    add("--shards", type=parse_list, metavar="LIST", help="such as 1-4,8 (default: doubling, up to half of the cores)")
    add("--workloads", nargs="+", choices=TITLES, default=list(TITLES), metavar="NAME", help=", ".join(TITLES))
    add("--duration", type=positive, default=5, metavar="SECONDS", help="of each measurement (default: 5)")
    connections_help = "of wrk at every count, before rounding down (default: 16 times the highest, at least 64)"
    add("--connections", type=positive, help=connections_help)
    add("--rate", type=positive, default=2000, help="calls per second of fixed-rate (default: 2000)")
    add("--chart", type=Path, default=TARGET / "sweep.svg", help="default: target/sweep.svg")
    options = parser.parse_args()
    if options.shards is not None and min(options.shards, default=0) < 1:
        parser.error("--shards needs positive counts")
    if options.broker and not (options.broker.is_file() and os.access(options.broker, os.X_OK)):
        parser.error(f"{options.broker} is not an executable file")
    options.broker = (options.broker or build(ROOT, TARGET, "queen", "--locked")).resolve()
    if not options.shards:
        most = max(divide(options.broker).shards, 2)
        options.shards = [1 << power for power in range(most.bit_length())] + [most]
    options.shards = sorted(set(options.shards))
    options.connections = options.connections or 16 * max(*options.shards, 4)
    return options


@contextmanager
def logged(cpus, arguments, log, **options):
    """The process has its own session, so that after Ctrl-C the load stops before the broker."""
    with (
        log.open("w") as out,
        process(cpus, arguments, stdout=out, stderr=STDOUT, start_new_session=True, **options) as child,
    ):
        yield child


def create_broker(program, layout):
    settings = inherited_settings() | {"QUEEN_SHARDS": layout.shards, "QUEEN_PIN": layout.pin}
    return Broker(program, settings, prefix=on_cpus(layout.broker), start_new_session=True)


def show_progress(text):
    if sys.stderr.isatty():
        print(f"\r\033[K{text}", end="", file=sys.stderr, flush=True)


def measure(name, layout, options, position):
    # Keeps the sampling off the shards' cores.
    os.sched_setaffinity(0, layout.load)
    with create_broker(options.broker, layout) as broker:
        arguments, read = command(name, options, broker.url, len(layout.load))
        log = broker.directory / "load.log"
        sampler = Sampler(broker.process.pid, layout)
        start_s = time.monotonic()
        with logged(layout.load, arguments, log, env=os.environ | NO_PROXY) as load:
            while load.poll() is None:
                show_progress(f"[{position}] {name}, shards: {layout.shards}, {time.monotonic() - start_s:.0f} s")
                time.sleep(SAMPLE_S)
                if broker.process.poll() is not None:
                    raise HarnessError("the broker exited")
                sampler.sample()
        if not (result := read(log.read_text(), load.returncode)):
            raise HarnessError(f"{name} failed:\n{log.read_text()}")
    usage = sampler.usage(int(options.duration / SAMPLE_S) - 1)
    result.warnings += usage.warnings(layout)
    return result, usage


def sweep(options):
    layouts = [divide(options.broker, shards) for shards in options.shards]
    for layout in layouts:
        cpus = "shares its cores" if layout.is_shared() else f"QUEEN_PIN={layout.pin}"
        print(f"Shards: {layout.shards}, {cpus}; generator CPUs: {len(layout.load)}")
    # Rounds down to a multiple of the generator's smallest CPU count, so that wrk can use all of those CPUs.
    options.connections -= options.connections % min(options.connections, *(len(each.load) for each in layouts))
    print(f"wrk connections: {options.connections}\n")
    print(LINE.format("Workload", "Shards", "Throughput", "p50", "p99", "Shard", "Generator", "Warnings"), flush=True)
    runs = [(name, layout) for name in options.workloads for layout in layouts]
    results = {}
    for number, (name, layout) in enumerate(runs, 1):
        try:
            result, usage = measure(name, layout, options, f"{number}/{len(runs)}")
        finally:
            show_progress("")
        is_polling = os.environ.get("QUEEN_SPIN_US", "0" if layout.pin == "off" else "default") != "0"
        shard = "polls" if is_polling else f"{usage.shard_running:.0%}"
        cells = [*(label(field, getattr(result, field)) for field in COLUMNS), shard, f"{usage.load_busy:.0%}"]
        print(LINE.format(name, layout.shards, *cells, "; ".join(result.warnings)).rstrip(), flush=True)
        # An interrupted sweep leaves a chart of the finished rows.
        results.setdefault(name, {})[layout.shards] = result
        write(options.chart, draw(results))
    print(f"{LEGEND}\nChart: {options.chart}")


def stop(number, _frame):
    """Exits through the code that stops the children, which a second signal must not interrupt."""
    for kind in SIGNALS:
        signal.signal(kind, signal.SIG_IGN)
    sys.exit(128 + number)


if __name__ == "__main__":
    for kind in SIGNALS:
        signal.signal(kind, stop)
    try:
        sweep(read_options())
    except HarnessError as error:
        sys.exit(f"sweep.sh: {error}")
