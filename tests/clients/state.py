"""Exercises KV, timers, locks and transactions with the published Python SDK.

usage: state.py URL; needs an empty database, and prints `ok` at the end.
"""

import asyncio
import sys

from queen import Queen


async def keys(queen):
    kv = queen.kv
    assert not await kv.get("py", "a/1")
    first = await kv.put("py", "a/1", {"n": 1}, ttl_seconds=600)
    assert await kv.check("py", "a/1", expect=first["version"])
    assert await kv.put("py", "a/1", None, forever=True, expect=first["version"])
    assert (await kv.delete("py", "a/1", expect=first["version"]))["reason"] == "version"
    assert not await kv.put_if_absent("py", "a/1", 2, forever=True, required=True)
    for expected in (True, False):
        assert await kv.once("py", "a/2", ttl_seconds=600) is expected
        assert bool(await kv.incr("py", "a/3", max=1, ttl_seconds=600)) is expected
    assert [row["value"] for row in await kv.list_all("py", "a/", limit=2)] == [None, True, 1]
    assert await kv.delete("py", "a/1")
    assert (await kv.get_many("py", ["a/1", "a/2"]))["missing"] == ["a/1"]


async def timers(queen):
    for key in ("a/1", "a/2"):
        assert await queen.timers.schedule("reminders", key, {"n": 1}, delay_ms=600_000)
    assert len(await queen.timers.list_all("reminders", limit=1)) == 2
    assert await queen.timers.peek("reminders", "a/1")
    for status in ("cancelled", "absent"):
        assert (await queen.timers.cancel("reminders", "a/1"))["status"] == status
    timer = await queen.timer("reminders").key("a/2").payload({"n": 2}).after_ms(50).reschedule()
    [message] = await queen.queue("reminders").wait(True).pop()
    assert (message["id"], message["data"]) == (timer["messageId"], {"n": 2}), message


async def locks(queen):
    first, second = (queen.lock("job", ttl_seconds=600) for _ in range(2))
    assert await first.acquire() and not await second.acquire()
    assert await first.renew()
    token = first.token
    assert await queen.transaction().guard(first).once("py", "guarded", forever=True).commit()
    assert await first.release()
    assert await second.acquire() and second.token > token
    permits = [queen.semaphore("pool", 2, ttl_seconds=600) for _ in range(3)]
    assert [bool(await permit.acquire()) for permit in permits] == [True, True, False]


async def transactions(queen):
    for reason in (None, "kv_precondition"):
        await queen.queue("payments").push([{"data": {"order": 1}}])
        [message] = await queen.queue("payments").wait(True).pop()
        step = queen.transaction().ack(message).once("py", "paid", ttl_seconds=600)
        step.kv.incr("py", "payments", forever=True)
        step.queue("receipts").push([{"data": {"order": 1}}])
        step.timer("surveys").key("1").payload({}).after_ms(600_000).schedule()
        result = await step.commit()
        assert result.get("reason") == reason, result
    assert (await queen.kv.get("py", "payments"))["value"] == 1
    assert len(await queen.queue("receipts").batch(10).pop()) == 1
    assert await queen.timers.peek("surveys", "1")


async def main(url):
    async with Queen(url) as queen:
        for step in (keys, timers, locks, transactions):
            await asyncio.wait_for(step(queen), 60)
            print(step.__name__)
    print("ok")


asyncio.run(main(sys.argv[1]))
