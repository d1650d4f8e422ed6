"""Echoes requests with the published SDK. Usage: python sdk_responder.py URL QUEUE COUNT"""

import asyncio
import sys

from queen import Queen


async def main(url, queue, count):
    async with Queen(url) as queen:
        for _ in range(int(count)):
            popped = await queen.ephemeral.pop(queue, batch=1, wait=True, commit_on_delivery=True)
            request = popped["messages"][0]["payload"]
            reply = {"id": request["id"], "data": request["data"]}
            # Without the wrapper, the SDK would send only the value of "data".
            await queen.ephemeral.push(request["replyTo"], [{"payload": reply}])


asyncio.run(main(*sys.argv[1:]))
