"""The guarantees of workers, which docs/reference/libraries.md#workers lists."""

import os
import time
from contextlib import contextmanager

import pytest
from harness import wait_until
from remote import Writes
from servers import LONG

OUTAGE_S = float(os.environ.get("QUEEN_TEST_OUTAGE_SECONDS", 0))
# A job that the worker fails to give back stays leased until the test has timed out.
LONG_LEASE = 3600
# The route and field of each switch, and the value that pauses.
SWITCHES = {
    "pushes": ("maintenance", "enabled", True),
    "pops": ("maintenance/pop", "enabled", True),
    "kv": ("kv-timers", "kvEnabled", False),
    "timers": ("kv-timers", "timersScheduleEnabled", False),
}


@contextmanager
def paused(broker, switch):
    route, field, value = SWITCHES[switch]
    broker.api("POST", f"system/{route}", {field: value})
    try:
        yield
    finally:
        broker.api("POST", f"system/{route}", {field: not value})


@contextmanager
def killed(server):
    server.kill()
    try:
        yield
    finally:
        server.start()


def step(name, value):
    writes = Writes().push(name, value, partition="steps").put(name, "key", value, ttl=3600)
    return writes.schedule(name, value, key="timer", delay=3600)


def effects(broker, name):
    """Returns the results of `step`."""
    return broker.stored(name, "steps"), broker.value(name, "key"), broker.has_timer(name, "timer")


def assert_completed(broker, queue):
    broker.wait_until_consumed(queue)
    assert broker.dead_letters(queue) == []


def wait_for_requests(proxy, pattern, count):
    target = proxy.count(pattern) + count
    wait_until(lambda: proxy.count(pattern) >= target)


def start_batch(client, broker, queue, *payloads):
    """Starts a worker, and returns the first of these jobs once the worker has leased all of them."""
    client.work(queue, concurrency=1, lease=LONG_LEASE)
    # The broker enlarges the batches of a worker that is fast.
    broker.push(queue, *range(20), partition="warm-up")
    for number in range(20):
        client.expect_job(number).finish()
    broker.wait_until_consumed(queue)
    broker.push(queue, *payloads)
    job = client.expect_job(payloads[0])
    assert broker.depth(queue)["processing"] == len(payloads)
    return job


def test_writes_and_ack_are_one_commit(client, broker, proxy, queue, name):
    client.commit(Writes().put(name, "old", 1, ttl=3600).schedule(name, 1, key="old", delay=3600))
    client.push(queue, {"id": 7}, partition="order-7", key="payment-7")
    client.work(queue, concurrency=1, lease=LONG_LEASE)
    job = client.expect_job({"id": 7})
    assert (job.partition, job.key, job.attempt) == ("order-7", "payment-7", 1)
    proxy.requests.clear()
    job.finish(step(name, 1).delete(name, "old").cancel_timer(name, "old").put_if_absent(name, "new", 2, ttl=3600))
    assert_completed(broker, queue)
    assert effects(broker, name) == ([1], 1, True)
    assert (broker.value(name, "old"), broker.has_timer(name, "old"), broker.value(name, "new")) == (None, False, 2)
    assert {request for request in proxy.requests if "/pop/" not in request} == {"POST /api/v1/transaction"}
    # On a busy machine, the commit can time out and be resent.
    assert proxy.count("/transaction") == 1 or "retrying" in "".join(client.logs)


def test_failed_job_is_retried_then_dead_lettered_and_others_keep_their_retries(client, broker, queue, name):
    broker.configure(queue, retryLimit=2)
    start_batch(client, broker, queue, "good", "bad", "flaky").finish()
    for payload in ("bad", "flaky"):
        for attempt in (1, 2, 3):
            job = client.expect_job(payload)
            assert job.attempt == attempt
            assert effects(broker, name) == ([], None, False)
            job.finish(step(name, payload), error=None if (payload, attempt) == ("flaky", 3) else "card declined")
    broker.wait_until_consumed(queue)
    [letter] = broker.dead_letters(queue)
    assert letter["data"] == "bad" and "card declined" in letter["errorMessage"]
    assert broker.stored(name) == ["flaky"]
    client.wait_for_log("card declined")


