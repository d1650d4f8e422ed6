"""The six verbs of an ephemeral queue: configure, push, pop, ack, reset and delete.

pip install queen-mq
python examples/ephemeral.py [URL]
"""

import asyncio
import sys
import uuid

from queen import Queen

PRICES = f"prices-{uuid.uuid4().hex[:8]}"


async def main(url="http://127.0.0.1:6632"):
    async with Queen(url) as queen:
        ephemeral = queen.ephemeral
        # This is optional. A push or pop creates a queue with default options.
        await ephemeral.configure(PRICES, max_length=3, policy="dropOldest")
        for price in (10, 11, 12, 13):
            await ephemeral.push(PRICES, [{"payload": price}])

        popped = await ephemeral.pop(PRICES, group="screens", batch=2)
        print("popped:", [message["payload"] for message in popped["messages"]])
        acked = await ephemeral.ack(PRICES, popped["messages"], group="screens")
        print("acked:", [result["outcome"] for result in acked["results"]])

        print("dropped:", (await ephemeral.reset(PRICES))["dropped"])
        print("deleted:", (await ephemeral.delete(PRICES))["deleted"])


asyncio.run(main(*sys.argv[1:]))
