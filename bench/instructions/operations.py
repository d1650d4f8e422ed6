"""The rows of budget.txt. Each function gets a new broker, and returns instructions per operation."""

from itertools import cycle
from random import Random
from select import select

from clients import Http, Session, encode

# 256 bytes as JSON.
PAYLOAD = {"number": 1234, "text": "x" * 231}
# 4 KiB as JSON.
RECORDS = [{"id": number, "name": "item"} for number in range(1000, 1157)]


def order(records):
    """A payload like those of bench/compare, with 255 bytes for 3 records and 4 KiB for 53."""
    record = {"name": "Desk lamp", "price": 24.5, "tags": ["office"], "inStock": True}
    return {"number": 0, "records": [{"id": 1000 + index} | record for index in range(records)]}


def http_push(broker, payloads=(PAYLOAD,)):
    """Pushes to a full `dropOldest` queue, and counts per message, including freeing one. Each shard has a client."""
    clients = cycle([Http(broker) for _ in range(broker.shards)])
    options = {"maxLength": 10 * len(payloads), "policy": "dropOldest"}
    next(clients).call(201, "configure", {"queue": "jobs", "options": options})
    body = {"queue": "jobs", "messages": [{"payload": payload} for payload in payloads]}
    times = 2000 if len(payloads) == 1 else 200
    return broker.count(lambda: next(clients).call(201, "push", body), times) / len(payloads)


def presence_push(broker):
    """Pushes one message to a full `dropOldest` queue of 1,000 messages with 256 partitions. The
    partitions are in a seeded order, and pushes do not overlap, so that the count repeats."""
    clients = cycle([Http(broker) for _ in range(broker.shards)])
    next(clients).call(201, "configure", {"queue": "presence", "options": {"maxLength": 1000, "policy": "dropOldest"}})
    rooms = Random(0)

    def push():
        body = {"queue": "presence", "partition": f"room-{rooms.randrange(256)}", "messages": [{"payload": PAYLOAD}]}
        next(clients).call(201, "push", body)

    for _ in range(1000):
        push()
    return broker.count(push)


def http_pop(broker):
    """Pops one stored message with `autoAck`."""
    client = Http(broker)
    for _ in range(30):
        client.call(201, "push", {"queue": "jobs", "messages": [{"payload": PAYLOAD}] * 100})

    def pop():
        [message] = client.call(200, "pop?queue=jobs&autoAck=true")["messages"]
        assert message["payload"] == PAYLOAD

    return broker.count(pop)


def http_push_pop(broker, payloads):
    """Pushes a batch and pops it with `autoAck`, and counts per message."""
    client = Http(broker)
    body = {"queue": "jobs", "messages": [{"payload": payload} for payload in payloads]}

    def push_and_pop():
        client.call(201, "push", body)
        popped = client.call(200, f"pop?queue=jobs&batch={len(payloads)}&autoAck=true")
        assert [message["payload"] for message in popped["messages"]] == payloads

    return broker.count(push_and_pop, 1000 if len(payloads) == 1 else 200) / len(payloads)


def client_of_other_shard(broker):
    """Returns a connection whose requests for the queue `jobs` cross to another shard."""
    # An open connection makes the broker choose another shard for the next one.
    clients = [Http(broker) for _ in range(broker.shards)]
    for client in clients:
        frames = client.frames_between_shards()
        client.call(201, "push", {"queue": "jobs", "messages": [{"payload": PAYLOAD}]})
        has_crossed = client.frames_between_shards() > frames
        client.call(200, "pop?queue=jobs&autoAck=true")
        if has_crossed:
            return client
    raise RuntimeError("all connections are on the shard of the queue")


def pipelined_pushes(broker):
    """Sends 16 pushes in one write to a full `dropOldest` queue on another shard, and counts per push."""
    client = client_of_other_shard(broker)
    client.call(201, "configure", {"queue": "jobs", "options": {"maxLength": 100, "policy": "dropOldest"}})
    pushes = 16 * [("push", {"queue": "jobs", "messages": [{"payload": PAYLOAD}]})]

    def push():
        client.pipeline(*pushes)
        for _ in pushes:
            client.receive(201)

    return broker.count(push, times=400) / len(pushes)


def http_push_pop_ack(broker, payloads, connect=Http):
    """Pushes a batch, pops it with a lease and acks it in one request, and counts per message."""
    client = connect(broker)
    body = {"queue": "jobs", "messages": [{"payload": payload} for payload in payloads]}

    def push_pop_and_ack():
        client.call(201, "push", body)
        messages = client.call(200, f"pop?queue=jobs&batch={len(payloads)}")["messages"]
        acked = client.call(200, "ack", {"queue": "jobs", "acks": [{"id": message["id"]} for message in messages]})
        assert [result["outcome"] for result in acked["results"]] == len(payloads) * ["acked"]

    return broker.count(push_pop_and_ack, 100) / len(payloads)


def request_by_push_and_pop(broker):
    """A round trip in which each side pipelines its push with its next long poll, as in bench/compare."""
    clients = {"jobs": Http(broker), "inbox": Http(broker)}
    pop = "pop?queue={}&batch=1&autoAck=true&wait=true&timeout=120000".format
    payload = order(3)
    clients["jobs"].send(pop("jobs"))

    def round_trip():
        for own, other in [("inbox", "jobs"), ("jobs", "inbox")]:
            clients[own].pipeline(("push", {"queue": other, "messages": [{"payload": payload}]}), (pop(own), None))
            clients[own].receive(201)
            [message] = clients[other].receive(200)["messages"]
            assert message["payload"] == payload

    return broker.count(round_trip, times=1000)


