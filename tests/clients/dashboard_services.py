"""Failing and healthy services and topics on sessions, for the dashboard's test.

PROBLEMS lists the ones that fail. The others must not be reported:

- `quotes` is busy, and one of its three workers is slower than the others.
- `accounts` returns an application error for every other call.
- The callers of `chat` stop reading each stream after its first part.
- Both subscribers of the topic `prices` keep up.
"""

import asyncio
import logging
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, contextmanager, suppress
from threading import Event

from dashboard_scenario import Client as HttpClient
from queen_rpc import ApplicationError, Client, QueenError

# The label of each one's item in the attention list.
PROBLEMS = {
    "checkout": "Failing service",
    "inventory": "Timeouts",
    "warehouse": "Timeouts",
    "thumbnails": "Overloaded",
    "shipping": "No workers",
    "audit": "Lost messages",
}
CALLS_PER_SECOND = {
    "quotes": 60,
    "accounts": 20,
    "chat": 5,
    "checkout": 10,
    "inventory": 5,
    "thumbnails": 20,
    "shipping": 5,
}
PUBLISHES_PER_SECOND = {"prices": 20, "audit": 400}
TICKS_PER_SECOND = 5
CALL_TIMEOUT_S = 3
SLOW_HOST = "web-3"
HANDLER_ERROR = "the table <b>carts</b> is missing"


def replies_after(seconds):
    async def handler(_):
        await asyncio.sleep(seconds * random.uniform(0.5, 1.5))

    return handler


def throw(_):
    raise RuntimeError(HANDLER_ERROR)


def find_account(number):
    return ApplicationError("unknown_account", "no such account") if number % 2 else number


async def chat(_):
    while True:
        yield "word"
        await asyncio.sleep(0.1)


async def call(client, service, number):
    with suppress(QueenError):
        if service == "chat":
            async with aclosing(client.request_stream(service, number)) as parts:
                await anext(parts)
            return
        await client.request(service, number, CALL_TIMEOUT_S)


async def read(subscription):
    async for _ in subscription:
        pass


async def run(url, credentials, stopped):
    tasks = set()

    def spawn(coroutine):
        task = asyncio.ensure_future(coroutine)
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    async with AsyncExitStack() as stack:

        def connect(name):
            client = Client(url, name=name, **credentials)
            stack.push_async_callback(client.close, timeout=0.1)
            return client

        for host, seconds in {"web-1": 0.004, "web-2": 0.004, SLOW_HOST: 0.3}.items():
            await connect(host).serve("quotes", replies_after(seconds), concurrency=16)
        backend = connect("backend")
        await backend.serve("accounts", find_account, concurrency=64)
        await backend.serve("checkout", throw, concurrency=64)
        await backend.serve("chat", chat, concurrency=64)
        # The calls to `warehouse` are cancelled when those to `inventory` time out.
        await backend.serve("inventory", lambda number: backend.request("warehouse", number, 60), concurrency=64)
        await backend.serve("warehouse", replies_after(3600), concurrency=64)
        await backend.serve("thumbnails", replies_after(0.2), concurrency=1)
        for name in ["ticker-1", "ticker-2"]:
            spawn(read(await connect(name).subscribe("prices", on_gap=lambda: None)))
        unread = await connect("archiver").subscribe("audit")
        stack.push_async_callback(unread.close)

        gateway = connect("gateway")
        while not stopped.is_set():
            for service, rate in CALLS_PER_SECOND.items():
                for number in range(rate // TICKS_PER_SECOND):
                    spawn(call(gateway, service, number))
            for topic, rate in PUBLISHES_PER_SECOND.items():
                await asyncio.gather(*(gateway.publish(topic, number) for number in range(rate // TICKS_PER_SECOND)))
            await asyncio.sleep(1 / TICKS_PER_SECOND)


@contextmanager
def services(url, headers, **credentials):
    """Runs the workers, callers, subscribers and publishers until the block ends."""
    logging.getLogger("queen_rpc").setLevel(logging.CRITICAL)
    api = HttpClient(url, headers)
    # The subscriber that does not read soon exceeds this limit.
    api("ephemeral/configure", {"queue": "audit", "options": {"maxLength": 200}})
    stopped = Event()
    with ThreadPoolExecutor() as pool:
        future = pool.submit(asyncio.run, run(url, credentials, stopped))
        try:
            yield
        finally:
            stopped.set()
            future.result()
