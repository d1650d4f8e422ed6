"""An operator skips or retries one of several jobs that share a lease."""

import pytest
from harness import wait_until
from test_workers import assert_completed, effects, step, wait_for_requests

# The shortest with which a busy machine still renews a lease in time.
LEASE_S = 6
ACK_FIELDS = "transactionId", "partitionId", "leaseId"
GROUP = "__QUEUE_MODE__"


def blocker(broker, queue, partition):
    [row] = broker.api("GET", f"consumer-groups/{GROUP}/queues/{queue}/blockers?partition={partition}")["blockers"]
    return row


def unblock(broker, queue, action, partition, ends_lease=True):
    row = blocker(broker, queue, partition)
    body = {name: row[name] for name in ("partitionId", "offset", "leaseId")[: 3 if ends_lease else 2]}
    return broker.api("POST", f"consumer-groups/{GROUP}/queues/{queue}/{action}", body)


def start_jobs(client, broker, queue, partitions, batch_size=1):
    """Returns the first job of each partition, once one pop has leased all. The payloads are "a0", "a1" and so on."""
    # The broker enlarges the batches of a group that is fast.
    broker.push(queue, *range(100), partition="warm-up")
    while popped := broker.api("GET", f"pop/queue/{queue}?autopilot=true&leaseSeconds={LEASE_S}"):
        acks = [{name: message[name] for name in ACK_FIELDS} for message in popped["messages"]]
        broker.api("POST", "ack/batch", {"acknowledgments": acks})
    items = [{"queue": queue, "partition": p, "payload": f"{p}{n}"} for p in partitions for n in range(batch_size)]
    broker.api("POST", "push", {"items": items})
    client.work(queue, concurrency=len(partitions), lease=LEASE_S)
    jobs = {job.partition: job for job in (client.next_job() for _ in partitions)}
    assert broker.depth(queue)["processing"] == len(items)
    assert len({blocker(broker, queue, partition)["leaseId"] for partition in partitions}) == 1
    return jobs


def test_only_the_skipped_and_the_retried_job_are_cancelled(client, broker, queue, name):
    jobs = start_jobs(client, broker, queue, "abcd")
    unblock(broker, queue, "skip", "a")
    unblock(broker, queue, "retry", "b")
    for partition in "ab":
        wait_until(jobs[partition].is_cancelled)
        jobs[partition].finish(step(name, partition))
    client.expect_job("b0").finish()
    for partition in "cd":
        jobs[partition].finish()
    broker.wait_until_consumed(queue)
    assert client.cancelled == {jobs["a"].id, jobs["b"].id}
    assert [letter["data"] for letter in broker.dead_letters(queue)] == ["a0"]
    assert effects(broker, name) == ([], None, False)


@pytest.mark.parametrize("end", ["is_cancelled", "fails", "succeeds"])
def test_rest_of_a_batch_runs_after_a_skip_that_keeps_the_lease(client, broker, queue, name, end):
    jobs = start_jobs(client, broker, queue, "ab", batch_size=3)
    for still_leased in 2, 1:
        assert unblock(broker, queue, "skip", "a", ends_lease=False)["stillLeased"] == still_leased
    if end == "is_cancelled":
        wait_until(jobs["a"].is_cancelled)
    jobs["a"].finish(step(name, 1), error="declined" if end == "fails" else None)
    # The other job keeps the lease from expiring.
    client.expect_job("a2").finish()
    wait_until(lambda: broker.depth(queue)["pending"] == 3)
    assert not jobs["b"].is_cancelled()
    assert effects(broker, name) == ([], None, False)


def test_renewal_that_overtakes_the_response_to_an_ack_cancels_nothing(client, broker, proxy, queue, name):
    jobs = start_jobs(client, broker, queue, "ab")
    proxy.held_response = b'"type":"ack"'
    jobs["a"].finish(step(name, 1))
    wait_until(lambda: proxy.has_held_response)
    wait_for_requests(proxy, "/extend", 2)
    proxy.held_response = b""
    jobs["b"].finish()
    assert_completed(broker, queue)
    client.close_worker()
    assert client.cancelled == set()
    assert not [line for line in client.logs if "lost the lease" in line]
    assert effects(broker, name) == ([1], 1, True)
