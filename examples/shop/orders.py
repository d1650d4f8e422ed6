"""A durable worker. It holds the stock of an order, and releases it unless a payment arrives in time.

Each order has a partition for its events, a key for its state and a timer for its deadline.
One transaction acks an event and records its effects, so they happen exactly once.
"""

import asyncio
import base64
import os
import signal

import httpx
from common import PRODUCTS, api

TOKEN = os.environ["QUEEN_TOKEN"]
HOLD_MS = 1000 * int(os.getenv("SHOP_HOLD_S", "20"))
# (state, event): next state. Other events are ignored, such as a timeout that has fired just after the payment.
TRANSITIONS = {("new", "place"): "held", ("held", "pay"): "paid", ("held", "timeout"): "expired"}


def ack(message):
    return {field: message[field] for field in ("transactionId", "partitionId", "leaseId", "consumerGroup")}


async def commit(message, order=None):
    """Acks the message, and stores the order with the effects of its new state."""
    key = message["partition"]
    step = {"operations": [{"type": "ack", **ack(message)}], "kv": [], "timers": []}
    if order:
        step["kv"].append({"op": "put", "ns": "orders", "key": key, "value": order, "ttlSeconds": 86400})
        reserve = {"op": "incr", "ns": "reserved", "key": order["item"], "forever": True, "required": True}
        timer = {"queue": "orders", "timerKey": key}
        if order["state"] == "held":
            step["kv"].append(reserve | {"delta": order["count"], "max": PRODUCTS[order["item"]]["stock"]})
            timeout = {"txn": "timeout", "payload": base64.b64encode(b'{"event":"timeout"}').decode()}
            step["timers"].append(timer | timeout | {"op": "schedule", "partition": key, "delayMs": HOLD_MS})
        elif order["state"] == "paid":
            step["timers"].append(timer | {"op": "cancel"})
        elif order["state"] == "expired":
            step["kv"].append(reserve | {"delta": -order["count"]})
    return await api(TOKEN, "transaction", step)


async def handle(message):
    event = message["data"]
    stored = await api(TOKEN, "kv", {"operations": [{"op": "get", "ns": "orders", "key": message["partition"]}]})
    order = stored["results"][0].get("value") or event.get("order", {})
    state = TRANSITIONS.get((order.get("state", "new"), event["event"]))
    result = await commit(message, state and order | {"state": state})
    if result.get("reason") == "kv_precondition":
        result = await commit(message, order | {"state": "sold out"})
    if not result["success"]:
        raise RuntimeError(f"rolled back: {result['reason']}")
    if state:
        for topic in ("stock.changed", f"user:{order['user']}"):
            await api(TOKEN, "ephemeral/push", {"queue": topic, "publish": True, "messages": [{"payload": None}]})


def is_temporary(error):
    if isinstance(error, httpx.HTTPStatusError):
        return error.response.status_code == 429 or error.response.is_server_error
    return isinstance(error, httpx.TransportError)


def stop(stopping):
    stopping.set()
    # A second Ctrl-C ends the process at once. The delay skips a copy of the first from a launcher.
    asyncio.get_running_loop().call_later(0.5, signal.signal, signal.SIGINT, signal.SIG_DFL)


async def main():
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop, stopping)
    while not stopping.is_set():
        try:
            popped = await api(TOKEN, "pop/queue/orders", batch=1, leaseSeconds=10, wait="true", timeout=1000)
            for message in popped["messages"] if popped else []:
                try:
                    await handle(message)
                except Exception as error:
                    if is_temporary(error):
                        raise
                    # The event is retried and then dead-lettered, which unblocks its partition.
                    print(f"orders: {error!r}", flush=True)
                    await api(TOKEN, "ack", ack(message) | {"status": "failed", "error": repr(error)})
        except httpx.HTTPError as error:
            # An event that was not acked is delivered again when its lease ends.
            print(f"orders: {error!r}", flush=True)
            await asyncio.sleep(1)


asyncio.run(main())