def test_invalid_writes_and_odd_errors_fail_only_their_job(client, broker, queue, name):
    valid = step(name, 1)
    broker.configure(f"{name}-small", maxSize=1)
    # By a part of the text that the dead letter must have.
    outcomes = {
        "ttl": {"writes": valid.put(name, "without a lifetime", 1)},
        "namespace": {"writes": valid.put("NOT VALID", "key", 1, ttl=3600)},
        "value": {"writes": valid.put(name, "large", "x" * 70_000, ttl=3600)},
        "horizon": {"writes": valid.schedule(name, 1, key="distant", delay=10**9)},
        "can never fit": {"writes": valid.push(f"{name}-small", 1).push(f"{name}-small", 2)},
        "unprintable": {"writes": valid, "error": "unprintable \0 \ud800" + "\U0001f41d" * 100_000},
    }
    broker.push(queue, *outcomes, "good")
    client.work(queue, concurrency=1, lease=LONG_LEASE)
    for text, outcome in outcomes.items():
        client.expect_job(text).finish(**outcome)
    client.expect_job("good").finish()
    broker.wait_until_consumed(queue)
    assert effects(broker, name) == ([], None, False)
    errors = {letter["data"]: letter["errorMessage"] for letter in broker.dead_letters(queue)}
    assert errors.keys() == outcomes.keys()
    assert all(text in error for text, error in errors.items()), errors


def test_invalid_payload_fails_only_its_job(connect, broker, queue):
    client = connect(INTEGER_PAYLOADS="1")
    # This number is out of range in JavaScript, and does not match the type that the Python handlers declare.
    items = ",".join(f'{{"queue":"{queue}","payload":{payload}}}' for payload in ("1", "1e999", "2"))
    start_batch(client, broker, queue, 0).finish()
    broker.api("POST", "push", f'{{"items":[{items}]}}'.encode())
    client.expect_job(1).finish()
    client.expect_job(2).finish()
    broker.wait_until_consumed(queue)
    [letter] = broker.dead_letters(queue)
    assert "invalid payload" in letter["errorMessage"]


@pytest.mark.parametrize("obstacle", ["full_queue", "quota", "pushes", "kv", "timers"])
def test_refused_commit_is_repeated_without_spending_a_retry(client, broker, proxy, queue, name, obstacle):
    @contextmanager
    def full_queue():
        broker.configure(name, maxSize=1)
        broker.push(name, 0, partition="other")
        yield
        wait_for_requests(proxy, "/extend", 1)
        broker.configure(name, maxSize=0)

    @contextmanager
    def quota():
        client.kv.put(name, "large", "x" * 48_000, ttl=3600)
        yield
        client.kv.delete(name, "large")

    value = "x" * 3000 if obstacle == "quota" else 1
    broker.push(queue, 1)
    client.work(queue, concurrency=2, lease=4 if obstacle == "full_queue" else LONG_LEASE)
    job = client.next_job()
    with paused(broker, obstacle) if obstacle in SWITCHES else {"full_queue": full_queue, "quota": quota}[obstacle]():
        job.finish(step(name, value))
        wait_for_requests(proxy, "/transaction", 2)
        assert broker.depth(queue)["processing"] == 1
    assert_completed(broker, queue)
    assert effects(broker, name) == ([value], value, True)
    assert client.jobs.empty()
    client.kv.delete(name, "key")


def test_job_whose_once_marker_exists_is_acked_without_its_writes(client, broker, queue, name):
    broker.push(queue, 1, 2)
    client.work(queue, concurrency=1)
    for number in (1, 2):
        client.expect_job(number).finish(step(name, number).once(name, "marker", ttl=3600))
    assert_completed(broker, queue)
    assert effects(broker, name) == ([1], 1, True)


def test_lease_is_extended(client, broker, queue, name):
    broker.push(queue, 1)
    client.work(queue, concurrency=1, lease=3)
    job = client.next_job()
    assert not broker.api("GET", f"pop/queue/{queue}?wait=true&timeout=4500")
    assert not job.is_cancelled()
    job.finish(step(name, 1))
    assert_completed(broker, queue)
    assert broker.stored(name) == [1]


