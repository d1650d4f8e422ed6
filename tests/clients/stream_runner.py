"""Runs two streams on the queue `source` until it is killed: a copy, and a sum per window."""

import asyncio
import sys

from queen import Queen, Stream


async def main(url):
    async with Queen(url=url) as queen:
        options = dict(url=url, batch_size=10, max_wait_millis=100)
        await Stream.from_(queen.queue("source")).to(queen.queue("copies")).run("copy", **options)
        await (
            Stream.from_(queen.queue("source"))
            # Idle flushes are off, because this SDK sends them without a lease.
            .window_tumbling(seconds=25, event_time=lambda m: m["data"]["n"] * 1000, idle_flush_ms=0)
            .aggregate({"sum": lambda data: data["n"]})
            .to(queen.queue("sums"))
            .run("sum", **options)
        )
        await asyncio.to_thread(sys.stdin.read)


asyncio.run(main(sys.argv[1]))
