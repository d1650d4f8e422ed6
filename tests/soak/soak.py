"""Runs the brokers and clients of the soak test, injects faults, and reports. Started by run.sh."""

import argparse
import collections
import itertools
import json
import os
import random
import re
import signal
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from caches import QUEUES as CACHE_QUEUES
from checker import QUEUE_KINDS, RECOVERY_S, Checker
from harness import Broker, Http
from harness.host import terminate
from network import Loopback, RoutedNetwork

ROOT = Path(__file__).resolve().parents[2]
CLIENT_FAULT_INTERVAL_S = 8
BROKER_FAULT_INTERVAL_S = 35
# An exclusion usually takes 4 s.
EXCLUSION_TIMEOUT_S = 10
# From the exclusion to the healing. It exceeds the checker's RECOVERY_S, after which calls must succeed.
CUT_S = 20
# It outlasts the gap that follows an exclusion by 5 s.
PARTITION_S = 15
# A broker that is excluded repeatedly waits up to 120 s.
REJOIN_TIMEOUT_S = 140
SAMPLE_INTERVAL_S = 5
TENANT = "00000000-0000-0000-0000-000000000001"
EXIT_TIMEOUT_S = 45
DRAIN_TIMEOUT_S = 60
# In a shorter run, the middle third starts while the caches fill and the inboxes accumulate.
LEVEL_MINUTES_MIN = 30
# The growth that is allowed from the middle third of the run to the last.
RSS_RATIO_MAX = 1.04
NEW_DESCRIPTORS_MAX = 10
BROKER_ENV = {
    "QUEEN_DURABLE": "on",
    # The brokers listen on loopback, or on a network that only this run can reach.
    "JWT_ENABLED": "off",
    "QUEEN_SHARDS": "2",
    "QUEEN_PIN": "off",
    "QUEEN_SPIN_US": "0",
    # Each broker leads a group. A single group would stay on the broker that never restarts.
    "QUEEN_LOG_GROUPS": "3",
    "QUEEN_TENANCY_HEADER": "on",
    "QUEEN_EPHEMERAL_REQUIRE_GRANT": "off",
    # The bounded stores must fill in the first third of the run, so that later growth is a leak.
    "QUEEN_DURABLE_CACHE_BYTES": str(3 << 20),
    # Each partition has an index here, and jobs without one keep reaching new partitions.
    "QUEEN_DEDUP_CACHE_BYTES": str(1 << 20),
    # Abandoned cursors and queues reach their limits several times in a run.
    "QUEEN_EPHEMERAL_IMPLICIT_IDLE_S": "20",
    "QUEEN_EPHEMERAL_MAX_BYTES": str(32 << 20),
}
# One lane of each kind. The checker learns of the others when they first succeed.
LIBRARY_LANES = [(kind, 0) for kind in ["handler", "call", "large", "stream", "publish", "message"]]
STEP_LANES = [(kind, 0) for kind in ["step", "attempt: failed", "attempt: ok"]]
OTHER_LANES = {
    "http": [("pushed", 0), ("popped", 0)],
    "patterns": [(kind, 0) for kind in ["broken", "hung", "cancel", *QUEUE_KINDS]],
    "caches": [("invalidated", queue) for queue in CACHE_QUEUES],
    "deploys": [("autoAck", TENANT), ("conflated", TENANT), *(("job", index) for index in range(3))],
    "python_queues": [*STEP_LANES, ("event", "events.0")],
    "javascript_queues": STEP_LANES,
}

Sample = collections.namedtuple("Sample", "at_s rss_mib descriptors ephemeral_mib")


