"""Compares queen with NATS, Redis, pgmq, BullMQ, nginx and gRPC, saves the results, and updates the charts and tables."""

import argparse
import json
import math
import os
import platform
import re
import resource
import shutil
import signal
import sys
import tempfile
import time
from itertools import count
from pathlib import Path
from statistics import median
from subprocess import check_output, run

import report
from harness import HarnessError, create_certificate
from library_workloads import LibraryRounds, library_workloads
from replay import take_turns
from report import GENERATOR_PARTS, MEAN_LATENCY, PARTS, ROOT, UNRELEASED, build_label
from result_rows import describe_ratio, number
from systems import (
    BULLMQ,
    PYTHON_SDK,
    TARGET,
    TLS,
    TLS_KEY,
    TONIC,
    Nats,
    Nginx,
    Pgmq,
    Redis,
    build,
    build_tuned,
    find_nginx,
    find_redis,
    install_pgmq,
    peer_systems,
    prepare_clients,
    queen_systems,
    valkey_clients,
)
from workloads import WORKLOADS, Round

BASELINE = "baseline"
WORKLOADS_BY_PART = WORKLOADS | {"libraries": library_workloads()}


def measure_round(options, workload, systems):
    """Returns a value for each metric, for each system."""
    duration_s = options.duration_s * workload.duration_factor
    if workload.language == "generator":
        results = take_turns(list(map(workload.measure, systems)), duration_s)
        if MEAN_LATENCY in workload.metrics:
            results = [result.with_latency_us() for result in results]
        return [dict(zip(workload.metrics, result)) for result in results]
    return [workload.measure(Round(system, workload, duration_s, options.tiny)) for system in systems]


def measure_rounds(options, workload, systems):
    """Returns for each system, by label, the metrics of each round."""
    if isinstance(workload.measure, LibraryRounds):
        return workload.measure(systems, options.rounds, options.duration_s * workload.duration_factor)
    samples = {label: [] for label in systems}
    for round_number in range(options.rounds if workload.is_timed else 1):
        # Alternating the order cancels drift.
        labels = list(systems)[:: -1 if round_number % 2 else 1]
        for label, sample in zip(labels, measure_round(options, workload, [systems[label] for label in labels])):
            samples[label].append(sample)
    return samples


def compare(options, workload, systems):
    """Measures the systems, by label, in turn. Prints and yields a row per metric and peer."""
    samples = measure_rounds(options, workload, systems)
    for metric in workload.metrics:
        values = {label: [sample[metric] for sample in samples[label]] for label in systems}
        ours = values.pop("queen")
        print(f"  {metric}: {number(median(ours))}", flush=True)
        for label, theirs in values.items():
            row = {"workload": workload.name, "metric": metric, "peer": label}
            row |= {"queen": median(ours), "other": median(theirs), "ratio": summarize_ratios(ours, theirs)}
            print(f"    {label}: {number(row['other'])}, ratio {describe_ratio(row)}", flush=True)
            if label != BASELINE:
                yield row


def summarize_ratios(ours, theirs):
    """Returns the median, minimum and maximum over the rounds, or None if a divisor is zero."""
    if not all(theirs):
        return None
    ratios = [our / their for our, their in zip(ours, theirs)]
    return [median(ratios), min(ratios), max(ratios)]


def of_other_builds(workload, other_builds):
    """Returns the systems of each build by label. A build also has its own copy of a peer that is queen itself."""
    compared = {}
    for name, systems in other_builds.items():
        compared[build_label(name)] = systems[workload.queen]
        compared |= {build_label(name, peer): systems[key] for peer, key in workload.peers.items() if key in systems}
    return compared


def measure_part(options, part, systems, baseline, other_builds):
    rows = []
    for workload in options.workloads[part]:
        print(workload.name, flush=True)
        compared = {"queen": systems[workload.queen]}
        for label, name in workload.peers.items():
            if name in systems:
                compared[label] = systems[name]
            else:
                print(f"  skipping {label}, which this host or version of the server lacks")
        if part == "replay":
            compared |= of_other_builds(workload, other_builds)
        if baseline:
            compared[BASELINE] = baseline[workload.queen]
        rows += compare(options, workload, compared)
    return rows


def version_number(*command):
    return re.search(r"\d\S*", check_output(command, text=True))[0]


def fsync_us(directory):
    times_ns = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(51):
            started_ns = time.monotonic_ns()
            file.write(bytes(256))
            os.fsync(file.fileno())
            times_ns.append(time.monotonic_ns() - started_ns)
    return median(times_ns) / 1000


