"""One state machine per booking: a hold expires unless a payment arrives first.

    pip install ./clients/python
    python examples/booking.py [URL]

Each booking has a partition for its events, a key for its state and a timer for its deadline.
A partition is leased to one worker at a time, so any number of workers can run `handle`.
"""

import asyncio
import sys
import uuid

from queen_rpc import Client

# A new name for each run, used for both the queue and the KV namespace.
BOOKINGS = f"bookings-{uuid.uuid4().hex[:8]}"
EMAILS = f"{BOOKINGS}-emails"
HOLD_S = 1

# (state, event): next state. Other events are ignored, such as a timeout that fired while the
# payment was still in the queue.
TRANSITIONS = {
    ("new", "reserve"): "held",
    ("held", "pay"): "confirmed",
    ("held", "timeout"): "expired",
    ("expired", "pay"): "refunded",
}

client = Client(*sys.argv[1:])
sent = asyncio.Queue()


async def handle(job):
    """Applies one event. Its writes commit with its ack, so after a crash it has had no effect."""
    booking = job.partition
    previous = await client.kv.get(BOOKINGS, booking, "new")
    state = TRANSITIONS.get((previous, job.payload["event"]))
    if not state:
        return
    job.put(BOOKINGS, booking, state, ttl=86_400)
    job.push(EMAILS, state, partition=booking)
    if state == "held":
        job.schedule(BOOKINGS, {"event": "timeout"}, key=booking, partition=booking, delay=HOLD_S)
    elif state == "confirmed":
        job.cancel_timer(BOOKINGS, booking)


async def send_email(job):
    """An email cannot be rolled back, so it is a job of its own, which exists only after the commit."""
    print(f"{job.partition}: {job.payload}")
    sent.put_nowait((job.partition, job.payload))


async def simulate_customers():
    steps = [("ada", ["reserve", "pay"], "confirmed"), ("bob", ["reserve"], "expired"), ("bob", ["pay"], "refunded")]
    for booking, events, outcome in steps:
        await client.push_many(BOOKINGS, [{"payload": {"event": event}, "partition": booking} for event in events])
        while await sent.get() != (booking, outcome):
            pass


async def main():
    async with client:
        await client.work(BOOKINGS, handle, concurrency=8, timeout=60)
        await client.work(EMAILS, send_email, concurrency=8, timeout=60)
        # A real worker awaits only `run`, which ends at SIGTERM or Ctrl-C.
        await next(asyncio.as_completed([client.run(), simulate_customers()], timeout=60))


asyncio.run(main())
