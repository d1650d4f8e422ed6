"""Evicts a changed key from every cache. Usage: python cache_invalidation.py [URL]"""

import asyncio
import sys

from queen_rpc import Client

client = Client(*sys.argv[1:])
database = {"tea": 3, "coffee": 4}
# Holds the task that loads each value. Evicting a key thereby also discards a load in progress,
# which may have read the old value.
cache = {}


async def load_price(key):
    # Without its own timeout, a load that a handler starts would be cancelled with that handler.
    return await client.request("catalog.price", key, timeout=5)


async def price(key):
    def evict_if_failed(load):
        if (load.cancelled() or load.exception()) and cache.get(key) is load:
            del cache[key]

    if key not in cache:
        cache[key] = asyncio.create_task(load_price(key))
        cache[key].add_done_callback(evict_if_failed)
    # Cancelling one reader must not cancel the load for the others.
    return await asyncio.shield(cache[key])


async def evict(changes):
    async for key in changes:
        # An exception would end this task, and leave the cache stale.
        if isinstance(key, str):
            cache.pop(key, None)


async def main():
    async with client:
        await client.serve("catalog.price", lambda key: database[key], concurrency=1)
        # Subscribe before filling the cache. At a gap, any key may have changed.
        changes = await client.subscribe("prices.changed", on_gap=cache.clear)
        evicting = asyncio.create_task(evict(changes))
        await price("tea")
        await price("coffee")

        # The writer publishes the key after it has updated the database.
        database["tea"] = 5
        await client.publish("prices.changed", "tea")

        while "tea" in cache:
            await asyncio.sleep(0.01)
        print("cached:", *cache)
    await evicting


asyncio.run(main())