def describe_part(options, part, systems):
    """Returns the conditions that the part's caption states."""
    conditions = {"rounds": options.rounds, "duration_s": options.duration_s, "payload": "records"}
    if options.rows:
        conditions["selection"] = options.rows
    if part in ("queues", "cycles", "durable"):
        conditions["payload"] = "varied records"
    if part == "http":
        # wrk runs for whole seconds.
        conditions |= {"nginx": systems["nginx"].version(), "duration_s": math.ceil(options.duration_s)}
    if part in ("clients", "libraries", "bullmq"):
        node = version_number("node", "--version")
        conditions["runtimes"] = f"Python {platform.python_version()}, Node.js {node}"
    if part == "libraries":
        conditions["valkey_clients"] = valkey_clients({each.language for each in options.workloads[part]})
    if part in GENERATOR_PARTS:
        conditions["servers"] = f"{systems['redis'].version()} and {systems['nats'].version()}"
        conditions["avx512"] = "has" if " avx512f" in Path("/proc/cpuinfo").read_text() else "lacks"
    if part == "grpc":
        conditions["tonic"] = TONIC
    if part == "jobs":
        conditions |= {"sdk": f"queen-mq {PYTHON_SDK}", "runtimes": f"Python {platform.python_version()}"}
    if part in ("durable", "bullmq"):
        postgres = version_number(f"{os.environ['QUEEN_PG_BIN']}/postgres", "--version")
        conditions["file_system"] = check_output(["df", "--output=fstype", options.data_dir], text=True).split()[-1]
        conditions |= {"fsync_us": fsync_us(options.data_dir), "postgres": f"PostgreSQL {postgres}"}
    if part == "durable":
        conditions["pgmq"] = systems["pgmq"].version()
    if part == "bullmq":
        conditions["bullmq"] = f"{BULLMQ} on {systems['redis'].version()}"
    return conditions


def describe_setup(options, systems):
    def git(*arguments):
        return run(["git", *arguments], cwd=ROOT, capture_output=True, text=True).stdout.strip()

    commit = git("rev-parse", "--short", "HEAD") or "unknown"
    if git("status", "--porcelain", "src", "clients", "bench/compare", "Cargo.toml", "Cargo.lock"):
        commit += "-dirty"
    cpuinfo = Path("/proc/cpuinfo").read_text()
    model = re.search(r"^model name\s*: (.+)", cpuinfo, re.M)
    kind = "a virtual machine" if " hypervisor" in cpuinfo else "a machine"
    version = check_output([options.broker, "--version"], text=True).strip()
    # The broker reports the version of the previous release until the next one.
    if "\n## Unreleased\n" in (ROOT / "CHANGELOG.md").read_text():
        version += UNRELEASED
    setup = {
        "queen": version,
        "commit": commit,
        "profile": options.broker.parent.name,
        "machine": f"{kind} with {os.cpu_count()} CPUs ({model[1] if model else platform.machine()})",
    }
    # The pages must not name the version of a server that was not measured. Those of BullMQ and of the parts
    # with the generator are in their captions.
    workloads = [each for part, own in options.workloads.items() if part not in GENERATOR_PARTS for each in own]
    peers = [systems.get(name) for each in workloads for name in each.peers.values()]
    for name, kind in {"nats": Nats, "redis": Redis}.items():
        if any(type(peer) is kind for peer in peers):
            setup[name] = systems[name].version()
    return setup


def next_results_path(out, setup):
    """Each run has a file of its own, so that no run replaces a less favourable one."""
    paths = (out / f"bench/results/{setup['queen'].split()[-1]}/{number}.json" for number in count(1))
    return next(path for path in paths if not path.exists())


def save(path, results):
    report.write(path, json.dumps(results).replace('{"', '\n{"').replace(" \n", "\n").strip() + "\n")


