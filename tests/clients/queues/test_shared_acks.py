"""Jobs whose acks and writes share requests, and the limit of the other requests of a worker."""

import subprocess
import sys

import pytest
from harness import wait_until
from remote import HERE, NODE, Writes
from servers import LONG
from test_workers import LONG_LEASE, assert_completed, start_batch, wait_for_requests

WORKER_REQUESTS_MAX = 64
BACKLOG_WORKERS = {
    "asyncio": [sys.executable, HERE / "backlog_worker.py", "asyncio"],
    "threads": [sys.executable, HERE / "backlog_worker.py", "threads"],
    "javascript": [NODE, HERE / "backlog_worker.mjs"],
}


def start_jobs(client, broker, queue, count):
    """Returns that many running jobs, each of its own partition."""
    for number in range(count):
        broker.push(queue, number, partition=str(number))
    client.work(queue, concurrency=count, group="g", lease=LONG_LEASE)
    return [client.next_job() for _ in range(count)]


def finish_behind_held_ack(proxy, first, *others):
    """Finishes the other jobs while the ack of the first waits in the proxy."""
    proxy.held = "/ack"
    first.finish()
    wait_until(lambda: proxy.count("/ack"))
    for job in others:
        job.finish()
    # The response to this command follows the end of those handlers, except for blocking ones.
    first.client.http("GET", "/livez", None, timeout=LONG)


@pytest.fixture(params=BACKLOG_WORKERS)
def run_backlog(request, broker, proxy, queue):
    """Runs a job for each of the given `Writes`."""

    def run(jobs):
        # As with hashed partitions, each job also needs a pop.
        items = [{"queue": queue, "partition": str(n), "payload": writes} for n, writes in enumerate(jobs)]
        broker.api("POST", "push", {"items": items})
        subprocess.run([*BACKLOG_WORKERS[request.param], proxy.url, queue, str(len(jobs))], check=True, timeout=LONG)
        assert broker.depth(queue)["pending"] == 0

    return run


def test_backlog_takes_few_requests_per_job(run_backlog, proxy):
    run_backlog([Writes()] * 2000)
    assert len(proxy.requests) <= 0.15 * 2000


def test_jobs_with_writes_share_commits_and_apply_once_if_one_is_not_confirmed(run_backlog, broker, proxy, name):
    broker.configure(name, dedupWindowSeconds=0)
    proxy.lose_response("/transaction", containing=b'"index":3')
    run_backlog([Writes().push(name, n, partition="p").delete(name, str(n)) for n in range(1000)])
    assert sorted(broker.stored(name, "p")) == list(range(1000))
    assert len(proxy.requests) <= 0.5 * 1000


