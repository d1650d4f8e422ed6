"""Ephemeral jobs that outlast their lease, and the acks that ephemeral workers share."""

from typing import Any

import pytest
from harness import wait_until
from remote import RemoteClient, RemoteJob
from servers import Broker, Proxy
from test_shared_acks import finish_behind_held_ack
from test_workers import LONG_LEASE


def depth(broker: Broker, queue: str) -> dict[str, Any]:
    return broker.api("GET", f"ephemeral/queues/{queue}/depth")


def start_job(client: RemoteClient, queue: str, concurrency: int) -> RemoteJob:
    """Returns a running job whose first lease is short. Any later lease outlasts the test."""
    client.ephemeral.configure(queue, {"leaseSeconds": 1, "retryLimit": 1000})
    client.ephemeral.push(queue, "slow")
    client.ephemeral.work(queue, concurrency=concurrency)
    job = client.expect_job("slow")
    client.ephemeral.configure(queue, {"leaseSeconds": LONG_LEASE, "retryLimit": 1000})
    return job


def assert_completed_without_another_run(client: RemoteClient, broker: Broker, queue: str) -> None:
    client.ephemeral.push(queue, "next")
    client.expect_job("next").finish()
    wait_until(lambda: depth(broker, queue)["bytes"] == 0)
    assert client.jobs.empty()
    assert not any(depth(broker, queue)["drops"].values())


@pytest.mark.parametrize("error", [None, "permanent"])
def test_late_job_runs_once_in_one_slot(client: RemoteClient, broker: Broker, name: str, error: str | None) -> None:
    job = start_job(client, name, concurrency=1)
    wait_until(lambda: depth(broker, name)["pending"])
    job.finish(error=error)
    assert_completed_without_another_run(client, broker, name)


def test_redeliveries_of_a_running_job_take_no_slot(
    client: RemoteClient, broker: Broker, proxy: Proxy, name: str
) -> None:
    client.ephemeral.configure(name, {"leaseSeconds": 1, "retryLimit": 1000})
    client.ephemeral.push(name, "slow")
    client.ephemeral.work(name, concurrency=2)
    job = client.expect_job("slow")
    wait_until(lambda: proxy.count("/pop") >= 4 or not client.jobs.empty())
    client.ephemeral.push(name, "other")
    client.expect_job("other").finish()
    job.finish()
    assert_completed_without_another_run(client, broker, name)


def test_late_failure_ends_the_newest_lease(client: RemoteClient, proxy: Proxy, name: str) -> None:
    job = start_job(client, name, concurrency=2)
    wait_until(lambda: proxy.count("/pop") >= 3 or not client.jobs.empty())
    job.finish(error="failed")
    assert client.expect_job("slow").attempt >= 3


def test_redelivery_before_the_ack_arrives_does_not_run(
    client: RemoteClient, broker: Broker, proxy: Proxy, name: str
) -> None:
    proxy.held = "/ack"
    start_job(client, name, concurrency=3).finish()
    wait_until(lambda: proxy.count("/pop") >= 3)
    proxy.held = None
    assert_completed_without_another_run(client, broker, name)


def test_redelivery_that_arrives_after_the_ack_does_not_run(
    client: RemoteClient, broker: Broker, proxy: Proxy, name: str
) -> None:
    proxy.held_response = b'"attempts":2'
    job = start_job(client, name, concurrency=2)
    wait_until(lambda: proxy.has_held_response)
    job.finish()
    wait_until(lambda: client.ephemeral.depth(name)["bytes"] == 0)
    proxy.held_response = b""
    assert_completed_without_another_run(client, broker, name)


def test_late_success_completes_the_delivery_of_another_consumer(
    client: RemoteClient, broker: Broker, name: str
) -> None:
    job = start_job(client, name, concurrency=1)
    wait_until(lambda: client.ephemeral.pop(name, wait=1))
    job.finish()
    assert_completed_without_another_run(client, broker, name)


def test_ack_of_an_earlier_delivery_completes_but_does_not_fail(client: RemoteClient, name: str) -> None:
    client.ephemeral.configure(name, {"leaseSeconds": LONG_LEASE})
    client.ephemeral.push(name, 1)
    first = client.ephemeral.pop(name)
    client.ephemeral.ack(name, first, status="retry")
    assert client.ephemeral.pop(name)
    assert client.ephemeral.ack(name, first, status="failed")[0]["outcome"] == "unknown"
    assert client.ephemeral.ack(name, first)[0]["outcome"] == "acked"


def test_successes_and_failures_share_requests_and_survive_a_lost_response(
    client: RemoteClient, broker: Broker, proxy: Proxy, name: str
) -> None:
    count = 300  # More than one request takes.
    client.ephemeral.configure(name, {"leaseSeconds": LONG_LEASE})
    for partition in "abc":
        client.ephemeral.push_many(name, [partition] * (count // 3), partition=partition)
    client.ephemeral.work(name, concurrency=count)
    jobs = [client.next_job() for _ in range(count)]
    failed = jobs[1::100]
    finish_behind_held_ack(proxy, *(job for job in jobs if job not in failed))
    for job in failed:
        job.finish(error="declined")
    wait_until(lambda: len([line for line in client.logs if "declined" in line]) == len(failed))
    proxy.lose_response("/ack", containing=b"redelivered")
    proxy.held = None
    retries = [client.next_job() for _ in failed]
    assert {(job.key, job.attempt) for job in retries} == {(job.key, 2) for job in failed}
    for job in retries:
        job.finish()
    assert_completed_without_another_run(client, broker, name)
    assert proxy.count("/ack") < count / 3
    assert not [line for line in client.logs if "lost the lease" in line]


def test_close_releases_jobs_in_shared_requests(client: RemoteClient, broker: Broker, proxy: Proxy, name: str) -> None:
    count = 30
    client.ephemeral.configure(name, {"leaseSeconds": LONG_LEASE})
    client.ephemeral.push_many(name, list(range(count)))
    client.ephemeral.work(name, concurrency=count)
    for _ in range(count):
        client.next_job()
    client.close_worker(timeout=0)
    wait_until(lambda: depth(broker, name)["pending"] == count)
    assert proxy.count("/ack") < count / 3
