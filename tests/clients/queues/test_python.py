"""Tests what only the Python library has: typed jobs, event loops, forks and the interpreter's exit."""

import asyncio
import os
import signal
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from contextvars import ContextVar
from datetime import date
from enum import Enum
from textwrap import dedent
from uuid import UUID

import aiohttp
import pytest
from harness import wait_until
from pydantic import BaseModel
from queen_rpc import Client, EphemeralJob, Job, QueenError, SyncClient, Transaction
from queen_rpc._exchanges import Exchange
from servers import LONG
from test_operations import REQUESTS_MAX
from test_workers import paused


class Order(BaseModel, strict=True):
    due: date


@pytest.fixture
def client(broker):
    with SyncClient(broker.url) as client:
        yield client


def test_annotation_validates_payloads(client, broker, queue, name):
    orders = []

    def durable(job: Job[Order]):
        orders.append(job.payload)

    async def ephemeral(job: "EphemeralJob[list[Order]]"):
        orders.extend(job.payload)

    order = Order(due=date(2030, 1, 2))
    client.push_many(queue, [{"payload": {"due": "secret"}}, {"payload": order}], timeout=LONG)
    client.ephemeral.push(name, [order], timeout=LONG)
    client.work(queue, durable, concurrency=1)
    client.ephemeral.work(name, ephemeral, concurrency=1)
    wait_until(lambda: len(orders) == 2)
    assert orders == [order, order]
    [letter] = wait_until(lambda: broker.dead_letters(queue))
    assert letter["errorMessage"].startswith("invalid payload: due: ")
    assert "secret" not in letter["errorMessage"]


@pytest.mark.parametrize(
    ("key", "text", "partition"),
    [
        (UUID(int=5), "00000000-0000-0000-0000-000000000005", "auto-11782"),
        (date(2030, 1, 2), "2030-01-02", "auto-2055"),
        (Enum("P", {"A": "pa"}).A, "pa", "auto-3976"),
    ],
)
def test_key_that_json_makes_a_string_is_accepted(client, broker, name, key, text, partition):
    client.push(name, 1, key=key, timeout=LONG)
    assert broker.stored(name, partition) == [1]
    transaction = Transaction()
    transaction.put(name, key, 2, ttl=60)
    transaction.schedule(name, key=key, delay=3600)
    client.commit(transaction, timeout=LONG)
    assert client.kv.get(name, key, timeout=LONG) == broker.value(name, text) == 2
    assert client.cancel_timer(name, key, timeout=LONG)


def test_number_in_a_query_is_a_name(client, broker, queue):
    client.ephemeral.push(queue, 1, partition="7", timeout=LONG)
    assert client.ephemeral.pop(queue, partition=7, group=7, timeout=LONG)
    broker.push(queue, 0)
    client.work(queue, lambda job: 1 / job.payload, concurrency=1, group=7, lease=3600)
    [letter] = wait_until(lambda: broker.dead_letters(queue))
    assert letter["consumerGroup"] == "7"


def test_unusual_endings_fail_only_their_job(client, broker, queue):
    def handler(job):
        if job.payload == 3:
            return (part for part in ())
        raise [SystemExit, StopIteration, asyncio.CancelledError][job.payload]

    with pytest.raises(TypeError):
        client.work(queue, lambda payload, context: None, concurrency=1)
    client.push_many(queue, [{"payload": number} for number in range(4)], timeout=LONG)
    client.work(queue, handler, concurrency=1)
    broker.wait_until_consumed(queue)
    assert len(broker.dead_letters(queue)) == 4


def test_read_that_meets_a_pause_spends_no_retry(client, broker, queue, name, caplog):
    client.work(queue, lambda job: job.put(name, "key", client.kv.get(name, "key", 0) + 1, ttl=None), concurrency=1)
    with paused(broker, "kv"):
        client.push(queue, 1, timeout=LONG)
        wait_until(lambda: "kv_disabled" in caplog.text)
    broker.wait_until_consumed(queue)
    assert not broker.dead_letters(queue)
    assert broker.value(name, "key") == 1
    assert sum("kv_disabled" in message for message in caplog.messages) == 1


def test_job_that_closes_its_client_commits_and_takes_no_later_writes(broker, queue, name):
    client, jobs = Client(broker.url), []

    async def handler(job):
        jobs.append(job)
        await client.close(LONG)
        job.put(name, "key", 1, ttl=None)

    async def main():
        await client.work(queue, handler, concurrency=1)
        await client.push(queue, 1, timeout=LONG)
        await client.run()

    asyncio.run(main())
    assert broker.value(name, "key") == 1
    with pytest.raises(QueenError, match="the job has ended"):
        jobs[0].push(queue, 2)


