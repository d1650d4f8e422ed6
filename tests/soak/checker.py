"""Checks the history while the clients write it.

Each line is `[CLIENT, [EVENT...]]`. An event starts with its kind, and continues with the
parameters of the `on_` method of that name. An id has the form `CLIENT/SERIES/N`, where N counts
from 0. A publisher or producer starts a new series after any outcome that leaves the order open.
"""

import collections
import contextlib
import functools
import time
from dataclasses import dataclass, field

import orjson

CALL_KINDS = ["call", "large", "stream", "cancel"]
QUEUE_KINDS = ["inbox", "rooms", "presence", "caches", "visitors", "unread"]
EVENT_KINDS = ["event push", "event pop"]
JOB_KINDS = ["pushed", "leased", "worked", "acked", "retry", "step", "attempt"]
CACHE_KINDS = ["invalidated", "cleared", "evicted"]
OTHER_KINDS = ["ran", "broken", "hung", "publish", "message", "gap", "event", "lane", "anomaly"]
NOT_RUN = {"no_responders", "service_overloaded", "unavailable"}
MAY_HAVE_RUN = {"worker_lost", "timeout", "outcome_unknown"}
AFTER_MOVE = ("no reply", "not delivered", "disconnected", "503")
BEHIND_CUT = ("503 owner_moved", "503 ephemeral_forward_failed")
# The clients' timeout is 10 s, or 20 s for a stream. The rest is for scheduling on a saturated machine.
DURATION_MAX_MS = 12_000
STREAM_DURATION_MAX_MS = 22_000
# A fault explains the errors of operations that start up to this much later.
RECOVERY_S = 8
# A broker takes its log group within this time after it has become ready.
JOIN_S = 4
# The time in which a message or its gap must arrive.
DELIVERY_S = 25
STALL_S = 45
# A broken worker may get this share of each window of calls. If it is not avoided, it gets most.
BROKEN_SHARE_MAX = 0.2
BROKEN_WINDOW_CALLS = 250
# The periods that excuse each anomaly of deploys.py. A planned stop excuses none.
# A broker that joins takes over a log group, whose old leader rejects requests other than pushes.
FAULTS = {"kill", "cut", "isolate", "partition"}
EXCUSES = {
    "lost": FAULTS,
    "reordered": FAULTS,
    "error": {*FAULTS, "join"},
    "spin": set(),
    "repeated": set(),
}


def split(id):
    series, _, n = id.rpartition("/")
    return series, int(n)


def language(name):
    return name.partition("-")[0]


class RecentSet:
    """Keeps at least the last `size` items."""

    def __init__(self, size):
        self.size, self.new, self.old = size, set(), set()

    def add(self, item):
        if len(self.new) == self.size:
            self.new, self.old = set(), self.new
        self.new.add(item)

    def __contains__(self, item):
        return item in self.new or item in self.old


@dataclass
class Cache:
    """One cache of caches.py."""

    cleared_at: list = field(default_factory=list)
    evicted: RecentSet = field(default_factory=lambda: RecentSet(5_000))


