"""One state machine per booking: a hold expires unless a payment arrives first.

    pip install queen-mq
    python examples/booking.py [URL]

Each booking has a partition for its events, a key for its state and a timer for its deadline.
A partition is leased to one worker at a time, so any number of workers can run `work`.
"""

import asyncio
import signal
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


async def read_state(queen, booking):
    return (await queen.kv.get(BOOKINGS, booking)).get("value", "new")


async def handle(queen, message):
    """Applies one event. If the worker crashes before the commit, the event is redelivered."""
    booking = message["partition"]
    state = TRANSITIONS.get((await read_state(queen, booking), message["data"]["event"]))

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


async def work(queen, stopping):
    """Handles events until `stopping` is set, and then finishes the current one."""

    async def on_message(message):
        try:
            await handle(queen, message)
        except Exception as error:
            # The event is retried and then dead-lettered, which unblocks its partition.
            print(f"{message['partition']}: {error!r}", file=sys.stderr)
            await queen.ack(message, "failed", {"error": repr(error)})

    # An idle worker stops when its long poll ends.
    events = queen.queue(BOOKINGS).batch(1).auto_ack(False).timeout_millis(1000)
    # `consume` raises an error such as an expired token. `pop` would return no messages instead.
    await events.consume(on_message, signal=stopping)


async def simulate_customers(queen, stopping):
    steps = [("ada", ["reserve", "pay"], "confirmed"), ("bob", ["reserve"], "expired"), ("bob", ["pay"], "refunded")]
    for booking, events, outcome in steps:
        await queen.queue(BOOKINGS).partition(booking).push([{"data": {"event": e}} for e in events])
        while await read_state(queen, booking) != outcome:
            if stopping.is_set():
                return
            await asyncio.sleep(0.05)
    stopping.set()


def stop(stopping):
    stopping.set()
    # A second Ctrl-C ends the process at once. The delay skips a copy of the first from a launcher.
    asyncio.get_running_loop().call_later(0.5, signal.signal, signal.SIGINT, signal.SIG_DFL)


async def main(url="http://127.0.0.1:6632"):
    async with Queen(url) as queen:
        # Install these after Queen(), whose own handlers exit at once.
        stopping = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop, stopping)
        customers = asyncio.wait_for(simulate_customers(queen, stopping), 60)
        await asyncio.gather(work(queen, stopping), customers)


asyncio.run(main(*sys.argv[1:]))
