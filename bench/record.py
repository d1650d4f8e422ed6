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
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from subprocess import CalledProcessError, check_call, check_output, run

import console
import report
from report import PARTS, ROOT
from systems import CPUS, Nats, Queen, Redis, RunError, build, idle_loop, prepare_clients
from workloads import STALLED_WORKLOADS, TOPIC_WORKLOADS, WORKLOADS, Round

# The other rows of `queen-loadtest peers` differ from these only in the number of connections.
SERVER_ROWS = (
    "request-reply1,request-reply64,request-reply-one-responder,request-reply-multiplexed,"
    "request-reply-plain,delivery,store,pop8,pop-auto-ack,parked"
)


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
            duration_s = options.duration_s * workload.duration_factor
            samples[name].append(workload.measure(Round(systems[name], workload.language, duration_s)))
    for metric, goal in workload.goals.items():
        values = {name: [sample[metric] for sample in samples[name]] for name in names}
        theirs = values.get(workload.peer)

        def ratio(name):
            return theirs and median(a / b for a, b in zip(values[name], theirs))

        row = {
            "workload": workload.name,
            "metric": metric,
            "peer": theirs and systems[workload.peer].label(workload.language),
            "queen": median(values["queen"]),
            "other": theirs and median(theirs),
            "ratio": ratio("queen"),
        }
        row["goal"] = goal and f"at {'least' if report.is_rate(row) else 'most'} {goal}"
        if "baseline" in values:
            row["baseline"] = {"queen": median(values["baseline"]), "ratio": ratio("baseline")}
        yield row


@contextmanager
def idle_loops():
    with ExitStack() as loops:
        for cpu in CPUS:
            loops.enter_context(idle_loop(cpu))
        yield


def compare_clients(options, systems):
    rows = []
    with idle_loops():
        for workload in options.workloads:
            print(f"measuring {workload.name}", file=sys.stderr)
            rows += compare(options, workload, systems)
    print(console.baseline_table(rows) if options.baseline else console.table(rows))
    node = check_output(["node", "--version"], text=True).strip().removeprefix("v")
    return {"runtimes": f"Python {platform.python_version()}, Node.js {node}", "rows": rows}


def compare_topics(options, systems):
    # A publish takes tens of milliseconds, so percentiles need one long round.
    duration_s = 2 * options.duration_s
    peers = {"nats": "NATS", "redis": systems["redis"].label("Rust")}
    workloads = TOPIC_WORKLOADS | (STALLED_WORKLOADS if options.stalled else {})
    rows = []
    with idle_loops():
        for workload, measure in workloads.items():
            print(f"measuring {workload}", file=sys.stderr)
            results = {
                name: measure(Round(systems[name], "Rust", duration_s)) for name in ("queen", *peers)
            }
            for metric, value in results["queen"].items():
                for name, label in peers.items():
                    other = results[name][metric]
                    row = {"workload": workload, "metric": metric, "goal": None}
                    row |= {"peer": label, "queen": value, "other": other, "ratio": value / other}
                    rows.append(row)
    print(console.table(rows))
    return {"rounds": 1, "duration_s": duration_s, "rows": rows}


def run_loadtest(options, command, arguments):
    """Returns the results that a subcommand of queen-loadtest saves."""
    with tempfile.NamedTemporaryFile() as saved:
        arguments = {"broker": options.broker, "save": saved.name, "rounds": options.rounds} | arguments
        flags = [f"--{name}={value}" for name, value in arguments.items()]
        check_call([options.loadtest, *command, *flags])
        return json.load(saved)


