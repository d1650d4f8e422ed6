"""Sends a burst through the published Python SDK's buffer, whose batches are larger than the queue.

Usage: python buffered_burst.py URL. Prints "ok" and exits 0 on success.
"""

import asyncio
import sys
import uuid

from queen import Queen

# The buffer sends 100 messages at once.
SENT = 115


async def burst(ephemeral, padding_bytes, kept, **limits):
    queue = f"burst-{uuid.uuid4().hex}"
    await ephemeral.configure(queue, policy="dropOldest", **limits)
    for number in range(SENT):
        await ephemeral.push(queue, [{"number": number, "padding": "x" * padding_bytes}], buffered=True)
    # The buffer would repeat a rejected batch indefinitely.
    await asyncio.wait_for(ephemeral.flush(queue), 30)
    popped = await ephemeral.pop(queue, batch=SENT)
    numbers = [message["payload"]["number"] for message in popped["messages"]]
    assert numbers == list(range(SENT - kept, SENT)), numbers
    await ephemeral.delete(queue)


async def main(url):
    async with Queen(url) as queen:
        await burst(queen.ephemeral, padding_bytes=0, kept=50, max_length=50)
        await burst(queen.ephemeral, padding_bytes=11_000, kept=95, max_bytes=1 << 20)
    print("ok")


asyncio.run(main(sys.argv[1]))
