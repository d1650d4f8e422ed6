"""A worker for a durable queue. It needs only the standard library.

    python3 examples/worker.py [URL [QUEUE [LEASE_SECONDS]]]

Replace `handle` with your job, and run more processes to work on more partitions at once.
SIGTERM or Ctrl-C stops the worker after its current job. See docs/guides/durable-queues.md.
"""

import http.client
import json
import os
import random
import signal
import sys
import threading
import time
import urllib.error
import urllib.parse
import urllib.request

URL = sys.argv[1] if len(sys.argv) > 1 else "http://127.0.0.1:6632"
QUEUE = sys.argv[2] if len(sys.argv) > 2 else "jobs"
LEASE_SECONDS = int(sys.argv[3]) if len(sys.argv) > 3 else 30
GROUP = "workers"
TOKEN = os.environ.get("QUEEN_TOKEN")
# An idle worker stops when its long poll ends.
POLL_SECONDS = 5

stopping = threading.Event()
stopped_at = None


def handle(job, lease_lost):
    """Runs one job, and raises if it fails. A job can run twice, so make it idempotent."""
    if job.get("fail"):
        raise ValueError("the job asked to fail")
    if lease_lost.wait(job.get("seconds", 0)):
        raise RuntimeError("the lease was lost")


class TemporaryError(Exception):
    """The broker is unreachable, overloaded or without its database."""

    def __init__(self, message, retry_after_seconds=0):
        super().__init__(message)
        self.retry_after_seconds = retry_after_seconds


def log(text):
    print(text, flush=True)


def send(path, body=None, timeout_seconds=POLL_SECONDS + 10):
    """Sends a GET, or a POST if there is a body. Returns the response, or None for a 204."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"Authorization": f"Bearer {TOKEN}"} if TOKEN else {}
    request = urllib.request.Request(f"{URL}/api/v1/{path}", data, headers)
    try:
        try:
            response = urllib.request.urlopen(request, timeout=timeout_seconds)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            text = response.read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        raise TemporaryError(str(error)) from error
    if response.status == 429 or response.status >= 500:
        retry_after = response.headers.get("Retry-After", "")
        seconds = int(retry_after) if retry_after.isdigit() else 0
        raise TemporaryError(f"{response.status} {text}", seconds)
    if response.status >= 400:
        raise RuntimeError(f"{response.status} {text}")
    return json.loads(text) if text else None


def send_with_retries(path, body, should_retry):
    """Like `send`, but retries temporary errors with backoff. Returns None if it gives up."""
    backoff_seconds = 0.1
    while should_retry():
        try:
            return send(path, body)
        except TemporaryError as error:
            log(f"retrying: {error}")
            time.sleep(max(error.retry_after_seconds, backoff_seconds * random.uniform(0.5, 1)))
            backoff_seconds = min(2 * backoff_seconds, 5)
    return None


def pop():
    """Waits for one message. Returns None if the poll ends without one."""
    query = urllib.parse.urlencode(
        {
            "consumerGroup": GROUP,
            "subscriptionMode": "all",
            "batch": 1,
            "leaseSeconds": LEASE_SECONDS,
            "wait": "true",
            "timeout": POLL_SECONDS * 1000,
        }
    )
    path = f"pop/queue/{urllib.parse.quote(QUEUE, safe='')}?{query}"
    response = send_with_retries(path, None, lambda: not stopping.is_set())
    return response["messages"][0] if response and response["messages"] else None


def extend_lease(message, finished, lease_lost):
    """Extends the lease three times per period, so that one failed request does not lose it."""
    path = f"lease/{message['leaseId']}/extend"
    interval_seconds = LEASE_SECONDS / 3
    while not finished.wait(interval_seconds):
        try:
            if not send(path, {"seconds": LEASE_SECONDS}, interval_seconds)["success"]:
                lease_lost.set()
                return
        except (TemporaryError, RuntimeError) as error:
            log(f"cannot extend the lease: {error}")


def ack(message, outcome):
    """Reports the outcome. With the `leaseId`, a resent ack cannot affect another delivery."""
    fields = ["transactionId", "partitionId", "leaseId", "consumerGroup"]
    body = {field: message[field] for field in fields} | outcome
    # The lease outlasts an outage, so only a worker that is stopping gives up.
    deadline = time.monotonic() + LEASE_SECONDS
    results = send_with_retries("ack", body, lambda: not stopping.is_set() or time.monotonic() < deadline)
    name = message["transactionId"]
    # A rejected ack has status 200 too.
    if not results or not results[0]["success"]:
        log(f"{name}: the ack was not confirmed, so the job may run again")
    elif results[0]["dlq"]:
        log(f"{name}: dead-lettered")
    else:
        log(f"{name}: {outcome['status']}")


def process(message):
    log(f"{message['transactionId']}: started")
    finished = threading.Event()
    lease_lost = threading.Event()
    threading.Thread(target=extend_lease, args=(message, finished, lease_lost), daemon=True).start()
    try:
        handle(message["data"], lease_lost)
        outcome = {"status": "completed"}
    except Exception as error:
        outcome = {"status": "failed", "error": str(error)}
    finally:
        finished.set()
    ack(message, outcome)


def stop(number, _frame):
    global stopped_at
    if stopped_at is None:
        stopped_at = time.monotonic()
        stopping.set()
    elif number == signal.SIGINT and time.monotonic() - stopped_at > 0.5:
        # A second Ctrl-C ends the process at once. The delay skips a copy of the first from a launcher.
        os._exit(128 + number)


signal.signal(signal.SIGINT, stop)
signal.signal(signal.SIGTERM, stop)
while not stopping.is_set():
    if message := pop():
        process(message)
log("stopped")
