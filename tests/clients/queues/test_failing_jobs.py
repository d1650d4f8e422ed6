"""Jobs that fail, hang, or crash their worker."""

import time
from zlib import crc32

from harness import wait_until
from remote import Writes
from test_workers import LONG_LEASE, assert_completed, effects, start_batch, step, wait_for_requests


def make_suspects(broker, queue, *payloads):
    """Pushes jobs that count as having had four expired leases, each to a partition of its name."""
    for payload in payloads:
        broker.push(queue, payload, partition=payload)
        for _ in range(4):
            [message] = broker.api("GET", f"pop/queue/{queue}/partition/{payload}")["messages"]
            broker.api("POST", f"lease/{message['leaseId']}/extend", {"expiredLeases": {message["partitionId"]: 4}})
            ack = {name: message[name] for name in ("transactionId", "partitionId", "leaseId")}
            broker.api("POST", "ack", ack | {"status": "retry"})


def test_job_is_retried_twenty_times_by_default(client, broker, name):
    broker.configure(name, retryDelay=0)
    client.push(name, "bad", partition="orders", key="order-7")
    client.work(name, concurrency=1, lease=LONG_LEASE)
    attempts = 0
    while attempts < 21:
        job = client.next_job()
        if job.payload == "bad":
            attempts += 1
            # A success keeps the worker from delaying its pops.
            broker.push(name, "good", partition="other")
        job.finish(error="declined" if job.payload == "bad" else None)
    [letter] = wait_until(lambda: broker.dead_letters(name))
    assert letter["retryCount"] == 20
    client.wait_for_log("attempt 21")
    [line] = [text.splitlines()[0] for text in client.logs if "attempt 21" in text]
    assert all(part in line for part in (name, "orders", "order-7", "Error: declined")), line


def test_invalid_jobs_do_not_delay_a_worker_if_retries_last_long(client, broker, name):
    def good_job_runs():
        # With the worker's delay, each would take most of a second, which outlasts `wait_until`.
        while not client.jobs.empty():
            if (job := client.next_job()).payload == "good":
                return True
            job.finish(error="invalid")

    client.push_many(name, [{"payload": "invalid", "partition": str(number)} for number in range(150)])
    client.push(name, "good", partition="last")
    client.work(name, concurrency=8, lease=LONG_LEASE)
    wait_until(good_job_runs)


def test_permanent_error_skips_the_retries(client, broker, name):
    queue = f"{name}-jobs"
    for queues in (client, client.ephemeral):
        for payload in ("bad", "next"):
            queues.push(queue, payload, partition="a")
        queues.work(queue, concurrency=1)
        client.expect_job("bad").finish(step(name, 1) if queues is client else (), error="permanent")
        client.expect_job("next").finish()
    [letter] = broker.dead_letters(queue)
    assert (letter["data"], letter["errorMessage"], letter["retryCount"]) == ("bad", "permanent", 0)
    assert effects(broker, name) == ([], None, False)


def test_jobs_without_a_partition_run_in_parallel(client, broker, queue):
    keys = ["pushed", "é\U0001f41d", "timer", "in a step", "timer of a step"]
    assert [client.push(queue, keys[0], key=keys[0])["status"] for _ in range(2)] == ["queued", "duplicate"]
    client.push_many(queue, [{"payload": keys[1], "key": keys[1]}])
    client.schedule(queue, keys[2], key=keys[2], delay=0)
    client.commit(Writes().push(queue, keys[3], key=keys[3]).schedule(queue, keys[4], key=keys[4], delay=0))
    client.work(queue, concurrency=len(keys))
    jobs = [client.next_job() for _ in keys]
    # Other releases rely on these names to deduplicate.
    assert {job.payload: job.partition for job in jobs} == {key: f"auto-{crc32(key.encode()) % 16384}" for key in keys}


def test_suspect_runs_alone_among_the_workers_of_its_client(client, broker, queue, name):
    make_suspects(broker, queue, "first", "second")
    client.ephemeral.configure(name, {"leaseSeconds": LONG_LEASE})
    client.ephemeral.work(name, concurrency=2)
    client.work(name, concurrency=2, lease=LONG_LEASE)
    broker.push(name, "running", partition="a")
    job = client.expect_job("running")
    client.work(queue, concurrency=8, lease=LONG_LEASE)
    client.wait_for_log("must run alone")
    broker.push(name, "durable", partition="b")
    client.ephemeral.push(name, "ephemeral")
    client.kv.get(name, "key")
    assert client.jobs.empty()
    job.finish()
    payloads = []
    for _ in range(4):
        job = client.next_job()
        payloads.append(job.payload)
        client.kv.get(name, "key")
        assert client.jobs.empty() or job.payload in ("durable", "ephemeral")
        job.finish()
    assert payloads[0] == "first" and sorted(payloads[1:]) == ["durable", "ephemeral", "second"]
    assert_completed(broker, queue)