def request_by_next_pop(broker):
    """The same round trip with `push/next`."""
    clients = {"jobs": Http(broker), "inbox": Http(broker)}
    query = "?queue={}&batch=1&autoAck=true&wait=true&timeout=120000".format
    payload = order(3)
    clients["jobs"].send("pop" + query("jobs"))

    def round_trip():
        for own, other in [("inbox", "jobs"), ("jobs", "inbox")]:
            clients[own].send("push/next" + query(own), {"queue": other, "messages": [{"payload": payload}]})
            [message] = clients[other].receive(200)["messages"]
            assert message["payload"] == payload

    return broker.count(round_trip, times=1000)


def session_pushes(broker, batch, queues=1):
    """Sends `batch` pushes in one message to full `dropOldest` queues, and counts per push."""
    session = Session(broker)
    names = [f"jobs-{number}" for number in range(queues)]
    options = {"maxLength": 10 * batch // queues, "policy": "dropOldest"}
    session.requests(*(("configure", {"queue": name, "options": options}) for name in names))
    pushes = [("push", {"queue": names[at % queues], "messages": [{"payload": PAYLOAD}]}) for at in range(batch)]
    return broker.count(lambda: session.requests(*pushes), times=2000 if batch == 1 else 100) / batch


def session_jobs(broker):
    """Acks 8 messages and pops the next 8 in one message, as a worker does, and counts per message."""
    session = Session(broker)
    for _ in range(50):
        session.requests(("push", {"queue": "jobs", "messages": [{"payload": PAYLOAD}] * 100}))
    leased = []

    def work():
        acks = {"queue": "jobs", "acks": [{"id": message["id"]} for message in leased]}
        _, popped = session.requests(("ack", acks), ("pop?queue=jobs&batch=8&wait=true", None), receipts=[1])
        leased[:] = popped["messages"]
        assert len(leased) == 8

    return broker.count(work, times=400) / 8


def http_request(broker):
    """Calls a session's worker over HTTP, in both directions."""
    caller = Http(broker)
    worker = Session(broker)
    worker.serve("echo", slots=64)

    def request():
        caller.send("request", {"queue": "echo", "payload": PAYLOAD})
        worker.echo()
        assert caller.receive(200) == {"payload": PAYLOAD}

    return broker.count(request)


def session_calls(broker, payload, batch):
    """Calls a worker from another session, in both directions, with `batch` calls per message."""
    caller = Session(broker)
    worker = Session(broker)
    worker.serve("echo", slots=64)
    payload = encode(payload)

    def call():
        caller.call("echo", payload, batch)
        worker.echo(batch)
        caller.receive_replies(payload, batch)

    return broker.count(call, times=2000 if batch == 1 else 200) / batch


def calls_across_shards(broker):
    """Makes one call at a time to one service, for every pair of a caller's and a worker's shard."""
    workers = [Session(broker) for _ in range(broker.shards)]
    callers = [Session(broker) for _ in workers]
    for worker in workers:
        worker.serve("echo", slots=64)
    # Idle workers take turns.
    turns = cycle([caller for caller in callers for _ in workers])
    payload = encode(PAYLOAD)

    def call():
        caller = next(turns)
        caller.call("echo", payload, 1)
        while not (worker := select(workers, [], [])[0][0]).has_frames():
            pass
        worker.echo()
        caller.receive_replies(payload, 1)

    return broker.count(call, times=1024)


def deliveries(broker, batch):
    """Publishes `batch` messages at a time to 100 sessions, and counts per message and subscriber."""
    publisher = Session(broker)
    subscribers = [Session(broker) for _ in range(100)]
    for subscriber in subscribers:
        subscriber.subscribe("news")
    payload = encode(PAYLOAD)

    def publish():
        publisher.publish("news", payload, batch)
        for subscriber in subscribers:
            subscriber.receive_messages(payload, batch)

    return broker.count(publish, times=256 if batch == 1 else 40) / batch / len(subscribers)


OPERATIONS = {
    "http_push": http_push,
    "http_push_4k": lambda broker: http_push(broker, [RECORDS]),
    "http_push_batched": lambda broker: http_push(broker, RECORDS[:100]),
    "http_pop": http_pop,
    "orders_push_batched": lambda broker: http_push(broker, [order(3)] * 100),
    "orders_push_pop_batched": lambda broker: http_push_pop(broker, [order(3)] * 100),
    "orders_pop_ack_batched": lambda broker: http_push_pop_ack(broker, [order(3)] * 100),
    "orders_push_pop_4k": lambda broker: http_push_pop(broker, [order(53)]),
    "orders_request_reply": request_by_push_and_pop,
    "orders_request_reply_next": request_by_next_pop,
    "session_push": lambda broker: session_pushes(broker, batch=1),
    "session_push_batched": lambda broker: session_pushes(broker, batch=64),
    "session_push_64_queues": lambda broker: session_pushes(broker, batch=64, queues=64),
    "session_job": session_jobs,
    "http_request": http_request,
    "call": lambda broker: session_calls(broker, PAYLOAD, batch=1),
    "call_batched": lambda broker: session_calls(broker, PAYLOAD, batch=32),
    "call_batched_4k": lambda broker: session_calls(broker, RECORDS, batch=32),
    "pipelined_push_2_shards": pipelined_pushes,
    "orders_pop_ack_2_shards": lambda broker: http_push_pop_ack(broker, [order(3)] * 100, client_of_other_shard),
    "http_push_8_shards": http_push,
    "presence_8_shards": presence_push,
    "call_8_shards": calls_across_shards,
    "delivery": lambda broker: deliveries(broker, batch=1),
    "delivery_batched": lambda broker: deliveries(broker, batch=32),
}
