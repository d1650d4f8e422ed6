"""Compares queen with NATS and Redis, saves the results, and updates the charts and tables."""

import argparse
import json
import os
import platform
import re
import resource
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from subprocess import DEVNULL, check_call, check_output

import report
from report import ROOT
from systems import CPUS, Nats, Queen, Redis, RunError, build, idle_loop, prepare_clients
from workloads import TOPIC_WORKLOADS, WORKLOADS, Round


def find_redis():
    if path := shutil.which("valkey-server") or shutil.which("redis-server"):
        return path
    # Debian's redis-tools has the server under another name, and it starts no system service.
    link = ROOT / "target/redis-server"
    link.parent.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(shutil.which("redis-check-rdb") or sys.exit("pass --redis-server"))
    return link


def prepare_systems(options, languages):
    clients = prepare_clients(ROOT, languages, options.rust_bench)
    systems = {
        "queen": Queen(options.broker, clients),
        "nats": Nats(options.nats_server, clients),
        "redis": Redis(options.redis_server, clients),
    }
    if options.baseline:
        broker = options.baseline_broker or build(options.baseline, "queen-broker", "--locked")
        clients = prepare_clients(options.baseline, languages, options.baseline_rust_bench)
        systems["baseline"] = Queen(broker, clients)
    return systems


def compare(options, workload, systems):
    """Measures the systems in turn, and yields a row per metric."""
    names = [name for name in ("queen", workload.peer, "baseline") if name in systems]
    samples = {name: [] for name in names}
    for number in range(options.rounds if workload.peer else 1):
        # Alternating the order cancels drift.
        for name in names[:: -1 if number % 2 else 1]:
            run = Round(systems[name], workload.language, options.duration_s)
            samples[name].append(workload.measure(run))
    for metric, goal in workload.goals.items():
        values = {name: [sample[metric] for sample in samples[name]] for name in names}
        theirs = values.get(workload.peer)

        def ratio(name):
            return theirs and median(a / b for a, b in zip(values[name], theirs))

        row = {
            "workload": workload.name,
            "metric": metric,
            "spin": "Default",
            "peer": theirs and systems[workload.peer].label(workload.language),
            "queen": median(values["queen"]),
            "other": theirs and median(theirs),
            "ratio": ratio("queen"),
        }
        row["goal"] = goal and f"at {'least' if report.is_rate(row) else 'most'} {goal}"
        if "baseline" in values:
            row["baseline"] = {"queen": median(values["baseline"]), "ratio": ratio("baseline")}
        yield row


def save(options, part, results):
    text = json.dumps(results).replace('{"', '\n{"').replace(" \n", "\n").strip()
    report.write(options.out / f"bench/results/{part}.json", text + "\n")


def save_client_rows(options, versions, rows):
    """Replaces the saved rows of the same workloads, and keeps the others."""
    results = {"rounds": options.rounds, "duration_s": options.duration_s}
    rows = [{key: value for key, value in row.items() if key != "baseline"} for row in rows]
    path = options.out / "bench/results/clients.json"
    saved = json.loads(path.read_text()) if path.exists() else {}
    order = [workload.name for workload in WORKLOADS]
    others = set(order) - {row["workload"] for row in rows}
    kept = [row for row in saved.get("rows", []) if row["workload"] in others]
    if kept and saved["versions"] == versions:
        results = {key: min(value, saved[key]) for key, value in results.items()}
        rows = sorted(rows + kept, key=lambda row: order.index(row["workload"]))
    save(options, "clients", results | {"versions": versions, "rows": rows})


def compare_clients(options, workloads, systems):
    """Returns whether all workloads ran. The failure of one does not discard the others."""
    node = check_output(["node", "--version"], text=True).strip()
    versions = [systems["nats"].version(), systems["redis"].version()]
    versions += [f"Python {platform.python_version()}", f"Node.js {node}"]
    rows = []
    succeeded = True
    with ExitStack() as loops:
        for cpu in CPUS:
            loops.enter_context(idle_loop(cpu))
        for workload in workloads:
            print(f"measuring {workload.name}", file=sys.stderr)
            try:
                rows += list(compare(options, workload, systems))
                save_client_rows(options, "; ".join(versions), rows)
            except RunError as error:
                print(error, file=sys.stderr)
                succeeded = False
    print(report.baseline_table(rows) if options.baseline else report.table(rows))
    return succeeded


