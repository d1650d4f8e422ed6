"""What a library reports about a transaction must agree with what the broker has applied."""

from itertools import combinations_with_replacement, product
from uuid import uuid4

import pytest
from remote import RemoteError, Writes
from servers import cluster

TTL_S = 3600


def kv(op, name, **fields):
    return Writes().kv({"op": op, "ns": name, "key": "key", "ttlSeconds": TTL_S, **fields})


# Each takes an unused name for its namespace or queue, and succeeds the first time.
WRITES = {
    "once": lambda name: Writes().once(name, "key", ttl=TTL_S),
    "push": lambda name: Writes().push(name, 1),
    "keyed push": lambda name: Writes().push(name, 1, key="key"),
    "put": lambda name: Writes().put(name, "key", 1, ttl=TTL_S),
    "put_if_absent": lambda name: Writes().put_if_absent(name, "key", 1, ttl=TTL_S),
    "delete": lambda name: Writes().delete(name, "key"),
    "required incr": lambda name: kv("incr", name, delta=1, max=1, required=True),
    "required expect": lambda name: kv("put", name, value=1, expect=0, required=True),
    "required putIfAbsent": lambda name: kv("putIfAbsent", name, value=1, required=True),
    "schedule": lambda name: Writes().schedule(name, 1, key="key", delay=TTL_S),
    "cancel_timer": lambda name: Writes().cancel_timer(name, "key"),
}
# The reasons for which a second commit is rolled back, by precedence.
ROLLBACKS = {
    "required incr": "kv_precondition",
    "required expect": "kv_precondition",
    "required putIfAbsent": "kv_precondition",
    "keyed push": "duplicate",
}
# The broker evaluates KV operations in the order of their names, which these letters decide.
CASES = list(product(combinations_with_replacement(WRITES, 2), ["ab", "ba"]))


class Trial:
    """A transaction with two writes, and a counter that shows how often it has been applied."""

    def __init__(self, broker, kinds, letters):
        self.broker = broker
        self.counter = uuid4().hex
        self.writes = kv("incr", self.counter, delta=1)
        self.markers = []
        for kind, letter in zip(kinds, letters, strict=True):
            name = f"{letter}{self.counter}"
            self.writes += WRITES[kind](name)
            if kind == "once":
                self.markers.append(name)

    def applications(self):
        return self.broker.value(self.counter, "key")

    def commit(self, client):
        """Returns the result or the code of the error, and the count of applications."""
        try:
            outcome = client.commit(self.writes)
        except RemoteError as error:
            outcome = str(error).partition(":")[0]
        return outcome, self.applications()

    def delete_markers(self):
        for name in self.markers:
            self.broker.api("DELETE", f"kv/{name}/key")


def check_duplicate(client, trial, kinds):
    assert trial.commit(client) == (True, 1)
    rollback = next((reason for kind, reason in ROLLBACKS.items() if kind in kinds), None)
    if trial.markers:
        assert trial.commit(client) == (False, 1)
    else:
        assert trial.commit(client) == ((rollback, 1) if rollback else (True, 2))


def check_resend(client, trial, proxy):
    proxy.lose_response("/transaction")
    assert trial.commit(client) == (True if trial.markers else "outcome_unknown", 1)
    if trial.markers:
        proxy.lose_response("/transaction")
        assert trial.commit(client) == (False, 1)


def check_resend_without_markers(client, trial, proxy, kinds):
    proxy.lose_response("/transaction", then=trial.delete_markers)
    # A resend has the same generated keys. Without a write that can fail, it is applied again, as documented.
    is_rolled_back = any(kind == "push" or kind in ROLLBACKS for kind in kinds)
    assert trial.commit(client) == (("outcome_unknown", 1) if is_rolled_back else (True, 2))


def check_duplicate_job(client, trial, queue):
    for _ in range(2):
        trial.broker.push(queue, None)
        client.next_job().finish(trial.writes)
    trial.broker.wait_until_consumed(queue)
    assert (trial.broker.dead_letters(queue), trial.applications()) == ([], 1)


@pytest.fixture
def servers():
    """The keys of this test would exceed the quota of the shared broker."""
    with cluster(1) as (postgres, [broker]):
        yield postgres, broker


def test_outcome_agrees_with_the_broker_despite_duplicates_and_lost_responses(client, broker, proxy, queue):
    client.work(queue, concurrency=1)
    for kinds, letters in CASES:
        print(kinds, letters)
        check_duplicate(client, Trial(broker, kinds, letters), kinds)
        check_resend(client, Trial(broker, kinds, letters), proxy)
        if "once" in kinds:
            check_resend_without_markers(client, Trial(broker, kinds, letters), proxy, kinds)
            check_duplicate_job(client, Trial(broker, kinds, letters), queue)
