"""Evicts a changed key from every cache. Usage: python cache_invalidation.py [URL]"""

import asyncio
import sys

from queen_rpc import Client


async def main(url="http://127.0.0.1:6632"):
    async with Client(url) as client:
        # Each application server subscribes before it fills its cache, so it misses no change.
        changes = await client.subscribe("prices.changed")
        cache = {"tea": 3, "coffee": 4}

        # The writer publishes the key after it has updated the database.
        await client.publish("prices.changed", "tea")

        cache.pop(await anext(changes), None)
        print("cached:", *cache)


asyncio.run(main(*sys.argv[1:]))
