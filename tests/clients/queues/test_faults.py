"""Workers that are broken, misconfigured or interrupted."""

import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from remote import RemoteError
from servers import HOST, eventually
from test_workers import LONG_LEASE, effects, paused, step


@pytest.mark.parametrize("kind", ["durable", "ephemeral"])
def test_worker_whose_jobs_all_fail_delays_its_pops(client, queue, kind):
    queues = client if kind == "durable" else client.ephemeral
    queues.push_many(queue, [{"payload": number} for number in range(10)])
    queues.work(queue, concurrency=1)
    for _ in range(9):
        job = client.next_job()
        failed_at = time.monotonic()
        job.finish(error="broken")
    client.next_job()
    assert time.monotonic() - failed_at > 0.3


def test_close_reports_and_gives_back_a_job_that_cannot_commit(client, broker, queue, name):
    broker.push(queue, 1)
    client.work(queue, concurrency=1, lease=LONG_LEASE)
    with paused(broker, "kv"):
        client.next_job().finish(step(name, 1))
        client.wait_for_log("retrying")
        client.close_worker(timeout=0.1)
        assert eventually(lambda: broker.api("GET", f"pop/queue/{queue}"))["messages"][0]["data"] == 1
    client.wait_for_log("close timed out; unfinished jobs: 1")


def test_losing_one_partition_of_a_lease_does_not_affect_the_other(client, broker, queue, name):
    client.work(queue, concurrency=2, group="g", lease=4)
    client.push_many(queue, [{"payload": 1, "partition": partition} for partition in "ab"])
    lost, kept = client.next_job(), client.next_job()
    broker.api("POST", f"consumer-groups/g/queues/{queue}/partitions/{lost.partition}/seek", {"toEnd": True})
    kept.finish(step(name, "kept"))
    eventually(lost.is_cancelled)
    lost.finish(step(name, "lost"))
    client.close_worker()
    assert effects(broker, name) == (["kept"], "kept", True)


def test_web_page_is_not_taken_for_a_result(connect, broker, queue):
    class Page(BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<p>Maintenance</p>")

        do_POST = do_GET

    with ThreadingHTTPServer((HOST, 0), Page) as server:
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        urls = f"http://{HOST}:{server.server_port},{broker.url}"
        producer, worker = connect(QUEEN_URL=urls), connect(QUEEN_URL=urls)
        assert producer.http("GET", "/") == "<p>Maintenance</p>"
        producer.push(queue, 1)
        assert broker.stored(queue) == [1]
        worker.work(queue, concurrency=1)
        worker.expect_job(1)
        worker.wait_for_log("not from a broker")
        server.shutdown()


def test_work_explains_how_to_choose_concurrency(client, queue):
    for work in (client.work, client.ephemeral.work):
        with pytest.raises(RemoteError, match="concurrency is required: set it to the number of handlers"):
            work(queue)
