"""Compares queen with NATS and Redis, saves the results, and updates the charts and tables.

Each program in bench/clients takes URL, CALLERS and SECONDS. It runs a requester and a responder,
warms up for at least SECONDS, measures for SECONDS, and prints a JSON array of latencies in ns.
"""

import argparse
import json
import os
import platform
import re
import shutil
import socket
import sys
import tempfile
import time
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from statistics import median
from subprocess import DEVNULL, Popen, check_call, check_output

import report
from report import PERCENTILES, RATE, ROOT

CLIENTS = ROOT / "bench/clients"
CPUS = sorted(os.sched_getaffinity(0))[:2]
GOALS = {"p50, us": "at most 0.8", "p99, us": "at most 0.8", RATE: "at least 2"}


def build(workspace, package):
    target = workspace / "target"
    arguments = ["--release", "--locked", "-p", package, "--target-dir", target]
    check_call(["cargo", "build", *arguments], cwd=workspace)
    return target / "release" / package


def on_cpus(cpus, command):
    return ["taskset", "-c", ",".join(map(str, cpus)), *map(str, command)]


@contextmanager
def server(options, is_queen):
    """Starts a server as `queen-loadtest peers` does, and yields its URL."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        host, port = probe.getsockname()
    if is_queen:
        # The broker only busy-polls if it has a spare CPU. Its other threads are idle.
        command = on_cpus(CPUS, [options.broker])
        env = {"PORT": str(port), "QUEEN_BIND_ADDR": host, "QUEEN_DURABLE": "off"}
        env |= {"QUEEN_SHARDS": "1", "QUEEN_PIN": str(CPUS[0])}
    else:
        command = on_cpus(CPUS[:1], [options.nats_server, "--addr", host, "--port", port])
        env = {"GOMAXPROCS": "1"}
    with Popen(command, env=env, stdout=DEVNULL, stderr=DEVNULL) as process:
        try:
            deadline = time.monotonic() + 60
            while not is_listening((host, port)):
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"the server did not start: {' '.join(command)}")
                time.sleep(0.02)
            yield f"{'http' if is_queen else 'nats'}://{host}:{port}"
        finally:
            process.kill()


def is_listening(address):
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


def measure(options, program, callers, is_queen):
    with server(options, is_queen) as url:
        command = on_cpus(CPUS[-1:], [*program, url, callers, options.duration_s])
        latencies = sorted(json.loads(check_output(command)))
    if callers > 1:
        # Each caller's last request starts after the measured interval.
        return {RATE: max(1, len(latencies) - callers) / options.duration_s}
    return {f"p{p}, us": latencies[int(len(latencies) * p / 100)] / 1000 for p in PERCENTILES}


def compare_client(options, language, peer, program):
    for callers, label in ((1, "1 caller"), (64, "64 callers")):
        samples = {True: [], False: []}
        for number in range(options.rounds):
            # Alternating the order cancels drift.
            for is_queen in sorted(samples, reverse=number % 2):
                samples[is_queen].append(measure(options, program, callers, is_queen))
        for metric in samples[True][0]:
            ours, theirs = ([sample[metric] for sample in side] for side in samples.values())
            yield {
                "workload": f"{language}, {label}",
                "metric": metric,
                "spin": "Default",
                "peer": peer,
                "queen": median(ours),
                "other": median(theirs),
                "ratio": median(a / b for a, b in zip(ours, theirs)),
                "goal": GOALS.get(metric),
            }


def compare_clients(options):
    rust = re.search(r'async-nats = .*?"=(.+?)"', (CLIENTS / "Cargo.toml").read_text())[1]
    js = re.search(r'transport-node": "(.+?)"', (CLIENTS / "package.json").read_text())[1]
    python = version("nats-py")
    programs = {
        "rust": ("Rust", f"async-nats {rust}", [options.rust_bench]),
        "python": ("Python", f"nats-py {python}", [sys.executable, CLIENTS / "round_trips.py"]),
        "javascript": ("JavaScript", f"nats.js {js}", ["node", CLIENTS / "round_trips.js"]),
    }
    rows = [row for name in options.languages for row in compare_client(options, *programs[name])]
    nats = check_output([options.nats_server, "--version"], text=True).strip()
    node = check_output(["node", "--version"], text=True).strip()
    return {"versions": f"{nats}; Python {platform.python_version()}; Node.js {node}", "rows": rows}


def compare_servers(options):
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
        flags = [f"--{name}={value}" for name, value in arguments.items() if value]
        loadtest = options.loadtest or build(ROOT, "queen-loadtest")
        check_call([loadtest, "peers", "--no-verdict", *flags], stdout=DEVNULL)
        return json.load(saved)


def main():
    parts = {"clients": compare_clients, "servers": compare_servers}
    languages = ["rust", "python", "javascript"]
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name in ("--broker", "--loadtest", "--rust-bench"):
        parser.add_argument(name, type=os.path.abspath, help="default: build with --release")
    parser.add_argument("--nats-server", default="nats-server", type=shutil.which)
    parser.add_argument("--redis-server")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--duration-s", type=float, default=0.5, help="of each measurement")
    parser.add_argument("--messages", type=int, default=200_000, help="per push or pop measurement")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--languages", nargs="+", choices=languages, default=languages)
    parser.add_argument("--out", type=Path, default=ROOT, help="default: this repository")
    options = parser.parse_args()
    options.broker = options.broker or build(ROOT, "queen")
    if "clients" in options.parts and "rust" in options.languages:
        options.rust_bench = options.rust_bench or build(CLIENTS, "queen-rpc-bench")
    for name in options.parts:
        print(f"measuring {name}", flush=True)
        results = {"rounds": options.rounds, "duration_s": options.duration_s}
        results |= parts[name](options)
        text = json.dumps(results).replace('{"', '\n{"').strip()
        report.write(options.out / f"bench/results/{name}.json", text + "\n")
        print(report.table(results["rows"]))
    report.generate(options.out)


if __name__ == "__main__":
    main()
