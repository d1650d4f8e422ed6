"""Shows who is in a room. Usage: python presence.py [URL]"""

import asyncio
import sys

from queen_rpc import Client


def name(member):
    # Other clients choose the labels, so a name can be missing.
    return str(member.label.get("name")) if isinstance(member.label, dict) else "anonymous"


async def main(url=None):
    async with Client(url) as client:
        # A subscriber is a member until it closes or its connection fails. It needs no heartbeat.
        ada = await client.subscribe("room.7", label={"name": "ada"})
        async for event in await client.watch_members("room.7"):
            # The list comes first, and again whenever changes may have been missed.
            if event.type == "list":
                print("online:", ", ".join(map(name, event.members)))
                await client.subscribe("room.7", label={"name": "bob"})
            elif event.type == "joined":
                print("joined:", name(event.member))
                await ada.close()
            else:
                print("left:", name(event.member))
                break


asyncio.run(main(*sys.argv[1:]))