def compare_servers(options, _systems):
    duration_s = options.server_duration_s
    arguments = {
        "nats-server": options.nats_server,
        "redis-server": options.redis_server,
        "rows": SERVER_ROWS,
        "duration-s": duration_s,
        "warmup-s": duration_s / 5,
        "delivery-duration-s": duration_s,
        "messages": options.messages,
        "waiting": max(50, options.messages // 100),
    }
    rows = run_loadtest(options, ["peers", "--no-verdict"], arguments)["rows"]
    rows = [row for row in rows if row["spin"] == "Default"]
    return {"duration_s": duration_s, "messages": options.messages, "rows": rows}


def measure_memory(options, _systems):
    # Only the first measurement is published, so the others are as small as possible.
    arguments = {"idle-inboxes": options.messages, "rounds": 1, "parked": 50, "inboxes": 200}
    arguments |= {"burst-mib": 1, "burst-connections": 50}
    size = run_loadtest(options, ["memory", "--no-verdict"], arguments)["idle_inbox_bytes"]
    workload = f"Idle ephemeral queue, one of {options.messages:,}"
    return {"rows": [{"workload": workload, "metric": "bytes", "peer": None, "queen": size, "other": None}]}


def fsync_us(directory):
    times_ns = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(51):
            started_ns = time.monotonic_ns()
            file.write(bytes(256))
            os.fsync(file.fileno())
            times_ns.append(time.monotonic_ns() - started_ns)
    return median(times_ns) / 1000


def compare_durable(options, _systems):
    file_system = check_output(["df", "--output=fstype", options.data_dir], text=True).split()[-1]
    disk = {"file_system": file_system, "fsync_us": fsync_us(options.data_dir)}
    arguments = {"nats-server": options.nats_server, "dir": options.data_dir, "duration-s": options.duration_s}
    results = run_loadtest(options, ["jetstream"], arguments)
    return disk | {"postgres": f"PostgreSQL {results['postgres'].split()[0]}", "rows": results["rows"]}


MEASUREMENTS = {
    "clients": compare_clients,
    "topics": compare_topics,
    "servers": compare_servers,
    "memory": measure_memory,
    "durable": compare_durable,
}


def describe_setup(options, systems):
    def git(*arguments):
        return run(["git", *arguments], cwd=ROOT, capture_output=True, text=True).stdout.strip()

    commit = git("rev-parse", "--short", "HEAD") or "unknown"
    if git("status", "--porcelain", "src", "clients", "loadtest", "Cargo.toml", "Cargo.lock"):
        commit += "-dirty"
    cpuinfo = Path("/proc/cpuinfo").read_text()
    model = re.search(r"^model name\s*: (.+)", cpuinfo, re.M)
    kind = "a virtual machine" if " hypervisor" in cpuinfo else "a machine"
    return {
        "queen": check_output([options.broker, "--version"], text=True).strip(),
        "commit": commit,
        "machine": f"{kind} with {os.cpu_count()} CPUs ({model[1] if model else platform.machine()})",
        "nats": systems["nats"].version(),
        "redis": systems["redis"].version(),
    }


def save(options, part, results):
    fields = ("workload", "metric", "peer", "queen", "other")
    results["rows"] = [{field: row[field] for field in fields} for row in results["rows"]]
    text = json.dumps(results).replace('{"', '\n{"').replace(" \n", "\n").strip()
    report.write(options.out / f"bench/results/{part}.json", text + "\n")


def parse_options():
    def path(text):
        return Path(text).resolve()

    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=PARTS)
    add("--rows", default="", metavar="REGEX", help="only the client workloads with such a name")
    add("--stalled", action="store_true", help="also measure a topic with a subscriber that does not read")
    add("--rounds", type=int, default=3)
    add("--duration-s", type=float, default=2, help="of each round")
    add("--server-duration-s", type=float, default=0.5, help="of each round of the part `servers`")
    add("--messages", type=int, default=200_000, help="per push or pop measurement")
    add("--baseline", type=path, help="another checkout to measure; overwrites its bench/clients")
    for name in ("broker", "loadtest", "rust-bench", "baseline-broker", "baseline-rust-bench"):
        add(f"--{name}", type=path, help="default: build with --release")
    add("--nats-server", default="nats-server", type=shutil.which)
    add("--redis-server", type=os.path.abspath, help="Redis or Valkey")
    add("--data-dir", type=path, default="/var/tmp", help="for durable data; must be on a disk")
    add("--prepare", action="store_true", help="only build and install")
    add("--out", type=path, help="default: this repository, or nowhere with --rows or --baseline")
    options = parser.parse_args()
    if not (options.out or options.rows or options.baseline):
        options.out = ROOT
    options.workloads = [each for each in WORKLOADS if re.search(options.rows, each.name, re.IGNORECASE)]
    if not options.workloads:
        sys.exit("\n  ".join(["--rows matches none of:", *(each.name for each in WORKLOADS)]))
    return options


def main():
    options = parse_options()
    # Exit through the code that stops the servers and clients.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    options.broker = options.broker or build(ROOT, "queen-broker", "--locked")
    options.redis_server = options.redis_server or find_redis()
    if {"servers", "memory", "durable"} & set(options.parts):
        options.loadtest = options.loadtest or build(ROOT, "queen-loadtest", "--locked")
    languages = {"Rust"} if "topics" in options.parts else set()
    if "clients" in options.parts:
        languages |= {workload.language for workload in options.workloads}
    systems = prepare_systems(options, languages)
    if options.prepare:
        return
    common = {"setup": describe_setup(options, systems), "rounds": options.rounds, "duration_s": options.duration_s}
    started_s = time.monotonic()
    failed = []
    for part in options.parts:
        print(f"==> {time.monotonic() - started_s:.0f} s: {part}", file=sys.stderr)
        try:
            results = MEASUREMENTS[part](options, systems)
        except (RunError, CalledProcessError) as error:
            # The other parts are saved, so only this one has to be repeated.
            print(error, file=sys.stderr)
            failed.append(part)
            continue
        if options.out:
            save(options, part, common | results)
    if failed:
        sys.exit(f"some measurements failed; repeat them with --parts {' '.join(failed)}")
    if options.out:
        report.generate(options.out)


if __name__ == "__main__":
    main()
