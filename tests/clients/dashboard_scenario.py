"""A broker with several problems at once, for the dashboard's test and its screenshot.

- Of 63 durable queues, 60 have a backlog and no consumer.
- The worker of the group `billing` on `orders` never acknowledges a message.
- `payments` has 140 dead letters.
- The ephemeral queue `telemetry` is full and rejects pushes.
- 60 clients call the service `pricing`, each with its own inbox.

The broker needs a short QUEEN_STALL_MS, or the problems take minutes to appear.
"""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

from harness import Http

CLIENTS = 60
SERVICE_WORKERS = 3
DEAD_LETTERS = 140
STUCK_MESSAGES = 8130
TELEMETRY_LIMIT = 1000
WORKER_ERROR = "tax service timed out"
POLL_MS = 1000


class Client:
    """Calls the API on one connection, so that the broker counts it as one consumer."""

    def __init__(self, url, headers):
        self.http = Http(url, headers, keep_alive=True)

    def __call__(self, path, body=None, status=None):
        response = self.http.request("POST" if body else "GET", path, body)
        assert response.status < 300 or response.status == status, (path, response.body)
        return response.json()


def push_all(connection, headers, bodies):
    """Pipelines an ephemeral push for each body. Their responses must fit in the socket buffers."""
    head = "POST /api/v1/ephemeral/push HTTP/1.1\r\nhost: queen\r\n"
    head += "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    connection.write(
        "".join(f"{head}content-length: {len(body)}\r\n\r\n{body}" for body in map(json.dumps, bodies)).encode()
    )
    for _ in bodies:
        connection.read_response(201)


def items(queue, count):
    return [{"queue": queue, "payload": {"id": n}} for n in range(count)]


def push(api, queue, count):
    api("push", {"items": items(queue, count)})


def pop(api, queue, group, batch, options=""):
    response = api(f"pop/queue/{queue}?consumerGroup={group}&subscriptionMode=all&batch={batch}{options}")
    return response["messages"] if response else []


def ack(api, group, messages, **result):
    acks = [{key: message[key] for key in ["transactionId", "partitionId", "leaseId"]} | result for message in messages]
    api("ack/batch", {"consumerGroup": group, "acknowledgments": acks})


def create_queues(api):
    push(api, "orders", STUCK_MESSAGES)
    ack(api, "billing", pop(api, "orders", "billing", 1), status="failed", error=WORKER_ERROR)
    push(api, "payments", DEAD_LETTERS)
    ack(api, "ledger", pop(api, "payments", "ledger", DEAD_LETTERS), status="dlq", error="card declined")
    api("push", {"items": [item for n in range(1, 61) for item in items(f"exports.{n:02}", 3 * n)]})
    api("ephemeral/configure", {"queue": "telemetry", "options": {"maxLength": TELEMETRY_LIMIT}})
    api("ephemeral/push", {"queue": "telemetry", "messages": [{"payload": n} for n in range(TELEMETRY_LIMIT)]})


def pop_without_ack(api):
    pop(api, "orders", "billing", 1, f"&leaseSeconds=2&wait=true&timeout={POLL_MS}")


def send_emails(api):
    push(api, "emails", random.randint(20, 40))
    ack(api, "mailer", pop(api, "emails", "mailer", 100), status="completed")


def push_to_full_queue(api):
    api("ephemeral/push", {"queue": "telemetry", "messages": [{"payload": 0}] * random.randint(5, 10)}, status=429)


def serve(api):
    requests = api(f"ephemeral/pop?queue=pricing&batch=20&autoAck=true&wait=true&timeout={POLL_MS}")["messages"]
    for request in requests:
        api("ephemeral/push", {"queue": request["payload"]["replyTo"], "messages": [{"payload": 42}]})


def call(api, inbox):
    api("ephemeral/push", {"queue": "pricing", "messages": [{"payload": {"replyTo": inbox}}]})
    api(f"ephemeral/pop?queue={inbox}&autoAck=true&wait=true&timeout={POLL_MS}")


@contextmanager
def scenario(url, headers):
    """Runs the clients until the block ends."""
    stopped = Event()

    def repeat(pause_s, step, *arguments):
        api = Client(url, headers)
        while not stopped.wait(random.uniform(0, 2 * pause_s)):
            step(api, *arguments)

    create_queues(Client(url, headers))
    clients = [(0, pop_without_ack), (0.25, send_emails), (0.25, push_to_full_queue)]
    clients += [(0, serve)] * SERVICE_WORKERS
    clients += [(1, call, f"_inbox.{n}") for n in range(CLIENTS)]
    with ThreadPoolExecutor(len(clients)) as pool:
        futures = [pool.submit(repeat, *client) for client in clients]
        try:
            yield
        finally:
            stopped.set()
    for future in futures:
        future.result()