def parse_options():
    def path(text):
        return Path(text).resolve()

    def named_executable(text):
        name, _, program = text.partition("=")
        if not (re.fullmatch(r"[\w .+-]+", name) and path(program).is_file()):
            raise argparse.ArgumentTypeError("expected a name and an executable, such as plain=target/release/queen")
        return name, path(program)

    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=PARTS)
    add("--rows", default="", metavar="REGEX", help="only the workloads with such a name")
    add("--rounds", type=int, help="default: 10")
    add("--duration-s", type=float, help="of each round; default: 1")
    add("--tiny", action="store_true", help="only check that the workloads run: short, small, and with debug clients")
    add("--baseline", type=path, help="another checkout to measure; overwrites its bench/compare/clients")
    for name in ("broker", "rust-clients", "baseline-broker", "baseline-rust-clients"):
        add(f"--{name}", type=path, help="default: build it")
    add(
        "--other-broker",
        type=named_executable,
        action="append",
        default=[],
        metavar="NAME=PATH",
        help="another executable for the part `replay`; repeatable; default: the plain build, if the tuned one is built",
    )
    add("--nats-server", default="nats-server", type=shutil.which)
    add("--redis-server", type=os.path.abspath, help="Redis or Valkey")
    add("--nginx", type=os.path.abspath)
    add("--data-dir", type=path, default="/var/tmp", help="for durable data; must be on a disk")
    add("--prepare", action="store_true", help="only build and install")
    add(
        "--out",
        type=path,
        help="where the results are added; default: this repository, or nowhere with --rows, --tiny or --baseline",
    )
    options = parser.parse_args()
    options.rounds = options.rounds or (1 if options.tiny else 10)
    options.duration_s = options.duration_s or (0.2 if options.tiny else 1)
    if not (options.out or options.rows or options.tiny or options.baseline):
        options.out = ROOT
    options.workloads = {}
    for part in options.parts:
        if selected := [each for each in WORKLOADS_BY_PART[part] if re.search(options.rows, each.name, re.IGNORECASE)]:
            options.workloads[part] = selected
    if not options.workloads:
        names = [each.name for part in options.parts for each in WORKLOADS_BY_PART[part]]
        sys.exit("\n  ".join(["--rows matches none of:", *names]))
    return options


def build_brokers(options):
    """Published results are those of the tuned build. Other runs use the plain one, as a baseline does."""
    if options.broker:
        return
    if options.out != ROOT or options.baseline:
        options.broker = build(ROOT, TARGET, "queen", "--locked")
        return
    options.broker = build_tuned()
    if "replay" in options.workloads and not options.other_broker:
        options.other_broker = [("plain", build(ROOT, TARGET, "queen", "--locked"))]


def prepare_systems(options):
    """Returns this checkout's systems and the peers, and the systems of the baseline, each by name."""
    languages = {workload.language for workloads in options.workloads.values() for workload in workloads}
    if "bullmq" in options.workloads:
        languages.add("JavaScript")
    clients = prepare_clients(ROOT, languages, options.rust_clients, options.tiny)
    systems = queen_systems(options.broker, clients, options.data_dir)
    systems |= peer_systems(options.nats_server, options.redis_server or find_redis(), clients, options.data_dir)
    if "http" in options.workloads:
        systems["nginx"] = Nginx(options.nginx or find_nginx())
    if "tls" in options.workloads:
        TLS.mkdir(parents=True, exist_ok=True)
        create_certificate(TLS, TLS_KEY)
    if "durable" in options.workloads:
        install_pgmq()
        systems["pgmq"] = Pgmq(options.broker, clients, options.data_dir)
    if not options.baseline:
        return systems, None
    broker = options.baseline_broker or build(options.baseline, options.baseline / "target", "queen", "--locked")
    clients = prepare_clients(options.baseline, languages, options.baseline_rust_clients, options.tiny)
    return systems, queen_systems(broker, clients, options.data_dir)


def main():
    options = parse_options()
    # Exit through the code that stops the servers and clients.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    build_brokers(options)
    systems, baseline = prepare_systems(options)
    clients = systems["queen"].clients
    other_builds = {name: queen_systems(program, clients, options.data_dir) for name, program in options.other_broker}
    if options.prepare:
        return
    for part in GENERATOR_PARTS:
        if part in options.workloads and run([*clients["generator"], "has-io-uring"]).returncode:
            print(f"skipping the part `{part}`, whose generator needs io_uring", flush=True)
            del options.workloads[part]
    setup = describe_setup(options, systems)
    results = {"setup": setup, "parts": {}}
    path = options.out and next_results_path(options.out, setup)
    started_s = time.monotonic()
    failed = []
    for part in options.workloads:
        print(f"==> {time.monotonic() - started_s:.0f} s: {part}", flush=True)
        try:
            rows = measure_part(options, part, systems, baseline, other_builds)
        except HarnessError as error:
            # The other parts are saved, so only this one has to be repeated.
            print(error, file=sys.stderr)
            failed.append(part)
            continue
        if part == "replay":
            print(*report.replay_tables(rows), sep="\n\n", flush=True)
        if path:
            results["parts"][part] = describe_part(options, part, systems) | {"rows": rows}
            save(path, results)
    print(f"==> {time.monotonic() - started_s:.0f} s: done")
    if failed:
        sys.exit(f"some measurements failed; repeat them with --parts {' '.join(failed)}")
    if options.out:
        report.generate(options.out)


if __name__ == "__main__":
    main()
