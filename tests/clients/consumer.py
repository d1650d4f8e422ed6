"""Prints the jobs of a queue, using the published Python SDK's `consume` and its defaults.

usage: consumer.py URL QUEUE; ends after three jobs.
"""

import asyncio
import sys

from queen import Queen


async def handle(job):
    print("job", job["data"]["n"], flush=True)


async def main(url, queue):
    # Three 503s would end the consumer after 30 ms instead of 3 s.
    async with Queen(url, retry_delay_millis=10) as queen:
        await queen.queue(queue).each().limit(3).consume(handle)


asyncio.run(main(*sys.argv[1:]))