def test_jobs_that_end_together_get_the_outcome_of_their_own_writes(run_backlog, broker, queue, name):
    def logged(number):
        return Writes().push(name, number, partition="log")

    # No other write fails beside these, so only the library can keep a pair apart.
    pairs = [Writes().push(name, n // 2, partition="pairs", key=str(n // 2)) for n in range(150)]
    counted = [logged("counted").incr(name, "count", ttl=3600)] * 10
    marked = [logged("marked").once(name, "marker", ttl=3600)] * 10
    invalid = [logged("invalid").delete("NOT VALID", "key"), logged("valid")] * 5
    run_backlog(pairs + counted + marked + invalid)
    assert sorted(broker.stored(name, "pairs")) == list(range(75))
    assert sorted(broker.stored(name, "log")) == ["counted"] * 10 + ["marked"] + ["valid"] * 5
    assert broker.value(name, "count") == 10
    assert len(broker.dead_letters(queue)) == 75 + 5


def test_last_ack_of_a_batch_pops_the_next_whose_lease_is_extended(client, broker, proxy, queue):
    broker.push(queue, 1, partition="a")
    client.work(queue, concurrency=1, lease=3)
    first = client.expect_job(1)
    broker.push(queue, 2, partition="b")
    proxy.blocked = "/pop/"
    first.finish()
    second = client.expect_job(2)
    wait_for_requests(proxy, "/extend", 1)
    second.finish()
    assert_completed(broker, queue)


def test_ack_that_pops_waits_longer_than_other_requests(client, broker, proxy, queue, name):
    broker.push(queue, 1, partition="a")
    client.work(queue, concurrency=1, lease=LONG_LEASE)
    first = client.expect_job(1)
    broker.push(queue, 2, partition="b")
    proxy.held = "/ack/next|/push"
    first.finish()
    wait_until(lambda: proxy.count("/ack/next"))
    client.push.begin(name, 1, timeout=LONG)
    wait_until(lambda: proxy.count("/push") > 1)
    assert proxy.count("/ack/next") == 1
    proxy.held = None
    assert client.expect_job(2).attempt == 1


def test_each_job_gets_the_result_of_its_own_ack(client, broker, proxy, queue):
    jobs = start_jobs(client, broker, queue, 4)
    lost = jobs[2]
    broker.api("POST", f"consumer-groups/g/queues/{queue}/partitions/{lost.partition}/seek", {"toEnd": True})
    finish_behind_held_ack(proxy, *jobs)
    proxy.held = None
    client.wait_for_log(lost.key)
    assert_completed(broker, queue)
    client.close_worker()
    assert [job for job in jobs if job.key in "".join(client.logs)] == [lost]


def test_rejected_request_spends_no_retry(client, broker, proxy, queue):
    proxy.unknown_fields = [b"acknowledgments"]
    for job in start_jobs(client, broker, queue, 3):
        job.finish()
    assert_completed(broker, queue)
    assert proxy.count("/ack") and client.jobs.empty()
    assert all("retrying" in line for line in client.logs), client.logs


def test_job_completes_once_if_the_response_to_its_ack_is_lost(client, broker, proxy, queue):
    first = start_batch(client, broker, queue, 1, 2)
    # The lease outlasts the first job, so the broker can confirm its ack. It ends with the last.
    proxy.lose_response("/ack")
    first.finish()
    last = client.expect_job(2)
    proxy.lose_response("/ack")
    last.finish()
    client.wait_for_log(f"job {last.key} was either committed")
    assert first.key not in "".join(client.logs)
    assert_completed(broker, queue)
    assert client.jobs.empty()


def test_job_keeps_its_slot_until_its_ack_and_sigterm_waits_for_that(client, broker, proxy, queue, name):
    jobs = start_jobs(client, broker, queue, 3)
    broker.push(queue, "waiting")
    # The end of this service shows that the signal has been handled.
    client.serve(name, concurrency=1)
    finish_behind_held_ack(proxy, *jobs)
    client.process.terminate()
    wait_until(lambda: not broker.api("GET", f"ephemeral/queues/{name}/members")["members"])
    assert broker.depth(queue)["processing"] == 3
    proxy.held = None
    assert client.process.wait(LONG) == 0
    assert (broker.depth(queue)["pending"], broker.depth(queue)["processing"]) == (1, 0)
    assert client.jobs.empty()


def test_close_times_out_while_acks_wait(client, broker, proxy, queue):
    finish_behind_held_ack(proxy, *start_jobs(client, broker, queue, 3))
    client.close_worker(timeout=0.1)
    client.wait_for_log("close timed out; unfinished jobs: 3")
    client.process.terminate()
    proxy.held = None
    assert client.process.wait(LONG) == 0
    assert all("close timed out" in line or "retrying" in line for line in client.logs), client.logs
    assert broker.dead_letters(queue) == []


def test_close_does_not_release_a_job_whose_ack_is_in_progress(client, broker, proxy, queue):
    [job] = start_jobs(client, broker, queue, 1)
    proxy.held = "/ack/next"
    job.finish()
    wait_until(lambda: proxy.count(proxy.held))
    client.close_worker(timeout=0)
    assert not proxy.count("/ack/batch")
    proxy.held = None
    assert_completed(broker, queue)


def test_requests_that_are_not_shared_are_limited(client, broker, proxy, name):
    count = WORKER_REQUESTS_MAX + 20
    broker.configure(name, retryLimit=0)
    client.push_many(name, [{"payload": number, "partition": str(number)} for number in range(count)])
    client.work(name, concurrency=count, lease=4)
    jobs = [client.next_job() for _ in range(count)]
    proxy.held = "/ack|/transaction"
    # A job with a raw operation commits alone.
    writes = Writes().push(f"{name}-results", 1).kv({"op": "get", "ns": name, "key": "key"})
    for job in jobs:
        job.finish(writes, error="declined" if job.payload % 2 else None)
    wait_until(lambda: proxy.count(proxy.held) >= WORKER_REQUESTS_MAX)
    wait_for_requests(proxy, "/extend", 1)
    sent = proxy.count(proxy.held)
    # On a busy machine, a held request can time out, and another then takes its place.
    assert sent == WORKER_REQUESTS_MAX or "retrying" in "".join(client.logs)
    proxy.held = None
    broker.wait_until_consumed(name)
    assert len(broker.dead_letters(name)) == len(broker.stored(f"{name}-results")) == count / 2