def test_job_that_ends_its_process_is_dead_lettered(connect, broker, queue):
    make_suspects(broker, queue, "bad", "good")
    crashes = 0
    while broker.depth(queue)["pending"]:
        client = connect()
        client.work(queue, concurrency=8, lease=2)

        def has_ended(client=client):
            nonlocal crashes
            while not client.jobs.empty():
                if (job := client.next_job()).payload == "bad":
                    crashes += 1
                    return True
                job.finish()
            return not broker.depth(queue)["pending"]

        wait_until(has_ended)
        client.kill()
        assert crashes <= 3
    [letter] = broker.dead_letters(queue)
    assert letter["data"] == "bad" and "crashes or blocks its worker" in letter["errorMessage"]


def test_timed_out_handler_keeps_its_slot_and_lease_until_it_ends(client, broker, proxy, queue, name):
    broker.push(queue, "hangs")
    client.work(queue, concurrency=1, lease=12, timeout=0.5)
    job = client.expect_job("hangs")
    broker.push(queue, "waits", partition="other")
    wait_until(job.is_cancelled)
    client.wait_for_log("has not stopped")
    wait_for_requests(proxy, "/extend", 1)
    assert (broker.depth(queue)["processing"], broker.dead_letters(queue)) == (1, [])

    make_suspects(broker, f"{name}-other", "suspect")
    client.work(f"{name}-other", concurrency=1)
    client.expect_job("suspect").finish()

    job.finish(step(name, 1))
    client.expect_job("waits")
    [letter] = broker.dead_letters(queue)
    assert letter["data"] == "hangs" and "timed out" in letter["errorMessage"]
    assert effects(broker, name) == ([], None, False)


def test_close_does_not_give_back_a_job_that_ignores_its_timeout(client, broker, queue):
    broker.push(queue, "hangs")
    client.work(queue, concurrency=1, lease=LONG_LEASE, timeout=0.5)
    wait_until(client.next_job().is_cancelled)
    client.close_worker(timeout=0.1)
    assert broker.depth(queue)["processing"] == 1


def test_crash_counts_first_against_a_suspect_that_ignores_its_timeout(client, broker, queue, name):
    for each, timeout in (queue, 0.5), (name, 3600):
        make_suspects(broker, each, "suspect")
        client.work(each, concurrency=1, lease=12, timeout=timeout)
        client.next_job()
    client.kill()
    pops = [broker.api("GET", f"pop/queue/{each}?wait=true") for each in (queue, name)]
    assert [pop["messages"][0]["expiredLeases"] for pop in pops] == [5, 4]


def test_ephemeral_job_is_retried_after_its_timeout(client, name):
    client.ephemeral.configure(name, {"leaseSeconds": LONG_LEASE})
    client.ephemeral.push(name, 1)
    client.ephemeral.work(name, concurrency=1, timeout=0.1)
    job = client.next_job()
    wait_until(job.is_cancelled)
    job.finish()
    assert client.next_job().attempt == 2


def test_worker_fetches_fewer_jobs_after_it_has_returned_some(client, broker, queue):
    job = start_batch(client, broker, queue, 1, 2, 3)
    broker.push(queue, *range(4, 100))
    time.sleep(1.1)
    job.finish()
    client.expect_job(2)
    assert broker.depth(queue)["processing"] == 1


def test_rejected_failure_is_reported_and_not_resent(client, broker, proxy, queue):
    proxy.unknown_fields = [b"defaultRetryLimit"]
    broker.push(queue, "bad")
    client.work(queue, concurrency=1, lease=LONG_LEASE)
    client.expect_job("bad").finish(error="declined")
    client.wait_for_log("cannot ack a job")
    assert proxy.count("/ack") == 1


def test_suspect_does_not_run_if_its_crash_count_is_rejected(client, broker, proxy, queue):
    make_suspects(broker, queue, "suspect")
    proxy.unknown_fields = [b"expiredLeases"]
    client.work(queue, concurrency=1, lease=LONG_LEASE)
    client.wait_for_log("cannot ack a job")
    assert client.jobs.empty()