def compare_topics(options, systems):
    # A publish takes tens of milliseconds, so percentiles need one long round.
    duration_s = 2 * options.duration_s
    peers = {"nats": "NATS", "redis": systems["redis"].label("Rust")}
    rows = []
    with ExitStack() as loops:
        for cpu in CPUS:
            loops.enter_context(idle_loop(cpu))
        for workload, measure in TOPIC_WORKLOADS.items():
            print(f"measuring {workload}", file=sys.stderr)
            results = {
                name: measure(Round(systems[name], "Rust", duration_s)) for name in ("queen", *peers)
            }
            for metric, value in results["queen"].items():
                for name, label in peers.items():
                    other = results[name][metric]
                    row = {"workload": workload, "metric": metric, "spin": "Default", "goal": None}
                    row |= {"peer": label, "queen": value, "other": other, "ratio": value / other}
                    rows.append(row)
    versions = f"{systems['nats'].version()}; {systems['redis'].version()}"
    save(options, "topics", {"duration_s": duration_s, "versions": versions, "rows": rows})
    print(report.table(rows))


def compare_servers(options):
    print("measuring the servers", file=sys.stderr)
    with tempfile.NamedTemporaryFile() as saved:
        arguments = {
            "broker": options.broker,
            "nats-server": options.nats_server,
            "redis-server": options.redis_server,
            "save": saved.name,
            "rounds": options.rounds,
            "duration-s": options.duration_s,
            "warmup-s": options.duration_s / 5,
            "delivery-duration-s": 2 * options.duration_s,
            "messages": options.messages,
            "waiting": max(50, options.messages // 100),
        }
        flags = [f"--{name}={value}" for name, value in arguments.items()]
        check_call([options.loadtest, "peers", "--no-verdict", *flags], stdout=DEVNULL)
        results = {"rounds": options.rounds, "duration_s": options.duration_s} | json.load(saved)
    save(options, "servers", results)
    print(report.table(results["rows"]))


def parse_options():
    def path(text):
        return Path(text).resolve()

    parts = ["clients", "topics", "servers"]
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--parts", nargs="+", choices=parts, default=parts)
    add("--rows", default="", metavar="REGEX", help="only the client workloads with such a name")
    add("--rounds", type=int, default=3)
    add("--duration-s", type=float, default=2, help="of each round")
    add("--messages", type=int, default=200_000, help="per push or pop measurement")
    add("--baseline", type=path, help="another checkout to measure; overwrites its bench/clients")
    for name in ("broker", "loadtest", "rust-bench", "baseline-broker", "baseline-rust-bench"):
        add(f"--{name}", type=path, help="default: build with --release")
    add("--nats-server", default="nats-server", type=shutil.which)
    add("--redis-server", type=os.path.abspath, help="Redis or Valkey")
    add("--prepare", action="store_true", help="only build and install")
    add("--out", type=Path, default=ROOT, help="default: this repository")
    return parser.parse_args()


def main():
    options = parse_options()
    workloads = [each for each in WORKLOADS if re.search(options.rows, each.name, re.IGNORECASE)]
    if not workloads:
        sys.exit("\n  ".join(["--rows matches none of:", *(each.name for each in WORKLOADS)]))
    # Exit through the code that stops the servers and clients.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    options.broker = options.broker or build(ROOT, "queen-broker", "--locked")
    options.redis_server = options.redis_server or find_redis()
    if "servers" in options.parts:
        options.loadtest = options.loadtest or build(ROOT, "queen-loadtest", "--locked")
    languages = {"Rust"} if "topics" in options.parts else set()
    if "clients" in options.parts:
        languages |= {workload.language for workload in workloads}
    if languages:
        systems = prepare_systems(options, languages)
    if options.prepare:
        return
    succeeded = "clients" not in options.parts or compare_clients(options, workloads, systems)
    if "topics" in options.parts:
        compare_topics(options, systems)
    if "servers" in options.parts:
        compare_servers(options)
    report.generate(options.out)
    sys.exit(0 if succeeded else "some workloads failed")


if __name__ == "__main__":
    main()
