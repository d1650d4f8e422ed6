"""One state machine per booking: a hold expires unless a payment arrives first.

    pip install queen-mq
    python examples/booking.py [URL]

Each booking has a partition for its events, a key for its state and a timer for its deadline.
A partition is leased to one worker at a time, so any number of workers can run `handle`.
"""

import asyncio
import sys
import uuid

from queen import Queen

# A new name for each run, used for both the queue and the KV namespace.
BOOKINGS = f"bookings-{uuid.uuid4().hex[:8]}"
HOLD_MS = 1000

# (state, event): next state. Other events are ignored, such as a timeout that fired while the
# payment was still in the queue.
TRANSITIONS = {
    ("new", "reserve"): "held",
    ("held", "pay"): "confirmed",
    ("held", "timeout"): "expired",
    ("expired", "pay"): "refunded",
}


async def handle(queen, message):
    """Applies one event. If the worker crashes before the commit, the event is redelivered."""
    booking = message["partition"]
    row = await queen.kv.get(BOOKINGS, booking)
    state = TRANSITIONS.get((row.get("value", "new"), message["data"]["event"]))

    step = queen.transaction().ack(message)
    if state:
        step.kv.put(BOOKINGS, booking, state, ttl_seconds=86400)
        step.queue(f"{BOOKINGS}-emails").push([{"data": {"booking": booking, "state": state}}])
    timer = step.timer(BOOKINGS).key(booking)
    if state == "held":
        timer.partition(booking).payload({"event": "timeout"}).after_ms(HOLD_MS).schedule()
    elif state == "confirmed":
        timer.cancel()
    await step.commit()
    if state:
        print(f"{booking}: {state}")
    return state


async def send(queen, booking, *events):
    await queen.queue(BOOKINGS).partition(booking).push([{"data": {"event": e}} for e in events])


async def work_until(queen, state):
    reached = asyncio.Event()

    async def on_message(message):
        if await handle(queen, message) == state:
            reached.set()

    # `consume` raises an error such as an expired token. `pop` would return no messages instead.
    await queen.queue(BOOKINGS).batch(1).auto_ack(False).consume(on_message, signal=reached)


async def main(url="http://127.0.0.1:6632"):
    async with Queen(url) as queen:
        await send(queen, "ada", "reserve", "pay")
        await work_until(queen, "confirmed")
        await send(queen, "bob", "reserve")
        await work_until(queen, "expired")
        await send(queen, "bob", "pay")
        await work_until(queen, "refunded")


asyncio.run(asyncio.wait_for(main(*sys.argv[1:]), 60))
