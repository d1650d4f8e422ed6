"""Serves the queue "greet" at QUEEN_URL until SIGTERM or SIGINT. Usage: python worker.py"""

import asyncio

from queen_rpc import Client


async def main():
    client = Client()
    await client.serve("greet", lambda name: f"Hello, {name}!", concurrency=1)
    await client.run()


asyncio.run(main())
