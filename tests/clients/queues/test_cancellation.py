"""Cancels each kind of operation of Client, or ends its event loop, at each iteration of that loop in turn."""

import asyncio
import gc
import selectors
import socket
from contextlib import aclosing, suppress
from itertools import count

import pytest
from harness import HOST
from queen_rpc import Client, SyncClient
from queen_rpc._calls import Call
from queen_rpc._exchanges import Exchange
from queen_rpc._timers import with_timeout
from servers import LONG


async def read_all(items):
    async with aclosing(items):
        return [item async for item in items]


async def read_subscription(client, name):
    subscription = await client.subscribe(name)
    try:
        await client.publish(name, 1, timeout=LONG)
        await anext(subscription)
    finally:
        await subscription.close()


async def read_watch(client, name):
    watch = await client.watch_members(name)
    try:
        await anext(watch)
    finally:
        await watch.close()


async def call_own_service(client, name):
    service = await client.serve(name, lambda _: asyncio.sleep(0), concurrency=1)
    try:
        await client.request(name, 1, LONG)
    finally:
        await service.close()


async def run_job(queues, name):
    has_run = asyncio.Event()
    await queues.push(name, 1, timeout=LONG)
    worker = await queues.work(name, lambda _: has_run.set(), concurrency=1)
    try:
        await has_run.wait()
    finally:
        await worker.close()


async def push_twice(client, name):
    """The second push waits for the only slot."""
    first = asyncio.create_task(client.ephemeral.push("bystander", 1, timeout=LONG))
    await asyncio.sleep(0)
    await client.ephemeral.push(name, 2, timeout=LONG)
    await first


async def publish_and_close(client, name):
    async with client:
        await client.publish(name, 1, timeout=LONG)


async def run_until_closed(client, _name):
    await asyncio.gather(client.run(), client.close())


OPERATIONS = {
    "request": lambda client, name: client.request("echo", name, LONG),
    "request_stream": lambda client, name: read_all(client.request_stream("echo", name, LONG)),
    "request_many": lambda client, name: read_all(client.request_many("echo", name, LONG)),
    "publish": lambda client, name: client.publish(name, 1, timeout=LONG),
    "members": lambda client, name: client.members(name, LONG),
    "subscribe": read_subscription,
    "watch_members": read_watch,
    "serve": call_own_service,
    "push": lambda client, name: client.push(name, 1, timeout=LONG),
    "push_without_a_slot": push_twice,
    "kv": lambda client, name: client.kv.get(name, "key", timeout=LONG),
    "http": lambda client, name: client.http("GET", "/livez", timeout=LONG),
    "long_poll": lambda client, name: client.ephemeral.pop(name, wait=0.001, timeout=LONG),
    "work": run_job,
    "ephemeral_work": lambda client, name: run_job(client.ephemeral, name),
    "close": publish_and_close,
    "run": run_until_closed,
}


async def get_token():
    return "token"  # The broker does not check it.


# Each selects tasks from those of the loop, which are listed oldest first. The first runs the operation.
INTERRUPTIONS = {
    "cancel": lambda tasks: tasks[:1],
    # At its end, `asyncio.run` cancels all tasks in an arbitrary order.
    "end_oldest_first": lambda tasks: tasks,
    "end_newest_first": lambda tasks: tasks[::-1],
}


class CountingSelector(selectors.DefaultSelector):
    """Calls `action` once its event loop has run that many iterations."""

    def __init__(self, iterations, action):
        super().__init__()
        self.iterations, self.action = iterations, action

    def select(self, timeout=None):
        self.iterations -= 1
        if self.iterations == -1:
            self.action()
            timeout = 0
        return super().select(timeout)


