"""Workers that are broken, misconfigured or interrupted."""

import threading
import time
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from harness import HOST, wait_until
from queen_rpc import ApplicationError, SyncClient
from remote import RemoteError, Writes
from servers import LONG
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
        assert wait_until(lambda: broker.api("GET", f"pop/queue/{queue}"))["messages"][0]["data"] == 1
    client.wait_for_log("close timed out; unfinished jobs: 1")


def test_losing_one_partition_of_a_lease_does_not_affect_the_other(client, broker, queue, name):
    client.work(queue, concurrency=2, group="g", lease=4)
    client.push_many(queue, [{"payload": 1, "partition": partition} for partition in "ab"])
    lost, kept = client.next_job(), client.next_job()
    broker.api("POST", f"consumer-groups/g/queues/{queue}/partitions/{lost.partition}/seek", {"toEnd": True})
    kept.finish(step(name, "kept"))
    wait_until(lost.is_cancelled)
    lost.finish(step(name, "lost"))
    client.close_worker()
    assert effects(broker, name) == (["kept"], "kept", True)


@contextmanager
def fixed_response(status, content_type, body):
    """Yields the URL of a server that gives this response to every request."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.wfile.write(f"HTTP/1.0 {status}\r\nContent-Type: {content_type}\r\n\r\n{body}".encode())

        do_POST = do_GET

    with ThreadingHTTPServer((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield f"http://{HOST}:{server.server_port}"
        finally:
            server.shutdown()


def test_failover_passes_a_broker_that_cannot_reach_the_owner(connect, broker, proxy, name):
    proxy.reject("/push", 503, {"error": "no link", "code": "ephemeral_forward_failed", "reason": "not_executed"})
    client = connect(QUEEN_URL=f"{proxy.url},{broker.url}")
    assert client.ephemeral.push(name, 1, timeout=LONG)["pushed"] == 1
    assert proxy.count("/push") == 1


def test_error_text_does_not_make_an_error_permanent(client, proxy, name):
    proxy.reject("/push", 429, {"error": "the push can never fit", "code": "queue_full"})
    with pytest.raises(RemoteError, match="^queue_full: "):
        client.push(name, 1)


def test_push_that_can_never_fit_fails_its_job(client, broker, queue, name):
    broker.configure(name, maxSize=1)
    with pytest.raises(RemoteError, match="^permanent queue_full: "):
        client.push_many(name, [{"payload": 1}, {"payload": 2}])
    broker.push(queue, 1)
    client.work(queue, concurrency=1)
    client.next_job().finish(Writes().push(name, 1).push(name, 2))
    [letter] = wait_until(lambda: broker.dead_letters(queue))
    assert "can never fit" in letter["errorMessage"]


def test_http_requests_follow_the_session_to_another_broker(connect, broker, proxy, name):
    proxy.blocked = "/session"
    client = connect(QUEEN_URL=f"{proxy.url},{broker.url}")
    client.http("GET", "/livez", None, timeout=LONG)
    client.serve(name, concurrency=1)
    client.http("GET", "/livez", None, timeout=LONG)
    assert proxy.count("/livez") == 1


@pytest.mark.parametrize(("content_type", "expected"), [("application/json", [1]), ("text/plain", "[1]")])
def test_response_may_have_a_byte_order_mark(connect, content_type, expected):
    with fixed_response("200 OK", content_type, "\ufeff[1]") as url:
        assert connect(QUEEN_URL=url).http("GET", "/") == expected


def test_web_page_is_not_taken_for_a_result(connect, broker, queue):
    with fixed_response("200 OK", "text/html", "<p>Maintenance</p>") as url:
        urls = f"{url},{broker.url}"
        producer, worker = connect(QUEEN_URL=urls), connect(QUEEN_URL=urls)
        assert producer.http("GET", "/") == "<p>Maintenance</p>"
        producer.push(queue, 1)
        assert broker.stored(queue) == [1]
        worker.work(queue, concurrency=1)
        worker.expect_job(1)


def test_gateway_response_is_not_taken_for_an_error_of_the_broker(connect, broker, queue):
    bodies = [
        '{"code": 504, "message": "timed out"}',
        '{"code": 504, "error": "timed out", "permanent": true}',
        '{"code": "gateway_timeout", "message": "timed out"}',
    ]
    with ExitStack() as stack:
        urls = [stack.enter_context(fixed_response("504 Gateway Timeout", "application/json", body)) for body in bodies]
        # After each of these errors, a client moves to its next URL.
        producer, worker = (connect(QUEEN_URL=",".join([*urls, *urls, broker.url])) for _ in range(2))
        for _ in urls:
            with pytest.raises(RemoteError, match="^outcome_unknown: .*not from a broker"):
                producer.http("POST", "/api/v1/push", {"items": [{"queue": queue, "payload": "not resent"}]})
        producer.push(queue, "resent", timeout=LONG)
        worker.work(queue, concurrency=1)
        worker.expect_job("resent")


def test_errors_with_an_empty_message_or_after_a_resend_name_their_cause(client, broker, proxy, name):
    with SyncClient(broker.url) as peer:
        peer.serve(name, lambda _: ApplicationError("sold_out", ""), concurrency=1)
        with pytest.raises(RemoteError, match="^handler_error: "):
            client.http("POST", "/api/v1/ephemeral/request", {"queue": name, "payload": 1}, timeout=LONG)
    proxy.lose_response("/transaction", then=lambda: broker.api("DELETE", f"kv/{name}/key"))
    with pytest.raises(RemoteError, match="^outcome_unknown: .*the resend failed with duplicate"):
        client.commit(Writes().once(name, "key", ttl=3600).push(name, 1), timeout=LONG)


def test_session_passes_a_gateway_that_sends_its_own_error_response(connect, broker, name):
    with fixed_response("404 Not Found", "application/json", '{"code": 404, "message": "no route"}') as url:
        connect(QUEEN_URL=f"{url},{broker.url}").serve(name, concurrency=1)
        with pytest.raises(RemoteError, match="^unavailable: "):
            connect(QUEEN_URL=url).request(name, 1, timeout=0.5)


def test_work_explains_how_to_choose_concurrency(client, queue):
    for work in (client.work, client.ephemeral.work):
        with pytest.raises(RemoteError, match="concurrency is required: set it to the number of handlers"):
            work(queue)