@pytest.mark.parametrize("is_told", [True, False])
def test_nothing_is_committed_after_the_lease_is_lost(client, broker, proxy, queue, name, is_told):
    proxy.blocked = "/extend"
    broker.push(queue, 1)
    client.work(queue, concurrency=1, lease=1)
    job = client.next_job()
    wait_until(lambda: broker.api("GET", f"pop/queue/{queue}?leaseSeconds={LONG_LEASE}"))
    if is_told:
        proxy.blocked = None
        wait_until(job.is_cancelled)
    job.finish(step(name, 1))
    client.wait_for_log("lost the lease")
    broker.push(queue, 2, partition="other")
    client.expect_job(2)
    assert effects(broker, name) == ([], None, False)
    assert (broker.depth(queue)["pending"], broker.dead_letters(queue)) == (2, [])


def test_sigterm_finishes_running_jobs_and_gives_back_the_others(client, broker, queue, name):
    job = start_batch(client, broker, queue, 1, 2, 3)
    # The end of this service shows that the signal has been handled.
    client.serve(name, concurrency=1)
    client.process.terminate()
    wait_until(lambda: not broker.api("GET", f"ephemeral/queues/{name}/members")["members"])
    assert client.kv.get(name, "key") is None, "a running handler can still read"
    job.finish(step(name, 1))
    assert client.process.wait(LONG) == 0
    assert not job.is_cancelled()
    assert effects(broker, name) == ([1], 1, True)
    assert [message["data"] for message in broker.api("GET", f"pop/queue/{queue}?batch=10")["messages"]] == [2, 3]


def test_idle_worker_exits_without_waiting_for_its_pops(client, broker, queue, name):
    client.work(queue, concurrency=4)
    client.ephemeral.work(name, concurrency=4)
    wait_until(lambda: broker.depth(queue)["waiting"] and client.ephemeral.depth(name)["waiting"])
    with broker.frozen():
        client.process.terminate()
        assert client.process.wait(LONG) == 0
    assert client.logs == [], "no pop has timed out"


def test_close_gives_back_a_job_that_does_not_end(client, broker, queue):
    broker.push(queue, 1)
    client.work(queue, concurrency=1, lease=LONG_LEASE)
    job = client.next_job()
    client.close_worker(timeout=0.1)
    wait_until(job.is_cancelled)
    assert wait_until(lambda: broker.api("GET", f"pop/queue/{queue}"))["messages"][0]["data"] == 1


@pytest.mark.parametrize("outage", ["broker", "postgres", "pops"])
def test_outage_is_logged_once_and_work_resumes(client, broker, postgres, proxy, queue, name, outage):
    broker.push(queue, 1, partition="a")
    broker.push(queue, 1, partition="b")
    client.work(queue, concurrency=2 if outage == "pops" else 3)
    jobs = [client.next_job(), client.next_job()]
    with paused(broker, "pops") if outage == "pops" else killed(broker if outage == "broker" else postgres):
        end = time.monotonic() + OUTAGE_S
        jobs[0].finish(step(name, 1))
        client.wait_for_log("retrying")
        attempts = proxy.connections + len(proxy.requests)
        wait_until(lambda: proxy.connections + len(proxy.requests) >= attempts + 3)
        time.sleep(max(0, end - time.monotonic()))
    broker.wait_until_healthy()
    jobs[1].finish(step(name, 1))
    broker.push(queue, 2, partition="c")
    client.expect_job(2).finish()
    assert_completed(broker, queue)
    assert broker.stored(name) == [1, 1]
    assert len(client.logs) == 1, client.logs


def test_step_is_applied_once_if_its_response_is_lost(client, broker, proxy, queue, name):
    broker.configure(name, dedupWindowSeconds=0)
    job = start_batch(client, broker, queue, 1, 2, 3)
    # The lease outlasts the first steps of a batch, and ends with the last.
    for number in (1, 2, 3):
        job = job if number == 1 else client.expect_job(number)
        proxy.lose_response("/transaction")
        job.finish(step(name, number))
    wait_until(lambda: sum("either committed" in line and "outcome_unknown" in line for line in client.logs) == 3)
    assert_completed(broker, queue)
    assert broker.stored(name) == [1, 2, 3]


def test_failure_counts_once_if_its_response_is_lost(client, broker, proxy, queue):
    broker.configure(queue, retryLimit=1)
    broker.push(queue, 1)
    client.work(queue, concurrency=1, lease=LONG_LEASE)
    proxy.lose_response("/ack|/transaction")
    client.next_job().finish(error="failed")
    client.next_job().finish()
    assert_completed(broker, queue)


