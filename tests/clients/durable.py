"""Exercises durable queues with the published Python SDK, following the examples in its README.

usage: durable.py URL; prints `ok` at the end.
"""

import asyncio
import sys
import uuid

from queen import Queen

RUN = uuid.uuid4().hex[:8]


def name(text):
    """Returns a queue name unique to this run; queues from earlier runs may still exist."""
    return f"{text}-{RUN}"


async def drain(queen, queue, group=None, count=1):
    """Pops and acks until `count` messages have arrived. Returns them in delivery order."""
    received = []
    for _ in range(200):
        builder = queen.queue(queue).batch(50).partitions(16).wait(True)
        if group:
            builder = builder.group(group).subscription_mode("all")
        for message in await builder.pop():
            received.append(message)
            await queen.ack(message, True, {"group": group} if group else {})
        if len(received) >= count:
            return received
    raise AssertionError(f"{len(received)} of {count} messages came")


async def quick_start(queen):
    queue = name("tasks")
    await queen.queue(queue).create()
    await queen.queue(queue).push([{"data": {"task": "send-email", "to": "alice@example.com"}}])
    seen = []

    async def process(message):
        seen.append(message["data"])

    # Without batch(1) the broker chooses the size and the handler receives a list.
    await queen.queue(queue).batch(1).limit(1).consume(process)
    assert seen == [{"task": "send-email", "to": "alice@example.com"}], seen


async def partitions_keep_their_order(queen):
    queue = name("user-events")
    for event in ("login", "view-page", "logout"):
        await queen.queue(queue).partition("user-123").push([{"data": {"event": event}}])
    await queen.queue(queue).partition("user-456").push([{"data": {"event": "login"}}])
    received = await drain(queen, queue, count=4)
    order = [m["data"]["event"] for m in received if m["partition"] == "user-123"]
    assert order == ["login", "view-page", "logout"], order


async def each_group_receives_all_messages(queen):
    queue = name("emails")
    await queen.queue(queue).push([{"data": {"n": n}} for n in range(3)])
    for group in ("processors", "analytics"):
        received = await drain(queen, queue, group, 3)
        assert [m["data"]["n"] for m in received] == [0, 1, 2], received


async def duplicate_push_is_ignored(queen):
    queue = name("payments")
    for _ in range(2):
        await queen.queue(queue).push([{"transactionId": "charge-1", "data": {"value": 42}}])
    await queen.queue(queue).push([{"transactionId": "charge-2", "data": {"value": 43}}])
    received = await drain(queen, queue, count=2)
    assert [m["transactionId"] for m in received] == ["charge-1", "charge-2"], received


async def consumes_in_batches(queen):
    queue = name("batches")
    await queen.queue(queue).push([{"data": {"n": n}} for n in range(40)])
    seen = []

    async def process(messages):
        seen.extend(message["data"]["n"] for message in messages)

    await queen.queue(queue).batch(20).limit(40).consume(process)
    assert sorted(seen) == list(range(40)), seen


async def nack_redelivers(queen):
    queue = name("flaky")
    await queen.queue(queue).push([{"data": {"n": 1}}])
    [message] = await queen.queue(queue).batch(1).wait(True).pop()
    await queen.ack(message, False)
    [again] = await queen.queue(queue).batch(1).wait(True).pop()
    assert again["transactionId"] == message["transactionId"]
    await queen.ack(again, True)


async def transaction_is_atomic(queen):
    source, target = name("input"), name("output")
    await queen.queue(source).push([{"data": {"n": 1}}])
    [message] = await queen.queue(source).batch(1).wait(True).pop()
    await queen.transaction().ack(message).queue(target).push([{"data": {"n": 2}}]).commit()
    [result] = await queen.queue(target).batch(1).wait(True).pop()
    assert result["data"] == {"n": 2}, result
    # Acking the same message again must abort the whole transaction.
    try:
        await queen.transaction().ack(message).queue(target).push([{"data": {"n": 3}}]).commit()
    except Exception as err:
        assert "invalid or expired lease" in str(err), err
    else:
        raise AssertionError("an acked message was acked again")
    await queen.ack(result, True)
    assert await queen.queue(target).batch(1).wait(False).pop() == []


async def buffered_pushes_arrive(queen):
    queue = name("buffered")
    for n in range(250):
        await queen.queue(queue).buffer({"message_count": 100, "time_millis": 1000}).push([{"data": {"n": n}}])
    await queen.flush_all_buffers()
    received = await drain(queen, queue, count=250)
    assert [m["data"]["n"] for m in received] == list(range(250))


async def commit_on_delivery_needs_no_ack(queen):
    queue = name("metrics")
    await queen.queue(queue).push([{"data": {"n": 1}}])
    received = await queen.queue(queue).batch(5).commit_on_delivery().pop()
    assert len(received) == 1, received
    assert await queen.queue(queue).batch(5).wait(False).pop() == []


async def main(url):
    async with Queen(url) as queen:
        for step in (
            quick_start,
            partitions_keep_their_order,
            each_group_receives_all_messages,
            duplicate_push_is_ignored,
            consumes_in_batches,
            nack_redelivers,
            transaction_is_atomic,
            buffered_pushes_arrive,
            commit_on_delivery_needs_no_ack,
        ):
            await asyncio.wait_for(step(queen), 60)
            print(step.__name__)
    print("ok")


asyncio.run(main(sys.argv[1]))
