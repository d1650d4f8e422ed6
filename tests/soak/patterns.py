"""The soak test's client for a broken worker, callers that cancel, inboxes, presence and caches.

usage: patterns.py NAME URL...; closing its standard input stops it.

The faults of other clients explain no error: only the queues for presence and caches are shared with
them, and those must outlast the groups that they leave behind.
"""

import asyncio
import collections
import itertools
import json
import logging
import os
import random
import sys
import time
from functools import partial

from plain_http import TENANT, Connection, HttpError
from queen_rpc import Client, QueenError

SLOTS = 4
TIMEOUT_S = 10
# Longer than TIMEOUT_S, so that only the cancellation frees a slot in time.
CANCELLED_TIMEOUT_S = 60
INBOX_TIMEOUT_MS = 5000
# For each broker. Inboxes must be created faster than their idle time removes them.
INBOX_LANES = 16

name, *urls = sys.argv[1:]
stopping = asyncio.Event()
barriers = collections.defaultdict(lambda: (asyncio.Event(), []))


def record(*event):
    os.write(1, f"\n{json.dumps([name, [event]])}\n".encode())


async def repeat(kind, lane, operation):
    """Records the outcome that `operation` returns, or the code of its error."""
    for n in itertools.count():
        if stopping.is_set():
            return
        id, start = f"{name}/{kind}{lane}/{n}", time.monotonic()
        try:
            outcome = await operation(id)
        except (QueenError, HttpError) as error:
            outcome = error.code
        record(kind, lane, id, outcome, int(1000 * (time.monotonic() - start)))
        if outcome not in ["ok", "handler_error"]:
            await asyncio.sleep(0.2)


class BrokenWorkerError(Exception):
    pass


async def fail(id):
    raise BrokenWorkerError


async def echo(id):
    """Takes longer than `fail`, whose worker is thus the least busy."""
    await asyncio.sleep(0.01)
    return id


async def call_beside_broken_worker(caller, id):
    return "ok" if await caller.request(f"broken.{name}", id, TIMEOUT_S) == id else "corrupt"


async def hang_or_meet(id):
    """Hangs without an id. Otherwise, replies once a call with that id runs in each slot."""
    if id is None:
        record("hung")
        await asyncio.Event().wait()
    is_complete, arrivals = barriers[id]
    arrivals.append(id)
    if len(arrivals) == SLOTS:
        is_complete.set()
        del barriers[id]
    await is_complete.wait()
    return id


async def hang_over_http(queue):
    body = {"queue": queue, "payload": None, "timeoutMs": 1000 * CANCELLED_TIMEOUT_S}
    await Connection(random.choice(urls)).send("request", body)


async def cancel_then_use_all_slots(caller, id):
    """Cancels calls that are unsent, waiting or running, on a session and over HTTP."""
    queue = f"cancel.{name}"
    calls = [caller.request(queue, None, CANCELLED_TIMEOUT_S) for _ in range(SLOTS)]
    calls += [hang_over_http(queue) for _ in range(SLOTS // 2)]
    cancelled = [asyncio.wait_for(call, random.uniform(0.001, 0.3)) for call in calls]
    await asyncio.gather(*cancelled, return_exceptions=True)
    calls = [caller.request(queue, id, TIMEOUT_S) for _ in range(SLOTS)]
    for reply in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(reply, Exception):
            raise reply
        if reply != id:
            return "corrupt"
    return "ok"


async def respond(connection):
    while True:
        try:
            for request in await connection.pop(f"queue=requests.{name}&group=workers&batch=2&timeout=1000"):
                await connection.push(request["replyTo"], {"echo": request})
        except HttpError as error:
            record("inbox", "responder", name, error.code, 0)
            await asyncio.sleep(0.2)


async def request_with_inbox(connection, id):
    """Follows examples/inbox.py, and never deletes an inbox."""
    request = {"replyTo": f"inbox.{id.replace('/', '.')}"}
    await connection.push(f"requests.{name}", request)
    replies = await connection.pop(f"queue={request['replyTo']}&batch=2&timeout={INBOX_TIMEOUT_MS}")
    if not replies:
        return "no reply"
    return "ok" if replies == [{"echo": request}] else "corrupt"


async def echo_in_room(connection, queue, room, query, id, copies=1):
    """Pushes to a room, and expects the subscriber that pops with `query` to receive that."""
    pop = f"pop?queue={queue}&{query}&autoAck=true&batch=1000"
    # A new group starts at the oldest message, and would keep a full queue full until it has caught up.
    while (await connection.send(pop)).get("messages"):
        pass
    await connection.send("push", {"queue": queue, "partition": str(room), "messages": copies * [{"payload": id}]})
    await asyncio.sleep(0.05 if copies == 1 else 0.25)
    while messages := (await connection.send(pop)).get("messages"):
        if any(message["payload"] == id for message in messages):
            return "ok"
    return "not delivered"


async def stay_in_room(connection, queue, id, rooms, copies):
    room = random.randrange(rooms)
    return await echo_in_room(connection, queue, room, f"partition={room}&group={name}.{room}", id, copies)


async def visit_room(connection, queue, id):
    room = random.randrange(32)
    return await echo_in_room(connection, queue, room, f"partition={room}&group={id}", id)


async def invalidate_cache(connection, queue, id):
    """The cache is replaced under a new name every minute."""
    return await echo_in_room(connection, queue, "Default", f"group={name}.{time.time() // 60}", id, copies=20)


async def leave_unread(connection, queue, id):
    """Leaves a progress queue and a late reply behind."""
    suffix = id.replace("/", ".")
    await connection.push(f"{queue}.{suffix}", 25_000 * "x")
    await connection.push(f"inbox.{suffix}", id)
    await asyncio.sleep(0.25)
    return "ok"


SHARED_PATTERNS = {
    "rooms": partial(stay_in_room, rooms=2, copies=20),
    "presence": partial(stay_in_room, rooms=1200, copies=1),
    "caches": invalidate_cache,
    "visitors": visit_room,
    "unread": leave_unread,
}


async def main():
    # The soak test takes any other traceback in a log for a bug.
    is_unexpected = lambda entry: not entry.exc_info or entry.exc_info[0] is not BrokenWorkerError
    logging.getLogger("queen_rpc").addFilter(is_unexpected)
    caller, healthy, broken = clients = [Client(urls, tenant=TENANT) for _ in range(3)]
    await healthy.serve(f"broken.{name}", echo, concurrency=4 * SLOTS)
    await broken.serve(f"broken.{name}", fail, concurrency=4 * SLOTS)
    await healthy.serve(f"cancel.{name}", hang_or_meet, concurrency=SLOTS)
    lanes = [repeat("broken", lane, partial(call_beside_broken_worker, caller)) for lane in range(2 * SLOTS)]
    lanes.append(repeat("cancel", 0, partial(cancel_then_use_all_slots, caller)))
    for (kind, operation), (lane, url) in itertools.product(SHARED_PATTERNS.items(), enumerate(urls)):
        lanes.append(repeat(kind, lane, partial(operation, Connection(url), f"{kind}.{lane}")))
    responders = []
    # A lane keeps its broker, so that the number of descriptors stays level.
    for lane, url in enumerate(INBOX_LANES * urls):
        lanes.append(repeat("inbox", lane, partial(request_with_inbox, Connection(url))))
        responders.append(asyncio.create_task(respond(Connection(url))))
    asyncio.get_running_loop().add_reader(0, stopping.set)
    await asyncio.gather(*lanes)
    for client in clients:
        await client.close()


asyncio.run(main())