def test_push_many_iterates_in_the_calling_thread(client, name):
    # The cursors of sqlite3 and Django reject another thread, and a slow one would delay lease extensions.
    with closing(sqlite3.connect(":memory:")) as database:
        for queues in (client, client.ephemeral):
            queues.push_many(name, ({"payload": row} for row in database.execute("SELECT 1")), timeout=LONG)


def test_timeout_holds_while_the_loop_is_blocked(client, name):
    barrier = threading.Barrier(2, timeout=LONG)

    async def block(_job):
        barrier.wait()
        barrier.wait()

    client.ephemeral.push(name, 1, timeout=LONG)
    starting = threading.Thread(target=lambda: client.ephemeral.work(name, block, concurrency=1))
    starting.start()
    barrier.wait()
    with pytest.raises(QueenError, match="outcome_unknown"):
        client.kv.put(name, "key", 1, ttl=60, timeout=0.01)
    barrier.wait()
    starting.join()


# Each pushes twice, and none closes its client.
PROGRAMS = {
    "repeated_run": """
        client = Client()
        asyncio.run(client.publish(name, 1, timeout=60))
        asyncio.run(push(client))
        asyncio.run(push(client))
        assert "aiohttp" not in sys.modules
    """,
    "exit": """
        import concurrent.futures.thread
        push(SyncClient())
        atexit.register(push, SyncClient(os.environ["QUEEN_URL"].replace("127.0.0.1", "localhost")))
    """,
    "fork": """
        client = SyncClient()
        kv = client.kv
        kv.put(name, "key", 1, ttl=None, timeout=60)
        client.http("GET", "/livez", timeout=60)
        [connection] = client._client._connections.values()
        session_socket = connection.requests.session.transport.underlying_transport.get_extra_info("socket")
        [http_socket] = connection.http.pool.sockets
        if not os.fork():
            assert not any(stat.S_ISSOCK(os.fstat(it.fileno()).st_mode) for it in (session_socket, http_socket))
            assert kv.get(name, "key", timeout=60) == 1
        else:
            os.wait()
        push(client)
    """,
    "django_async_view": """
        from asgiref.sync import async_to_sync
        client = Client()
        for _ in range(2):
            async_to_sync(client.push)(name, 1, timeout=60)
    """,
    "uvicorn": """
        import uvicorn
        client = Client()
        async def application(scope, receive, send):
            await receive()
            await send({"type": "lifespan.startup.complete"})
            while not server.started:
                await asyncio.sleep(0.01)
            await client.work(name, lambda job: setattr(server, "should_exit", True), concurrency=1, group="g")
            await push(client)
            await receive()
            await push(client)
            await send({"type": "lifespan.shutdown.complete"})
        server = uvicorn.Server(uvicorn.Config(application, port=0, lifespan="on", log_level="warning"))
        server.run()
    """,
}
PREAMBLE = """
import asyncio, atexit, os, stat, sys
from queen_rpc import Client, SyncClient
name = sys.argv[1]
push = lambda client: client.push(name, 1, timeout=60)
"""


@pytest.mark.parametrize("program", PROGRAMS)
def test_program_pushes_and_exits_without_warnings(broker, name, program):
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", PREAMBLE + dedent(PROGRAMS[program]), name]
    env = os.environ | {"QUEEN_URL": broker.url, "no_proxy": "*"}
    result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=2 * LONG)
    assert (result.returncode, result.stderr) == (0, "")
    assert broker.stored(name) == [1, 1]


def test_request_fails_if_aiohttp_lacks_its_retry_switch(broker, monkeypatch):
    initialize = aiohttp.ClientSession.__init__

    def initialize_without_switch(session, **options):
        initialize(session, **options)
        del session._retry_connection

    monkeypatch.setattr(aiohttp.ClientSession, "__init__", initialize_without_switch)
    with SyncClient(broker.url) as client, pytest.raises(AssertionError, match="aiohttp"):
        client.http("GET", "/livez")


REWORD_EXECUTOR_ERRORS = """
from concurrent.futures import ThreadPoolExecutor
def submit(*arguments, original=ThreadPoolExecutor.submit):
    try:
        return original(*arguments)
    except RuntimeError:
        raise RuntimeError("reworded") from None
ThreadPoolExecutor.submit = submit
"""


