"""Tells every member of a room who is online. Usage: python presence.py [URL]"""

import asyncio
import sys

from queen_rpc import Client


async def main(url="http://127.0.0.1:6632"):
    async with Client(url) as client:
        members = {name: await client.subscribe("room.7") for name in ("bob", "eve")}
        # Repeat this as a heartbeat. The TTL keeps outdated ones from being delivered.
        await client.publish("room.7", "ada", ttl=30)
        for name, subscription in members.items():
            print(name, "sees", await anext(subscription))


asyncio.run(main(*sys.argv[1:]))
