"""Runs the commands of remote.py with Client, or with SyncClient if the first argument is `threads`."""

import asyncio
import itertools
import json
import logging
import os
import signal
import ssl
import sys
import threading
import time
from concurrent.futures import Future, wait
from operator import attrgetter
from types import SimpleNamespace

# The library imports this during its first request, which can then time out on a busy machine.
import aiohttp  # noqa: F401
from queen_rpc import Client, Job, PermanentError, QueenError, SyncClient, Transaction

IS_SYNC = sys.argv[1] == "threads"
output_lock = threading.Lock()
job_ids = itertools.count()
outcomes = {}
workers = []
blocks = {}


def emit(**event):
    with output_lock:
        print(json.dumps(event), flush=True)


class Log(logging.Handler):
    def emit(self, record):
        emit(log=self.format(record))


def write(transaction, writes):
    for method, arguments, options in writes:
        getattr(transaction, method)(*arguments, **options)
    return transaction


def start(job):
    job_id = next(job_ids)
    outcomes[job_id] = Future()
    emit(job={"id": job_id, "payload": job.payload, "partition": job.partition, "key": job.key, "attempt": job.attempt})
    return job_id


def finish(job, outcome):
    write(job, outcome["writes"])
    if outcome["error"]:
        raise (PermanentError if outcome["error"] == "permanent" else RuntimeError)(outcome["error"])


async def handler(job):
    job_id = start(job)
    while not outcomes[job_id].done():
        try:
            await asyncio.shield(asyncio.wrap_future(outcomes[job_id]))
        except asyncio.CancelledError:
            emit(cancelled=job_id)
    finish(job, outcomes[job_id].result())


def blocking_handler(job):
    job_id = start(job)
    while wait([outcomes[job_id]], 0.02).not_done:
        if job.cancelled:
            emit(cancelled=job_id)
            break
    finish(job, outcomes[job_id].result())


def report_gap(topic):
    return lambda: emit(log=f"gap in {topic}")


async def relay(steps):
    """See test_closing.py."""
    for step, name in steps:
        if step == "close":
            await client.close()
            continue
        if step == "watch":
            feed = await client.watch_members(name)
            await anext(feed)
        else:
            feed = await client.subscribe(name, on_gap=report_gap(name))
        emit(log=f"reading {name}")
        async for item in feed:
            yield item.type if step == "watch" else item
            break


def blocking_relay(steps):
    for step, name in steps:
        if step == "close":
            client.close()
            continue
        if step == "watch":
            feed = client.watch_members(name)
            next(feed)
        else:
            feed = client.subscribe(name, on_gap=report_gap(name))
        emit(log=f"reading {name}")
        for item in feed:
            yield item.type if step == "watch" else item
            break


async def collect(steps):
    return [item async for item in relay(steps)]


def blocking_collect(steps):
    return list(blocking_relay(steps))


def start_relays(call, name, **job_options):
    stream, reply = (blocking_relay, blocking_collect) if IS_SYNC else (relay, collect)
    call(client.serve, f"{name}-stream", stream, concurrency=1, abandon_after=3600)
    call(client.serve, f"{name}-reply", reply, concurrency=1)
    call(client.work, f"{name}-jobs", lambda job: reply(job.payload), concurrency=1, lease=3600, **job_options)
    call(client.ephemeral.work, f"{name}-ephemeral", lambda job: reply(job.payload), concurrency=1)


def start_block(name, block, lock):
    block.lock = lock
    emit(log=f"holding {name}")


def end_block(block):
    if error := block.ended.result():
        raise RuntimeError(error)
    return block.lock.token


async def hold_lock(name, **options):
    """Runs the block of a lock until `end_block`. See test_locks.py."""
    block = blocks[name] = SimpleNamespace(ended=Future(), task=asyncio.current_task())
    try:
        async with client.kv.lock(name, **options) as lock:
            start_block(name, block, lock)
            await asyncio.shield(asyncio.wrap_future(block.ended))
            return end_block(block)
    except asyncio.CancelledError:
        raise QueenError("cancelled", "cancelled") from None