@pytest.mark.parametrize("setup", ["", REWORD_EXECUTOR_ERRORS], ids=["plain", "reworded"])
def test_exit_without_close_spends_no_retry(broker, queue, setup):
    program = """
        import concurrent.futures, contextlib, threading, time
        started, executor = threading.Event(), concurrent.futures.ThreadPoolExecutor(1)
        def handler(job):
            started.set()
            with contextlib.suppress(RuntimeError):  # Executors raise it once the main thread has ended.
                while True:
                    executor.submit(time.sleep, 0.01).result()
            print("exiting", flush=True)
            sys.stdin.read()
        SyncClient().work(name, handler, concurrency=2, lease=3600)
        started.wait()
    """
    broker.push(queue, "slow", partition="slow")
    command = [sys.executable, "-c", PREAMBLE + setup + dedent(program), queue]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, env=os.environ | {"QUEEN_URL": broker.url}, text=True, **pipes) as process:
        process.stdout.readline()
        broker.push(queue, "late")
        assert "the worker stops" in process.stderr.readline()
        assert wait_until(lambda: broker.api("GET", f"pop/queue/{queue}"))["messages"][0]["data"] == "late"


@pytest.mark.parametrize("auto_ack", [False, True])
def test_pop_that_is_cancelled_after_its_response_has_arrived_delivers_nothing(broker, name, monkeypatch, auto_ack):
    async def main():
        async with Client(broker.url) as client:
            await client.ephemeral.configure(name, {"leaseSeconds": 3600}, timeout=LONG)
            await client.ephemeral.push(name, 1, timeout=LONG)
            pop = asyncio.create_task(client.ephemeral.pop(name, auto_ack=auto_ack, timeout=LONG))
            with monkeypatch.context() as patch:
                patch.setattr(Exchange, "on_data", lambda *it, on_data=Exchange.on_data: (on_data(*it), pop.cancel()))
                await asyncio.wait([pop])
            assert pop.cancelled()
            return await client.ephemeral.pop(name, wait=LONG)

    assert [message["attempts"] for message in asyncio.run(main())] == [1]


def test_pushes_keep_their_order_through_rejections_and_the_limit_of_requests(broker, proxy, name):
    count = 300

    async def main():
        async with Client(proxy.url) as client:
            await asyncio.gather(*(client.ephemeral.push(name, number, timeout=LONG) for number in range(count)))
            return await client.ephemeral.pop(name, batch=2 * count, timeout=LONG)

    proxy.reject("/push", 429, {"error": "slow down", "code": "rate_limited"}, count=2 * REQUESTS_MAX)
    assert [message["payload"] for message in asyncio.run(main())] == list(range(count))


def test_jobs_that_share_a_task_have_their_own_variables_and_timeouts(broker, name):
    variable, seen, cancelled = ContextVar("variable", default=None), {}, []

    async def handler(job):
        seen[job.payload] = variable.get()
        if job.payload % 4 == 1:
            variable.set(job.payload)
        if job.payload % 4 == 3:
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.append(job.payload)

    async def main():
        async with Client(broker.url) as client:
            await client.ephemeral.configure(name, {"retryLimit": 1}, timeout=LONG)
            await client.ephemeral.push_many(name, range(12), timeout=LONG)
            variable.set("worker")
            await client.ephemeral.work(name, handler, concurrency=12, timeout=0.5)
            await asyncio.to_thread(wait_until, lambda: len(cancelled) == 3)

    asyncio.run(main())
    assert (seen, sorted(cancelled)) == (dict.fromkeys(range(12), "worker"), [3, 7, 11])


def test_interrupted_blocking_pop_delivers_nothing(request, proxy, name):
    def interrupt():
        wait_until(lambda: proxy.has_held_response)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGUSR1, previous))
    with SyncClient(proxy.url) as client:
        client.ephemeral.push(name, "crossing", timeout=LONG)
        proxy.held_response = b"crossing"
        threading.Thread(target=interrupt).start()
        with pytest.raises(KeyboardInterrupt):
            client.ephemeral.pop(name, auto_ack=True, timeout=LONG)
        wait_until(lambda: proxy.cancellations)
        proxy.held_response = b""
        assert [message["attempts"] for message in client.ephemeral.pop(name, wait=LONG)] == [1]