class Soak:
    """The generator methods are concurrent activities. Each yields the seconds until its next step."""

    def __init__(self, options, network):
        self.options, self.dir, self.network = options, options.dir, network
        self.urls = [f"http://{network.address(index)}:{options.port + index}" for index in range(3)]
        self.executable = options.broker
        self.commands = self.client_commands(ROOT, options.rust_client)
        self.start, self.duration_s = time.monotonic(), 60 * options.minutes
        self.history = open(self.dir / "history", "ab")
        self.checker = Checker(self.dir / "history", self.violation)
        self.brokers, self.clients = {}, {}
        # Kills every process that was started.
        self.cleanup = ExitStack()
        self.log_offsets = collections.Counter()
        self.numbers = itertools.count()
        self.samples = collections.defaultdict(list)
        self.faults = collections.Counter()
        self.violations = 0

    def client_commands(self, sources, rust_client):
        """The clients of a source tree, which use its libraries."""
        python = ["env", f"PYTHONPATH={sources}/clients/python", sys.executable]
        return {
            "rust": [rust_client],
            "python": [*python, sources / "tests/soak/client.py"],
            "javascript": [self.options.node, sources / "tests/soak/client.mjs"],
            "http": [*python, sources / "tests/soak/jobs.py"],
            "patterns": [*python, sources / "tests/soak/patterns.py"],
            "caches": [*python, sources / "tests/soak/caches.py"],
            "deploys": [*python, sources / "tests/soak/deploys.py"],
        }

    def elapsed_s(self):
        return time.monotonic() - self.start

    def say(self, text):
        minutes, seconds = divmod(int(self.elapsed_s()), 60)
        print(f"{minutes:02}:{seconds:02} {text}", flush=True)

    def violation(self, text):
        self.violations += 1
        if self.violations <= 200:
            self.say(f"VIOLATION: {text}")

    def request(self, index, path, body=None):
        http = Http(self.urls[index], {"x-queen-tenant": TENANT}, timeout_s=5)
        return http.fetch("POST" if body else "GET", path, body).body

    def start_broker(self, index):
        name = f"broker-{index}"
        own = {"PORT": self.options.port + index, "QUEEN_BIND_ADDR": self.network.address(index)}
        own |= {"QUEEN_DATA_DIR": self.dir / name, "PG_HOST": self.network.database_directory(index)}
        prefix, log = self.network.command_prefix(index), self.dir / f"{name}.log"
        broker = Broker(self.executable, {**os.environ, **BROKER_ENV, **own}, prefix=prefix, log=log)
        self.cleanup.callback(broker.close, timeout_s=0)
        broker.spawn()
        self.brokers[index] = broker.process
        deadline = time.monotonic() + 60
        with self.checker.period("join"):
            while not Http(broker.url, timeout_s=5).probe("/readyz"):
                if time.monotonic() > deadline:
                    sys.exit(f"broker {index} is not ready")
                yield 0.2

    def start_client(self, language, name=None):
        name = name or f"{language}-{next(self.numbers)}"
        command = [*self.commands[language], name, *self.urls]
        with open(self.dir / f"{name}.log", "ab") as log:
            self.clients[name] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=self.history, stderr=log)
        self.cleanup.callback(terminate, self.clients[name], timeout_s=0)
        return name

    def start_watched_client(self, language):
        lanes = OTHER_LANES.get(language.removeprefix("new_"), LIBRARY_LANES)
        self.checker.progress[self.start_client(language)] = dict.fromkeys(lanes, time.monotonic())

    def wait_for_exit(self, name, process):
        deadline = time.monotonic() + EXIT_TIMEOUT_S
        while process.poll() is None and time.monotonic() < deadline:
            yield 0.1
        if process.returncode != 0:
            self.violation(f"{name} did not stop cleanly: status {process.returncode}")
            process.kill()

    def stop_clients(self, names):
        processes = {name: self.clients.pop(name) for name in names}
        for name, process in processes.items():
            self.checker.progress.pop(name, None)
            process.stdin.close()
        for name, process in processes.items():
            yield from self.wait_for_exit(name, process)

    def stop_broker(self, index):
        process = self.brokers.pop(index)
        with self.checker.period("stop"):
            process.terminate()
            yield from self.wait_for_exit(f"broker {index}", process)

    def kill(self, victim, process):
        process.kill()
        process.wait()
        self.checker.fault_at[f"{victim} kill"] = time.monotonic()

    def fault_delays(self, mean_s):
        while self.elapsed_s() + (delay_s := random.uniform(0.5, 1.5) * mean_s) < self.duration_s:
            yield delay_s

    def replace_clients(self):
        for delay_s in self.fault_delays(CLIENT_FAULT_INTERVAL_S):
            yield delay_s
            # A cache shows a missing gap, and a ledger a loss, only if it outlives the broker's fault.
            name = random.choice([name for name in self.clients if not name.startswith(("caches", "deploys"))])
            action = random.choice(["stop", "kill"])
            language = name.partition("-")[0]
            self.faults[f"client {action}", language] += 1
            self.say(f"{action} {name}")
            if action == "kill":
                del self.checker.progress[name]
                self.kill("client", self.clients.pop(name))
            else:
                yield from self.stop_clients([name])
            self.start_watched_client(language)

    def disturb_brokers(self):
        """Injects one fault at a time. Broker 0 never restarts and, as the oldest, is never excluded."""
        actions = itertools.cycle(["partition", "cut", "kill", "isolate", "stop"])
        for action, delay_s in zip(actions, self.fault_delays(BROKER_FAULT_INTERVAL_S)):
            yield delay_s
            index = random.choice([1, 2])
            peers = [peer for peer in range(3) if peer != index]
            self.faults[f"broker {action}", str(index)] += 1
            with self.checker.period(action):
                if action == "cut":
                    yield from self.cut_links(index, [random.choice(peers)])
                elif action == "isolate":
                    yield from self.cut_links(index, peers)
                elif action == "partition":
                    yield from self.partition(index, peers)
                else:
                    yield from self.restart_broker(index, action)

    def restart_broker(self, index, action):
        self.say(f"{action} broker {index}")
        self.checker.moved_at = float("inf")
        if action == "kill":
            self.kill("broker", self.brokers.pop(index))
        else:
            yield from self.stop_broker(index)
        yield random.choice([0, 2, 8])
        self.say(f"start broker {index}")
        yield from self.start_broker(index)
        self.checker.moved_at = time.monotonic()

    def cut_links(self, index, peers):
        checker = self.checker
        self.say(f"cut broker {index} from {peers}")
        checker.moved_at = checker.fault_at["link fault"] = float("inf")
        for peer in peers:
            self.network.cut(index, peer)
        yield from self.expect("a broker is excluded", self.excluded_brokers, EXCLUSION_TIMEOUT_S)
        checker.moved_at = checker.fault_at["link fault"] = time.monotonic()
        checker.cut_broker = min(self.excluded_brokers(), default=None)
        yield CUT_S
        allowed = [[index], peers] if peers in ([1], [2]) else [[index]]
        if (excluded := self.excluded_brokers()) not in allowed:
            self.violation(f"the excluded brokers are {excluded}")
        self.say(f"heal the links of broker {checker.cut_broker}")
        self.network.heal()
        checker.moved_at, checker.cut_broker = float("inf"), None
        yield from self.expect("the cluster is complete", self.is_cluster_complete, REJOIN_TIMEOUT_S)
        checker.moved_at = time.monotonic()

    def partition(self, index, peers):
        """That broker cannot learn of its exclusion, so it keeps serving its queues."""
        self.say(f"cut broker {index} from {peers} and the database")
        self.checker.moved_at = self.checker.fault_at["link fault"] = float("inf")
        self.network.cut_database(index)
        for peer in peers:
            self.network.cut(index, peer)
        yield PARTITION_S
        self.say(f"heal the links of broker {index}")
        self.network.heal()
        yield from self.expect("the cluster is complete", self.is_cluster_complete, REJOIN_TIMEOUT_S)
        self.checker.moved_at = self.checker.fault_at["link fault"] = time.monotonic()

    def expect(self, description, condition, timeout_s):
        deadline = time.monotonic() + timeout_s
        while not condition():
            if time.monotonic() > deadline:
                return self.violation(f"expected within {timeout_s} s that {description}")
            yield 0.2
        self.say(description)

    def members(self, index):
        return json.loads(self.request(index, "/api/v1/cluster"))["members"]

    def excluded_brokers(self):
        return [self.urls.index(f"http://{it['address']}") for it in self.members(0) if it["excluded"]]

    def is_cluster_complete(self):
        views = [self.members(index) for index in range(3)]
        return all([it["reachable"] and not it["excluded"] for it in view] == 3 * [True] for view in views)

    def read_exclusions(self):
        for path in self.dir.glob("broker-*.log"):
            with open(path, "rb") as log:
                log.seek(self.log_offsets[path])
                *lines, partial_line = log.read().split(b"\n")
                self.log_offsets[path] = log.tell() - len(partial_line)
            for line in lines:
                if b"excluding a broker" in line:
                    self.checker.on_exclusion(path.stem, line.decode())

    def sample(self):
        while True:
            for index, process in self.brokers.items():
                pages = int(Path(f"/proc/{process.pid}/statm").read_text().split()[1])
                descriptors = len(os.listdir(f"/proc/{process.pid}/fd"))
                rss_mib = pages * os.sysconf("SC_PAGE_SIZE") / 2**20
                ephemeral_mib = self.ephemeral_mib() if index == 0 else 0
                self.samples[index].append(Sample(self.elapsed_s(), rss_mib, descriptors, ephemeral_mib))
            yield SAMPLE_INTERVAL_S

    def ephemeral_mib(self):
        """The payloads and the overhead of the ephemeral queues of broker 0."""
        metrics = self.request(0, "/metrics/prometheus").decode()
        return sum(map(int, re.findall(r"^queen_ephemeral_(?:overhead_)?bytes (\d+)", metrics, re.M))) / 2**20

    def show_progress(self):
        while True:
            before = self.checker.totals.copy()
            yield 30
            counts = collections.Counter()
            for (kind, _), count in (self.checker.totals - before).items():
                counts[kind] += count
            kinds = ["call", "large", "stream", "publish", "message", "pushed", "inbox"]
            rates = ", ".join(f"{kind} {counts[kind] / 30:.0f}" for kind in kinds)
            usage = ", ".join(f"{it[-1].rss_mib:.0f}/{it[-1].descriptors}" for it in self.samples.values())
            self.say(f"per second: {rates}; MiB/descriptors: {usage}; load {os.getloadavg()[0]:.1f}")

    def drive(self, *activities, background=()):
        """Runs the checker and the background activities until the other activities have ended."""
        due = dict.fromkeys([*activities, *background], 0)
        while due.keys() & activities:
            for name, process in [*self.brokers.items(), *self.clients.items()]:
                if process.poll() is not None:
                    sys.exit(f"process {name} has exited with status {process.returncode}")
            self.checker.read()
            self.read_exclusions()
            for activity in [activity for activity, at in due.items() if at <= time.monotonic()]:
                del due[activity]
                if (delay_s := next(activity, None)) is not None:
                    due[activity] = time.monotonic() + delay_s
            time.sleep(0.1)

    def start_all(self, clients_per_language):
        for index in range(3):
            yield from self.start_broker(index)
        self.checker.moved_at = time.monotonic()
        yield 2
        # Small enough for a subscriber to fall behind.
        self.request(0, "/api/v1/ephemeral/configure", b'{"queue":"topic.0","options":{"maxLength":100}}')
        presence = {"maxLength": 1000, "policy": "dropOldest", "ttlSeconds": 30}
        declared = {f"{kind}.{lane}": presence for kind in ["presence", "visitors"] for lane in range(3)}
        declared |= dict.fromkeys(CACHE_QUEUES, {"policy": "dropOldest", "groupExpiresMs": 60_000})
        for queue, options in declared.items():
            self.request(0, "/api/v1/ephemeral/configure", {"queue": queue, "options": options})
        for language in clients_per_language * list(self.commands):
            self.start_watched_client(language)

    def wait_for_progress(self):
        """Each lane must succeed once more, or is reported as stalled."""
        start = time.monotonic()
        while not self.checker.has_progressed_since(start):
            yield 0.2

    def read_counter(self, key):
        body = [{"op": "get", "ns": "steps", "key": key}]
        return json.loads(self.request(0, "/api/v1/kv", body))["results"][0].get("value") or 0

    def stop_all(self):
        yield from self.wait_for_progress()
        yield from self.stop_clients(list(self.clients))
        self.start_client("http", "drain")
        deadline = time.monotonic() + DRAIN_TIMEOUT_S
        yield 1
        while self.checker.unconsumed_jobs() and time.monotonic() < deadline:
            yield 1
        if count := self.checker.unconsumed_jobs():
            self.violation(f"{count} acknowledged jobs were never consumed")
        yield from self.stop_clients(["drain"])
        self.checker.check_steps(self.read_counter)
        metrics = self.request(0, "/metrics/prometheus").decode()
        for kind, count in re.findall(r'queen_ephemeral_abandoned_total\{kind="(\w+)"\} (\d+)', metrics):
            self.checker.totals[f"abandoned {kind}s removed", "broker 0"] = int(count)
        for index in range(3):
            yield from self.stop_broker(index)

    def median(self, samples, part, parts):
        chosen = [sample for sample in samples if parts * sample.at_s // self.duration_s == part]
        return Sample(*map(statistics.median, zip(*chosen or [(0, 0, 0, 0)])))

    def check_levels(self):
        print("\nMedian RSS in MiB/descriptors, in each sixth of the run")
        for index, samples in self.samples.items():
            sixths = [self.median(samples, n, 6) for n in range(6)]
            print(f"  broker {index}:", "  ".join(f"{it.rss_mib:.0f}/{it.descriptors:.0f}" for it in sixths))
        stored = (self.median(self.samples[0], n, 6).ephemeral_mib for n in range(6))
        print("  MiB in the ephemeral queues of broker 0:", "  ".join(f"{mib:.0f}" for mib in stored))
        middle, last = (self.median(self.samples[0], n, 3) for n in [1, 2])
        has_grown = last.rss_mib > RSS_RATIO_MAX * middle.rss_mib
        has_grown |= last.descriptors > middle.descriptors + NEW_DESCRIPTORS_MAX
        change = f"{middle.rss_mib:.1f} MiB in the middle third, and {last.rss_mib:.1f} MiB in the last"
        if self.options.minutes < LEVEL_MINUTES_MIN:
            print(f"The run is too short to tell whether broker 0 is level: {change}")
        elif has_grown:
            self.violation(f"broker 0 has grown from {middle} to {last}")
        else:
            print(f"Broker 0 is level: {change}")

    def check_logs(self):
        for log in sorted(self.dir.glob("*.log")):
            if found := re.search(r".*(panicked|Traceback|sent an invalid frame).*", log.read_text(errors="replace")):
                self.violation(f"{log.name}: {found[0]}")

    def run(self):
        self.drive(self.start_all(self.options.clients))
        self.start = time.monotonic()
        duration = iter([self.duration_s])
        background = [self.sample(), self.show_progress()]
        self.drive(duration, self.replace_clients(), self.disturb_brokers(), background=background)
        self.drive(self.stop_all())
        self.check_levels()

    def report(self):
        tables = dict(Totals=self.checker.totals, Faults=self.faults, Errors=self.checker.errors)
        for title, counts in tables.items():
            print(f"\n{title}")
            for key, count in sorted(counts.items()):
                print(f"  {count:>12,}  {', '.join(key)}")
        self.check_logs()
        self.say(f"{self.violations} violations")


class RollingUpgrade(Soak):
    """Upgrades the brokers, restarts them and goes back. Nothing is killed, so no call may fail.

    The old libraries run throughout. The new ones need new brokers, so they run only during the restart.
    """

    def client_commands(self, sources, rust_client):
        commands = super().client_commands(sources, rust_client)
        for language, script in [("python", "queues.py"), ("javascript", "queues.mjs")]:
            *interpreter, _ = commands[language]
            commands[f"{language}_queues"] = [*interpreter, ROOT / "tests/soak" / script, sources]
        return commands

    def roll_brokers(self, executable):
        self.executable = executable
        for index in range(3):
            self.say(f"restart broker {index} as {executable}")
            self.faults["broker stop", str(index)] += 1
            self.checker.moved_at = float("inf")
            yield from self.stop_broker(index)
            yield from self.start_broker(index)
            self.checker.moved_at = time.monotonic()
            yield from self.wait_for_listings()
            # After this time, the move no longer explains an error or a loss.
            yield RECOVERY_S
            yield from self.wait_for_progress()

    def wait_for_listings(self):
        """A broker lists a peer as unreachable if it cannot decode that peer's part of a listing."""
        deadline = time.monotonic() + 30
        for index, listing in itertools.product(range(3), ["queues", "services", "topics", "connections"]):
            while peers := json.loads(self.request(index, f"/api/v1/activity/{listing}"))["unreachable"]:
                if time.monotonic() > deadline:
                    sys.exit(f"broker {index} cannot list the {listing} of {peers}")
                yield 0.2
            yield 0

    def restart_with_new_libraries(self):
        commands = self.client_commands(ROOT, self.options.rust_client)
        # One of each suffices.
        del commands["caches"], commands["deploys"]
        for language, command in commands.items():
            self.commands[f"new_{language}"] = command
            self.start_watched_client(f"new_{language}")
        yield from self.wait_for_progress()
        yield from self.roll_brokers(self.options.broker)
        yield from self.stop_clients([name for name in self.clients if name.startswith("new_")])

    def run(self):
        options = self.options
        self.commands = self.client_commands(options.old_sources, options.old_rust_client)
        self.executable = options.old_broker
        for step in [
            self.start_all(clients_per_language=1),
            self.wait_for_progress(),
            self.roll_brokers(options.broker),
            self.restart_with_new_libraries(),
            self.roll_brokers(options.old_broker),
            self.stop_all(),
        ]:
            self.drive(step)


def main():
    parser = argparse.ArgumentParser()
    types = {"dir": Path, "port": int, "minutes": float, "clients": int}
    for name in [*types, "broker", "rust-client", "node"]:
        parser.add_argument(f"--{name}", type=types.get(name), required=True)
    for name in ["old-broker", "old-sources", "old-rust-client"]:
        parser.add_argument(f"--{name}", type=Path)
    options = parser.parse_args()
    soak = RollingUpgrade(options, Loopback()) if options.old_broker else Soak(options, RoutedNetwork())
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    try:
        soak.run()
        soak.report()
    finally:
        soak.cleanup.close()
        soak.network.close()
    sys.exit(1 if soak.violations else 0)


main()
