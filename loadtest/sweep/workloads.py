"""The commands that send the load, and their results."""

import json
import re
from dataclasses import dataclass

from report import ROOT

TITLES = {
    "one-service": "Calls to one service, from wrk",
    "many-services": "Calls to many services, from wrk",
    "pushes": "Pushes to many queues, from wrk",
    "sessions": "Calls to many services, over sessions",
    "fixed-rate": "Calls to many services, over sessions, at a fixed rate",
}
MICROSECONDS = {"us": 1, "ms": 1e3, "s": 1e6, "m": 6e7}


@dataclass
class Result:
    """Operations per second, and latencies in microseconds."""

    rate: float
    p50: float
    p99: float
    warnings: list


def command(name, options, url, cpu_count):
    """Returns the command of a workload, with at most a thread per CPU, and the function that reads its output."""
    if name in ("sessions", "fixed-rate"):
        # A session has 16 calls in progress, so fewer connections are enough.
        arguments = f"--connections {max(options.connections // 4, 1)} --threads {cpu_count} -d {options.duration}s"
        arguments += f" --rate {options.rate}" if name == "fixed-rate" else ""
        return [options.broker, "bench", "request", "--json", "--url", url, *arguments.split()], read_bench
    scenario = ["push" if name == "pushes" else "request_route", "--broker", options.broker]
    # With any other number of threads, wrk would open fewer connections.
    threads = max(count for count in range(1, cpu_count + 1) if options.connections % count == 0)
    arguments = f"--connections {options.connections} --threads {threads} --duration {options.duration}"
    if name != "pushes":
        # Every shard count gets the same services.
        arguments += f" --queues {1 if name == 'one-service' else 2 * max(*options.shards, 2)}"
    return ["bash", ROOT / "loadtest/run.sh", "wrk", *scenario, "--url", url, *arguments.split()], read_wrk


def read_bench(output, status):
    """Returns None if the run failed. A rate that was not reached is a result."""
    line = re.search(r"^\{.*", output, re.M)
    row = json.loads(line[0]) if line else None
    if not row or row["errors"] or (status and row["rateReached"] is not False):
        return None
    warnings = ["the rate was not reached"] if row["rateReached"] is False else []
    return Result(row["messagesPerSecond"], row["p50Us"], row["p99Us"], warnings)


def read_wrk(output, status):
    if status:
        return None
    latencies = (re.search(rf"^ +{percent}% +([\d.]+)([a-z]+)", output, re.M) for percent in (50, 99))
    p50, p99 = (float(match[1]) * MICROSECONDS[match[2]] for match in latencies)
    return Result(float(re.search(r"^Requests/sec: +(\S+)", output, re.M)[1]), p50, p99, [])
