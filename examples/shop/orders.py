"""A durable worker. It holds the stock of an order, and releases it unless a payment arrives in time.

Each order has a partition for its events, a key for its state and a timer for its deadline.
One transaction acks an event and records its effects, so they happen exactly once.
"""

import asyncio
import os

from common import PRODUCTS
from queen_rpc import Client

HOLD_S = int(os.getenv("SHOP_HOLD_S", "20"))
# (state, event): next state. Other events are ignored, such as a timeout that has fired just after the payment.
TRANSITIONS = {("new", "place"): "held", ("held", "pay"): "paid", ("held", "timeout"): "expired"}

client = Client()


async def handle(job):
    key = job.partition
    order = await client.kv.get("orders", key) or job.payload.get("order", {})
    state = TRANSITIONS.get((order.get("state", "new"), job.payload["event"]))
    if not state:
        return
    item, count = order["item"], order["count"]
    stock = PRODUCTS[item]["stock"]
    if state == "held" and await client.kv.get("reserved", item, 0) + count > stock:
        state = "sold out"

    if state == "held":
        # Another order can take the last pack after the read above. `max` then fails this job, and it is retried.
        job.incr("reserved", item, count, max=stock, ttl=None)
        job.schedule("orders", {"event": "timeout"}, key=key, partition=key, delay=HOLD_S)
    elif state == "paid":
        job.cancel_timer("orders", key)
    elif state == "expired":
        job.incr("reserved", item, -count, ttl=None)
    job.put("orders", key, order | {"state": state}, ttl=86_400)
    job.push("notifications", None, partition=order["user"])


async def notify(job):
    """A publish in `handle` would come before the commit, and pages would reload the old state."""
    await client.publish("stock.changed", None)
    await client.publish(f"user:{job.partition}", None)


async def main():
    await client.work("orders", handle, concurrency=8, timeout=60)
    await client.work("notifications", notify, concurrency=8, timeout=60)
    await client.run()


asyncio.run(main())