def test_job_runs_if_the_response_to_its_pop_is_lost(client, broker, proxy, queue):
    client.work(queue, concurrency=1, lease=1)
    proxy.lose_response("/pop/", containing=b"the payload")
    broker.push(queue, "the payload")
    client.expect_job("the payload")


def test_workers_hold_only_the_partitions_that_they_work_on(connect, broker, queue):
    def leased():
        return {each["partition"] for each in broker.depth(queue)["partitions"] if each["processing"]}

    seen = {partition: [] for partition in "abcdef"}
    for partition in seen:
        broker.push(queue, *range(8), partition=partition)
    workers = [connect(), connect()]
    # Both report their jobs here.
    started = workers[1].jobs = workers[0].jobs
    running = []
    for worker in workers:
        worker.work(queue, concurrency=2, lease=LONG_LEASE)
    while unfinished := sum(len(payloads) < 8 for payloads in seen.values()):
        while len(running) < min(4, unfinished):
            running.append(started.get(timeout=LONG))
        assert all(sum(job.client is worker for job in running) <= 2 for worker in workers)
        assert len({job.partition for job in running}) == len(running)
        wait_until(lambda: leased() == {job.partition for job in running})
        assert started.empty()
        # The first job is slow: it ends after all other partitions.
        job = running.pop(min(1, len(running) - 1))
        seen[job.partition].append(job.payload)
        job.finish()
    assert all(payloads == list(range(8)) for payloads in seen.values()), seen
    assert_completed(broker, queue)


def test_busy_partition_does_not_starve_another(client, broker, queue):
    def other_partition_runs():
        job = client.next_job()
        broker.push(queue, "busy")
        job.finish()
        return job.payload == "other"

    broker.push(queue, *["busy"] * 5)
    client.work(queue, concurrency=1)
    assert not other_partition_runs()
    broker.push(queue, "other", partition="other")
    wait_until(other_partition_runs)


def test_rest_of_a_slow_batch_is_released_without_counting_a_delivery(client, broker, proxy, queue):
    broker.configure(queue, maxDeliveries=5)
    job = start_batch(client, broker, queue, 1, 2)
    proxy.requests.clear()
    time.sleep(1.1)
    job.finish()
    assert client.expect_job(2).attempt == 1
    assert proxy.count("/ack") >= 2, "one completes the first job, and one releases the second"


def test_new_group_starts_at_the_oldest_message(client, broker, queue):
    broker.push(queue, 1, 2)
    for group in ("billing", "audit"):
        client.work(queue, concurrency=1, group=group)
        client.expect_job(1).finish()
        client.expect_job(2).finish()
    assert_completed(broker, queue)


def test_job_built_by_hand_records_its_writes(client, proxy):
    job = client.build_job({"id": 7}, Writes().push("receipts", 7, partition="a").delete("carts", "7"), partition="7")
    assert (job["payload"], job["partition"], job["attempt"]) == ({"id": 7}, "7", 1)
    assert job["writes"] == [
        {"op": "push", "queue": "receipts", "payload": 7, "partition": "a"},
        {"op": "delete", "namespace": "carts", "key": "7"},
    ]
    assert proxy.connections == 0


def test_ephemeral_worker_pops_only_for_free_slots(client, broker, name):
    def depth():
        return broker.api("GET", f"ephemeral/queues/{name}/depth")

    client.ephemeral.configure(name, {"leaseSeconds": LONG_LEASE})
    client.ephemeral.push_many(name, [1, 2, 3, 4])
    client.ephemeral.work(name, concurrency=2, group="g")
    slow, failing = client.next_job(), client.next_job()
    assert depth()["pending"] == 2
    failing.finish(error="failed")
    retried = client.expect_job(failing.payload)
    assert (retried.attempt, depth()["pending"]) == (2, 2)
    retried.finish()
    client.expect_job(3).finish()
    client.expect_job(4).finish()
    wait_until(lambda: depth()["waiting"])
    client.process.terminate()
    wait_until(lambda: not depth()["waiting"])
    slow.finish()
    assert client.process.wait(LONG) == 0
    assert depth()["bytes"] == 0
