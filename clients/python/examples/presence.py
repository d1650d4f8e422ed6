"""Shows who is in a room. Usage: python presence.py [URL]"""

import asyncio
import sys

from queen_rpc import Client


async def online(client):
    members = await client.members("room.7")
    return sorted(member.label["name"] for member in members if member.label)


async def main(url="http://127.0.0.1:6632"):
    async with Client(url) as client:
        # A subscriber is a member until it closes or its connection fails. It needs no heartbeat.
        await client.subscribe("room.7", label={"name": "ada"})
        bob = await client.subscribe("room.7", label={"name": "bob"})
        print("online:", ", ".join(await online(client)))

        await bob.close()
        # The list can take up to a second to change.
        while "bob" in (names := await online(client)):
            await asyncio.sleep(0.1)
        print("online:", ", ".join(names))


asyncio.run(main(*sys.argv[1:]))