class Trial:
    """Runs an operation in a new event loop, and interrupts it after some iterations."""

    def __init__(self, operation, interruption, iterations, sent):
        self.interruption, self.sent = interruption, sent
        self.tasks, self.cancelled, self.errors = [], [], []
        self.loop = asyncio.SelectorEventLoop(CountingSelector(iterations, self.interrupt))
        self.loop.set_task_factory(self.create_task)
        self.loop.set_exception_handler(lambda _, context: self.errors.append(context))
        self.main = self.loop.create_task(operation)

    def create_task(self, loop, coroutine, **options):
        self.tasks.append(asyncio.Task(coroutine, loop=loop, **options))
        return self.tasks[-1]

    def interrupt(self):
        if not self.main.done():
            self.cancelled = [task for task in INTERRUPTIONS[self.interruption](self.tasks) if task.cancel()]
            self.loop.call_soon(self.sent.clear)  # The tasks that are already ready run before the cancellation.

    def run(self, coroutine):
        """Its task is not in `tasks`, so it is never interrupted."""
        return self.loop.run_until_complete(asyncio.Task(coroutine, loop=self.loop))

    def wait_for(self, tasks):
        assert not self.run(asyncio.wait(tasks, timeout=LONG))[1], "a task does not end"

    def check(self, client, name):
        """Returns whether the operation was interrupted."""
        self.wait_for([self.main])
        if self.cancelled:
            self.wait_for(self.cancelled)
            assert self.main.cancelled(), "the operation has ignored its cancellation"
        else:
            self.main.result()
        if self.interruption == "cancel" or not self.cancelled:
            self.run(check_and_close(client))
        self.wait_for(self.tasks)
        assert not asyncio.all_tasks(self.loop)
        if self.cancelled:
            assert not [message for message in self.sent if name.encode() in message]
        self.run(self.loop.shutdown_asyncgens())
        self.loop.close()
        return bool(self.cancelled)


async def check_and_close(client):
    connection = client._connections.get(asyncio.get_running_loop())
    if connection and not connection.closing:
        assert not connection.caller.calls
        assert all(consumer._closing for consumer in connection.consumers)
        await client.ephemeral.push("bystander", 1, timeout=LONG)  # This needs the only slot.
        assert await client.request("echo", 1, LONG) == 1
    await client.close()


@pytest.fixture
def sent(monkeypatch):
    """The calls, publishes and pushes that clients have begun to send."""
    sent, send, send_request = [], Call.send, Exchange.send

    def record_call(call, *arguments):
        sent.append(call.name + str(call.body).encode())
        send(call, *arguments)

    def record_push(exchange, *arguments):
        if exchange.request.target.endswith("/push"):
            sent.append(exchange.request.body)
        send_request(exchange, *arguments)

    monkeypatch.setattr(Call, "send", record_call)
    monkeypatch.setattr(Exchange, "send", record_push)
    return sent


@pytest.fixture(scope="module")
def echo(servers):
    async def echo(payload):
        return payload

    with SyncClient(servers[1].url) as client:
        for broadcast in False, True:
            client.serve("echo", echo, concurrency=8, broadcast=broadcast)
        yield


# A worker's batch can be cancelled before it starts.
@pytest.mark.filterwarnings("ignore:coroutine '.*Worker._run_.*' was never awaited")
@pytest.mark.usefixtures("echo")
@pytest.mark.parametrize("interruption", INTERRUPTIONS)
@pytest.mark.parametrize("token", ["first_token", "renewal"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_interrupted_operation_ends(broker, name, sent, monkeypatch, operation, token, interruption):
    monkeypatch.setattr("queen_rpc._exchanges.REQUESTS_MAX", 1)
    errors = []
    for iterations in count(1):
        client, own_name = Client(broker.url, token=get_token), f"{name}-{iterations}"
        if token == "renewal":
            client.set_token("due")
        trial = Trial(OPERATIONS[operation](client, own_name), interruption, iterations, sent)
        errors.append(trial.errors)
        if not trial.check(client, own_name):
            break
    del client, trial
    gc.collect()  # A future reports an unread error when it is collected.
    assert not any(errors)


def test_request_of_a_burst_waits_for_a_slot_only_until_its_timeout(monkeypatch):
    async def main(client):
        _, second = [asyncio.create_task(client.http("POST", "/", timeout=it)) for it in (2 * LONG, 0.3)]
        await asyncio.wait([second], timeout=LONG)
        assert "not sent, because 1 requests are in progress" in str(second.exception())

    monkeypatch.setattr("queen_rpc._http.REQUESTS_MAX", 1)
    monkeypatch.setattr("queen_rpc._request.ATTEMPT_TIMEOUT_MIN_S", 2 * LONG)
    with socket.create_server((HOST, 0)) as silent:
        asyncio.run(main(Client(f"http://{HOST}:{silent.getsockname()[1]}")))


@pytest.mark.parametrize("iterations", range(6))
def test_timed_read_returns_the_item_that_it_has_taken(iterations):
    async def read():
        for _ in range(iterations):
            await asyncio.sleep(0)
        return items.pop()

    async def main():
        with suppress(asyncio.TimeoutError):
            items.append(await with_timeout(read(), 0))
        for _ in range(iterations):
            await asyncio.sleep(0)

    items = ["item"]
    asyncio.run(main())
    assert items == ["item"]