def blocking_hold_lock(name, **options):
    block = blocks[name] = SimpleNamespace(ended=Future())
    with client.kv.lock(name, **options) as lock:
        start_block(name, block, lock)
        while wait([block.ended], 0.02).not_done:
            if lock.lost:
                return None
        return end_block(block)


async def to_list(iterator):
    return [item async for item in iterator]


def route(label):
    """Replies with `label`, or with the reply to a request whose options are the payload."""
    return lambda nested: client.request(nested[0], None, **nested[1]) if nested else label


def execute(call, method, arguments, options):
    match method:
        case "start_relays":
            start_relays(call, *arguments, **options)
        case "hold_lock":
            return call(blocking_hold_lock if IS_SYNC else hold_lock, *arguments, **options)
        case "end_block":
            blocks[arguments[0]].ended.set_result(arguments[1])
        case "cancel_lock":
            task = blocks[arguments[0]].task
            task.get_loop().call_soon_threadsafe(task.cancel)
        case "commit_in_block":
            return call(blocks[arguments[0]].lock.commit, write(Transaction(), arguments[1]))
        case "kv.list" | "request_stream":
            return call(list if IS_SYNC else to_list, attrgetter(method)(client)(*arguments, **options))
        case "serve_label":
            call(client.serve, arguments[0], route(arguments[1]), **options)
        case "set_token":
            client.set_token(*arguments)
        case "subscribe":
            call(client.subscribe, *arguments)
        case "work" | "ephemeral.work":
            workers.append(
                call(attrgetter(method)(client), *arguments, blocking_handler if IS_SYNC else handler, **options)
            )
        case "close_worker":
            call(workers.pop().close, **options)
        case "serve":
            call(client.serve, *arguments, lambda payload: payload, **options)
        case "commit":
            return call(client.commit, write(Transaction(), *arguments), **options)
        case "build_job":
            job = write(Job(arguments[0], **options), arguments[1])
            return {"payload": job.payload, "partition": job.partition, "attempt": job.attempt, "writes": job.writes}
        case _:
            return call(attrgetter(method)(client), *arguments, **options)


def respond(call, command):
    try:
        emit(id=command["id"], result=execute(call, *command["call"]))
    except Exception as error:
        code = error.code if isinstance(error, QueenError) else "invalid"
        prefix = "permanent " if getattr(error, "permanent", False) else ""
        emit(id=command["id"], error=f"{prefix}{code}: {error!r}")


def read_commands(call):
    # The main thread installs the handler when it enters `run()`.
    while not callable(signal.getsignal(signal.SIGTERM)):
        time.sleep(0.01)
    emit(ready=True)
    # A thread that is reading `sys.stdin` would make the interpreter abort at its exit.
    for command in map(json.loads, open(0, closefd=False)):
        if "finish" in command:
            outcomes[command["finish"]].set_result(command)
        else:
            threading.Thread(target=respond, args=[call, command]).start()
    os._exit(1)


async def run_async():
    def call(function, *arguments, **options):
        async def in_loop():
            return await function(*arguments, **options)

        return asyncio.run_coroutine_threadsafe(in_loop(), loop).result()

    loop = asyncio.get_running_loop()
    threading.Thread(target=read_commands, args=[call], daemon=True).start()
    await client.run()


def run_sync():
    def call(function, *arguments, **options):
        return function(*arguments, **options)

    threading.Thread(target=read_commands, args=[call], daemon=True).start()
    client.run()


if "INTEGER_PAYLOADS" in os.environ:
    from pydantic import BaseModel

    class Model(BaseModel):
        """Only an annotation that contains a model is validated."""

    handler.__annotations__ = blocking_handler.__annotations__ = {"job": Job[int | Model]}
logging.basicConfig(handlers=[Log()])
tls = ssl.create_default_context(cafile=os.environ["CA_FILE"]) if "CA_FILE" in os.environ else None
client = (SyncClient if IS_SYNC else Client)(tls=tls, shuffle_urls=False)
if IS_SYNC:
    run_sync()
else:
    asyncio.run(run_async())
