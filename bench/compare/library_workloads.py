"""The workloads of the part `libraries`: ephemeral queues through each library, against Valkey through its client."""

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

from library_report import LONGEST
from library_turns import LARGE_BYTES, Load, Role, Totals, run_round, start_contestant
from result_rows import CALLS_ALONE, TRANSFERRED
from workloads import MESSAGES, P99, RATE, Workload, percentiles


@dataclass(frozen=True)
class Library:
    name: str
    language: str
    # The name of its command in systems.py.
    client: str
    warmup_s: float = 0.15
    can_pace: bool = True


LIBRARIES = [
    Library("asyncio", "Python", "Python ephemeral"),
    Library("`SyncClient`", "Python", "Python ephemeral threads"),
    # The JIT compiler needs a longer warm-up.
    Library("Node.js", "JavaScript", "JavaScript ephemeral", warmup_s=1),
    Library("Rust", "Rust", "Rust", can_pace=False),
]
BASIC_LOADS = {
    "push, one at a time": Load(Role.PUSH),
    "push, 64 tasks": Load(Role.PUSH, 64),
    "work, concurrency 8": Load(Role.WORK, 8),
    "work, concurrency 64": Load(Role.WORK, 64),
}
LOADS = {
    **BASIC_LOADS,
    **{f"{name}, 4 KiB": replace(load, payload_bytes=4 << 10) for name, load in BASIC_LOADS.items()},
    "push, 64 tasks, 64 queues": Load(Role.PUSH, 64, queue_count=64),
    "work, 64 queues, concurrency 1 each": Load(Role.WORK, queue_count=64),
}
TRANSFERS = {
    f"calls beside pushes of {LARGE_BYTES >> 20} MiB": Load(Role.CALLS_BESIDE_PUSHES),
    f"calls beside pops of {LARGE_BYTES >> 20} MiB": Load(Role.CALLS_BESIDE_POPS),
}
PACE_S = 0.1
TRANSFERS |= {
    f"{name}, one each {PACE_S * 1000:g} ms": replace(load, pace_s=PACE_S) for name, load in TRANSFERS.items()
}


def metrics_of(load: Load, totals: Totals) -> dict[str, float]:
    operations_per_s = totals.operations / totals.seconds
    if load.role in (Role.PUSH, Role.WORK):
        return {MESSAGES: operations_per_s}
    return {
        P99: percentiles(sorted(totals.latencies_ns))[P99],
        LONGEST: max(totals.latencies_ns) / 1000,
        RATE: len(totals.latencies_ns) / totals.seconds,
        TRANSFERRED: 0 if load.role is Role.CALLS else operations_per_s * LARGE_BYTES / 2**20,
    }


@dataclass(frozen=True)
class LibraryRounds:
    """All rounds use the same processes, because starting and warming up a client takes longer than a round."""

    library: Library
    load: Load

    def __call__(self, systems: Mapping[str, Any], rounds: int, duration_s: float) -> dict[str, list[dict[str, float]]]:
        """Returns for each system, by label, the metrics of each round."""
        loads = {label: replace(self.load, role=Role.CALLS) if label == CALLS_ALONE else self.load for label in systems}
        with ExitStack() as stack:
            contestants = {}
            for label, system in systems.items():
                server, client = stack.enter_context(system.start()), system.clients[self.library.client]
                contestants[label] = stack.enter_context(start_contestant(loads[label], server, client))
            for contestant in contestants.values():
                # A tiny run needs no long warm-up.
                contestant.warm_up(min(self.library.warmup_s, 2 * rounds * duration_s))
            results = []
            for _ in range(rounds):
                results.append(run_round(contestants, duration_s, self.load.turn_s()))
                contestants = dict(reversed(contestants.items()))
        return {label: [metrics_of(loads[label], totals[label]) for totals in results] for label in systems}


def library_workloads() -> list[Workload]:
    workloads = []
    for library in LIBRARIES:
        for name, load in (LOADS | TRANSFERS).items():
            if load.pace_s and not library.can_pace:
                continue
            rounds = LibraryRounds(library, load)
            workload = Workload(
                f"{library.name}: {name}", rounds, [MESSAGES], {"Valkey": "redis"}, "queen-large", library.language
            )
            if name in TRANSFERS:
                # A percentile needs more samples than a rate.
                metrics, peers = [P99, LONGEST, RATE, TRANSFERRED], {CALLS_ALONE: workload.queen}
                workload = replace(workload, metrics=metrics, peers=peers, duration_factor=2)
            workloads.append(workload)
    return workloads
