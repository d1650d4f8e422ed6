"""Calls a service. Usage: python request_reply.py [URL]"""

import asyncio
import sys

from queen_rpc import Client


async def main(url=None):
    async with Client(url) as client:
        await client.serve("sum", sum, concurrency=1)
        print("2 + 3 =", await client.request("sum", [2, 3], timeout=30))


asyncio.run(main(*sys.argv[1:]))
