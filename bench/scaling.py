"""Measures request/reply throughput at 1, 2, 4, ... shards, up to half of this host's physical cores.

    python3 bench/scaling.py BROKER LOADTEST [SECONDS]

Each shard adds one load generator, with its own core, 64 callers and 8 service queues.
"""

import os
import re
import subprocess
import sys

from broker import running
from cpus import one_cpu_per_core


def measure(binary, loadtest, shard_cpus, generator_cpus, seconds):
    """Returns the round trips per second, and the highest p99 of a generator in microseconds."""
    flags = [f"--shards={len(shard_cpus)}", f"--pin={','.join(map(str, shard_cpus))}"]
    with running(binary, *flags, preexec_fn=lambda: os.sched_setaffinity(0, shard_cpus)) as (port, _):
        command = [loadtest, *f"run exchange --auto-ack --connections=64 --queues=8 --address=127.0.0.1:{port} --duration-s={seconds}".split()]
        generators = [subprocess.Popen([*command, f"--cpu={cpu}"], stdout=subprocess.PIPE, text=True) for cpu in generator_cpus]
        reports = "".join(generator.communicate()[0] for generator in generators)
        assert not any(generator.returncode for generator in generators), reports
    rates, p99s = (map(float, re.findall(pattern, reports)) for pattern in (r"finished +\d+ \((\d+)/s", r"p99 +([\d.]+) us"))
    return sum(rates), max(p99s)


def main(binary, loadtest, seconds="10"):
    cpus = one_cpu_per_core()
    baseline = None
    print("| Shards | Round trips/s | Relative to one shard | p99 |\n|--:|--:|--:|--:|")
    for shards in (count for count in (1, 2, 4, 8, 16, 32) if count <= max(1, len(cpus) // 2)):
        rate, p99_us = measure(binary, loadtest, cpus[:shards], cpus[-shards:], seconds)
        baseline = baseline or rate or 1
        print(f"| {shards} | {rate:,.0f} | {rate / baseline:.2f} | {p99_us:,.0f} µs |", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
