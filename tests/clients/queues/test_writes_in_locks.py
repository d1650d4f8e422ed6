"""A job commits after its handler, so a lock in that handler cannot protect its writes. See also javascript_checks.mjs."""

import asyncio
import re
from contextlib import suppress

import pytest
from harness import wait_until
from queen_rpc import Client, Job, SyncClient, Transaction
from servers import LONG

OPTIONS = {"ttl": 3600, "timeout": LONG}
REMEDY = r"lock\.commit.*job\.incr"


def outcomes(broker, queue):
    """Returns the error of each job that has failed, by its payload."""
    broker.wait_until_consumed(queue)
    return {letter["data"]: letter["errorMessage"] for letter in broker.dead_letters(queue)}


def assert_only_the_write_inside_failed(broker, queue, name):
    errors = outcomes(broker, queue)
    assert errors.keys() == {"inside"} and re.search(REMEDY, errors["inside"])
    values = [broker.value(name, key) for key in ("inside", "before", "after", "guarded")]
    assert values == [None, 1, 1, 1]


def guarded_write(name):
    transaction = Transaction()
    transaction.put(name, "guarded", 1, ttl=None)
    return transaction


def test_write_inside_a_lock_fails_with_threads(broker, queue, name):
    def handler(job):
        job.put(name, "before", 1, ttl=None)
        with client.kv.lock(name, **OPTIONS) as lock:
            if job.payload == "inside":
                job.put(name, "inside", 1, ttl=None)
            lock.commit(guarded_write(name))
        job.put(name, "after", 1, ttl=None)

    broker.push(queue, "inside", "outside")
    with SyncClient(broker.url) as client, client.kv.lock(f"{name}-worker", **OPTIONS):
        client.work(queue, handler, concurrency=1)
        assert_only_the_write_inside_failed(broker, queue, name)


def test_write_inside_a_lock_fails_with_asyncio(broker, queue, name):
    async def handler(job):
        job.put(name, "before", 1, ttl=None)
        async with client.kv.lock(name, **OPTIONS) as lock:
            if job.payload == "inside":
                await asyncio.to_thread(job.put, name, "inside", 1, ttl=None)
            await lock.commit(guarded_write(name))
        job.put(name, "after", 1, ttl=None)

    async def main():
        async with client, client.kv.lock(f"{name}-worker", **OPTIONS):
            await client.work(queue, handler, concurrency=1)
            await asyncio.to_thread(assert_only_the_write_inside_failed, broker, queue, name)

    broker.push(queue, "inside", "outside")
    client = Client(broker.url)
    asyncio.run(main())


def test_lock_rejects_only_the_writes_that_its_block_encloses(broker, name):
    async def hold(client, job, is_held, may_end):
        with suppress(KeyError):
            async with client.kv.lock(name, **OPTIONS):
                with pytest.raises(RuntimeError, match=REMEDY):
                    job.push(name, "inside")
                late = asyncio.create_task(push_when(may_end, job))
                is_held.set()
                await may_end.wait()
                raise KeyError
        job.push(name, "after an error")
        await late

    async def push_when(event, job):
        await event.wait()
        job.push(name, "outlives the block")

    async def main():
        job, is_held, may_end = Job(None), asyncio.Event(), asyncio.Event()
        async with Client(broker.url) as client:
            holder = asyncio.create_task(hold(client, job, is_held, may_end))
            await asyncio.to_thread(wait_until, lambda: is_held.is_set() or holder.done())
            job.push(name, "beside")
            may_end.set()
            await holder
        return {write["payload"] for write in job.writes}

    assert asyncio.run(main()) == {"beside", "after an error", "outlives the block"}