class Checker:
    def __init__(self, path, violation):
        self.history, self.partial_line = open(path, "rb"), b""
        self.violation = violation
        self.now = time.monotonic()
        self.totals = collections.Counter()  # By kind and language.
        self.errors = collections.Counter()  # By kind, code and the fault that explains them.
        # The time of a link fault is that of its exclusion, and infinite until then.
        self.fault_at = dict.fromkeys(["broker kill", "link fault", "client kill"], float("-inf"))
        self.cut_broker = None  # The index of the excluded broker, until its links are healed.
        self.moved_at = float("-inf")  # When a broker has last joined or left. Infinite meanwhile.
        self.broken_windows = collections.defaultdict(list)  # Client -> whether each call failed.
        self.progress = {}  # Running client -> lane -> time of its last success.
        self.ran, self.not_run = RecentSet(500_000), RecentSet(500_000)
        self.published = {}  # Series -> its topic, last accepted N, and the time of that.
        self.gaps = collections.Counter()  # By client and topic.
        self.received = collections.defaultdict(dict)  # Series -> client -> last N, earlier gaps.
        self.owed_gaps = {}  # Client and topic -> the message after a loss, and its time.
        self.pushed, self.popped, self.worked = {}, {}, {}  # Series -> highest N.
        self.acked = {}  # Series -> highest N, and the time of its ack.
        self.steps = []  # The keys of the accepted jobs of queues.py and queues.mjs.
        self.events = set()  # Client and id, for each message of an ephemeral subscriber.
        self.missing = collections.defaultdict(dict)  # Client and queue -> id -> when it was overtaken.
        self.caches = collections.defaultdict(dict)  # Queue -> client and lane -> Cache.
        # The queue, key and start of each accepted push, and when the cluster was next complete.
        self.unsettled_keys, self.settled_keys = [], collections.deque()
        self.periods = []  # The name and start of each fault, stop and join, and the end of its effects.
        self.handlers = {kind: functools.partial(self.on_call, kind) for kind in CALL_KINDS}
        self.handlers |= {kind: functools.partial(self.on_queue, kind) for kind in QUEUE_KINDS + EVENT_KINDS}
        for kind in JOB_KINDS + CACHE_KINDS + OTHER_KINDS:
            self.handlers[kind] = getattr(self, f"on_{kind}")

    def read(self):
        self.now = time.monotonic()
        *lines, self.partial_line = (self.partial_line + self.history.read()).split(b"\n")
        for line in filter(None, lines):
            try:
                client, events = orjson.loads(line)
            except orjson.JSONDecodeError:
                # A kill has interrupted the write.
                self.totals["torn lines", "all"] += 1
                continue
            for kind, *parameters in events:
                self.handlers[kind](client, *parameters)
        self.check_progress()
        self.check_last_messages()
        self.check_owed_gaps()
        self.check_caches()

    def succeed(self, client, kind, lane, count=1):
        self.totals[kind, language(client)] += count
        if client in self.progress:
            self.progress[client][kind, lane] = self.now

    def check_progress(self):
        for client, lanes in self.progress.items():
            for lane, last in lanes.items():
                if self.now - last > STALL_S:
                    self.violation(f"{client}: no progress in {lane} for {STALL_S} s")
                    lanes[lane] = self.now

    def has_progressed_since(self, at):
        return all(last > at for lanes in self.progress.values() for last in lanes.values())

    def faults_since(self, started_at):
        return [fault for fault, at in self.fault_at.items() if started_at < at + RECOVERY_S]

    @contextlib.contextmanager
    def period(self, name):
        period = [name, time.monotonic(), float("inf")]
        self.periods.append(period)
        yield
        period[-1] = time.monotonic() + (JOIN_S if name == "join" else RECOVERY_S)

    def on_lane(self, client, kind, lane):
        """A success of deploys.py. Without a lane, it is only counted."""
        if lane is None:
            self.totals[kind, language(client)] += 1
        else:
            self.succeed(client, kind, lane)

    def on_anomaly(self, client, anomaly, text, start, end):
        periods = {name for name, began, ended in self.periods if began <= end and start <= ended}
        excuse = min(periods & EXCUSES[anomaly], default=None)
        self.errors["deploys", anomaly, excuse or "not excused"] += 1
        if not excuse:
            self.violation(f"{client}: {anomaly}: {text}, during {sorted(periods)}")

    def on_exclusion(self, broker, line):
        self.totals["exclusions logged", broker] += 1
        if not {"broker kill", "link fault"}.intersection(self.faults_since(self.now)):
            self.violation(f"{broker} logged an exclusion without a fault: {line}")

    def on_call(self, kind, client, lane, id, outcome, duration_ms):
        if duration_ms > (STREAM_DURATION_MAX_MS if kind == "stream" else DURATION_MAX_MS):
            self.violation(f"{kind} {id} ended with {outcome} after {duration_ms} ms")
        if outcome == "ok":
            return self.succeed(client, kind, lane)
        faults = self.faults_since(self.now - duration_ms / 1000)
        cause = faults[0] if faults else "no fault"
        self.errors[kind, outcome, cause] += 1
        # Only a fault may lose a call, and the kill of a worker is reported at once.
        is_explained = faults and (cause != "client kill" or outcome == "worker_lost")
        if outcome not in NOT_RUN | MAY_HAVE_RUN:
            self.violation(f"{kind} {id} ended with {outcome}")
        elif kind != "publish" and not is_explained:
            self.violation(f"{kind} {id} ended with {outcome} after {cause}")
        if outcome in NOT_RUN:
            self.not_run.add(id)
            if id in self.ran:
                self.violation(f"{id} ran, but ended with {outcome}")

    def on_ran(self, client, id):
        self.succeed(client, "handler", 0)
        if id in self.ran or id in self.not_run:
            self.violation(f"{client} ran {id}, which has already run or was reported as not run")
        self.ran.add(id)

    def on_broken(self, client, lane, id, outcome, duration_ms):
        """A call to a service with a healthy worker, and one that fails every call at once."""
        has_failed = outcome == "handler_error"
        if has_failed:
            self.totals["broken: failed", language(client)] += 1
        else:
            self.on_call("broken", client, lane, id, outcome, duration_ms)
        # After a move, the broken worker may be the only one until the other has registered again.
        if self.now < self.moved_at + RECOVERY_S:
            return
        window = self.broken_windows[client]
        window.append(has_failed)
        if len(window) == BROKEN_WINDOW_CALLS:
            self.totals["broken: windows checked", language(client)] += 1
            if sum(window) > BROKEN_SHARE_MAX * len(window):
                self.violation(f"the broken worker of {client} got {sum(window)} of {len(window)} calls")
            window.clear()

    def on_hung(self, client):
        """A handler that only a cancellation ends. The next `cancel` call needs its slot."""
        self.succeed(client, "hung", 0)

    def is_behind_cut(self, kind, lane, outcome):
        """A lane of patterns.py stays on one broker, so it cannot use the queues behind a broken link."""
        if self.cut_broker is None:
            return False
        # A responder on that broker can take the request of any lane.
        if kind == "inbox" and outcome == "no reply":
            return True
        return outcome.startswith(BEHIND_CUT) and (lane == "responder" or lane % 3 == self.cut_broker)

    def on_queue(self, kind, client, lane, id, outcome, duration_ms):
        if outcome == "ok":
            return self.succeed(client, kind, lane)
        if self.is_behind_cut(kind, lane, outcome):
            self.errors[kind, outcome, "excluded broker"] += 1
            return
        # A queue that moves loses its messages.
        has_moved = self.now - duration_ms / 1000 < self.moved_at + RECOVERY_S
        cause = "broker change" if has_moved else "no broker change"
        self.errors[kind, outcome, cause] += 1
        if not has_moved or "QUEEN_EPHEMERAL_MAX_BYTES" in outcome or not outcome.startswith(AFTER_MOVE):
            self.violation(f"{kind} {id} ended with {outcome} after {cause}")

    def on_publish(self, client, topic, id, outcome, duration_ms):
        self.on_call("publish", client, topic, id, outcome, duration_ms)
        if outcome == "ok":
            series, n = split(id)
            self.published[series] = topic, n, self.now

    def on_gap(self, client, topic):
        self.totals["gap", language(client)] += 1
        self.gaps[client, topic] += 1
        self.owed_gaps.pop((client, topic), None)
        self.missing.pop((client, topic), None)

    def on_event(self, client, queue, id):
        """A stopping broker requeues the messages of the pops that it has relayed, so those can be late.
        The time of a loss is unknown here, so any gap since the previous message counts; see `check_caches`."""
        self.succeed(client, "event", queue)
        if (client, id) in self.events:
            self.violation(f"{client} received {id} twice")
        self.events.add((client, id))
        series, n = split(id)
        gaps, missing = self.gaps[client, queue], self.missing[client, queue]
        last, earlier_gaps = self.received[series].get(client, (n - 1, gaps))
        if n > last:
            self.received[series][client] = n, gaps
        if gaps == earlier_gaps:
            missing |= {f"{series}/{skipped}": self.now for skipped in range(last + 1, n)}
        missing.pop(id, None)
        for lost in [lost for lost, at in missing.items() if self.now - at > RECOVERY_S]:
            del missing[lost]
            self.violation(f"{client} received neither {lost} nor a gap")

    def on_message(self, client, topic, id):
        self.succeed(client, "message", topic)
        series, n = split(id)
        gaps = self.gaps[client, topic]
        last, earlier_gaps = self.received[series].get(client, (n - 1, gaps))
        if n <= last:
            self.violation(f"{client} received {id} after {last}")
        elif n > last + 1 and gaps == earlier_gaps:
            # The gap for the last publishes that an excluded broker has accepted comes later.
            if "link fault" in self.faults_since(self.now):
                self.owed_gaps.setdefault((client, topic), (id, self.now))
            else:
                self.violation(f"{client} received {id} after {last}, without a gap")
        self.received[series][client] = n, gaps

    def check_owed_gaps(self):
        for (client, topic), (id, at) in list(self.owed_gaps.items()):
            if self.now - at > DELIVERY_S:
                del self.owed_gaps[client, topic]
                if client in self.progress:
                    self.violation(f"{client} received no gap for the loss before {id}")

    def check_last_messages(self):
        """Finds the losses at the end of a series, which no later message reveals."""
        for series, (topic, n, at) in list(self.published.items()):
            if self.now - at > DELIVERY_S:
                del self.published[series]
                for client, (last, gaps) in self.received[series].items():
                    if client in self.progress and last < n and gaps == self.gaps[client, topic]:
                        self.violation(f"{client} received neither {series}/{n} nor a gap")

    def on_invalidated(self, client, queue, key, started_at):
        self.succeed(client, "invalidated", queue)
        self.unsettled_keys.append((queue, key, started_at))

    def on_cleared(self, client, queue, lane, at, cause):
        self.totals[f"cleared: {cause}", language(client)] += 1
        self.caches[queue].setdefault((client, lane), Cache()).cleared_at.append(at)
        if cause == "gap" and at > self.moved_at + DELIVERY_S:
            self.violation(f"{client} got a gap in {queue} without a change of membership")

    def on_evicted(self, client, queue, lane, keys):
        """A key can repeat, because the cache's next group receives the lingering ones."""
        self.succeed(client, "evicted", (queue, lane), len(keys))
        for key in keys:
            self.caches[queue][client, lane].evicted.add(key)

    def check_caches(self):
        """A cache that misses a key must clear itself after that push, and by the time that every broker has
        rejoined. Neither an earlier gap counts, nor that of the next fault."""
        if self.moved_at <= self.now:
            self.settled_keys += [(self.now, *push) for push in self.unsettled_keys]
            self.unsettled_keys.clear()
        while self.settled_keys and self.settled_keys[0][0] + DELIVERY_S < self.now:
            settled_at, queue, key, started_at = self.settled_keys.popleft()
            for (client, lane), cache in self.caches[queue].items():
                if client not in self.progress or key in cache.evicted or cache.cleared_at[0] > started_at:
                    continue
                self.totals["missed keys", language(client)] += 1
                if not any(started_at < at < settled_at + RECOVERY_S for at in cache.cleared_at):
                    self.violation(f"cache {lane} of {client} got neither {key} in {queue} nor a later gap")

    def on_pushed(self, client, tenant, ids, statuses):
        self.succeed(client, "pushed", tenant, len(ids))
        for status in statuses:
            self.totals[f"pushed: {status}", language(client)] += 1
        if not set(statuses) <= {"queued", "duplicate", "buffered"} or len(statuses) != len(ids):
            self.violation(f"the push of {ids[0]} returned {statuses}")
        series, n = split(ids[-1])
        self.pushed[series] = n

    def on_leased(self, client, tenant, ids, is_intact, started_at):
        self.succeed(client, "popped", tenant, len(ids))
        if not is_intact:
            self.violation(f"{client} popped a corrupt job with {ids[0]}")
        in_batch = {}
        for series, n in map(split, ids):
            highest = self.popped.get(series, -1)
            acked, acked_at = self.acked.get(series, (-1, 0))
            if n > highest + 1 or n != in_batch.get(series, n - 1) + 1:
                self.violation(f"{client} popped {series}/{n} out of order, after {highest}")
            if n <= acked and acked_at < started_at:
                self.violation(f"{client} popped {series}/{n} after its ack")
            if n <= highest:
                self.totals["popped again", language(client)] += 1
            in_batch[series] = n
            self.popped[series] = max(n, highest)

    def on_worked(self, client, id, is_intact):
        self.totals["worked", language(client)] += 1
        series, n = split(id)
        highest = self.worked.get(series, -1)
        if not is_intact:
            self.violation(f"{client} ran {id} with a corrupt payload")
        if n > highest + 1:
            self.violation(f"{client} ran {id} out of order, after {highest}")
        self.worked[series] = max(n, highest)

    def on_acked(self, client, ids, at):
        self.totals["acked", language(client)] += len(ids)
        for series, n in map(split, ids):
            if n > self.acked.get(series, (-1, 0))[0]:
                self.acked[series] = n, at

    def on_retry(self, client, status, code):
        self.errors["durable", f"{status} {code}" if status else code, "retried"] += 1
        if status not in [None, 429, 503]:
            self.violation(f"{client} received {status} {code}")

    def on_step(self, client, lane, key):
        self.succeed(client, "step", lane)
        self.steps.append(key)

    def on_attempt(self, client, key, partition, fails):
        self.succeed(client, "attempt: failed" if fails else "attempt: ok", 0)
        self.totals[f"attempts in {partition.rstrip('0123456789')}, by producer", language(key)] += 1

    def check_steps(self, read_counter):
        for key in self.steps:
            if (commits := read_counter(key)) != 1:
                self.violation(f"job {key} was committed {commits} times")

    def unconsumed_jobs(self):
        return sum(max(0, n - self.worked.get(series, -1)) for series, n in self.pushed.items())
