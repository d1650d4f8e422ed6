"""Takes a screenshot of the overview under a load of calls and of both kinds of queues. Run by dashboard_screenshot.sh.

Usage: dashboard_screenshot.py URL FILE
"""

import asyncio
import math
import shutil
import sys
import time
from functools import partial

from dashboard_services import replies_after
from playwright.async_api import async_playwright
from queen_rpc import Client

URL, FILE = sys.argv[1:]
WIDTH = 1360
# Long enough to draw the charts.
SETTLE_S = 70
TICK_S = 0.1
# Average operations per second.
SERVICES = {"quotes": 180, "accounts": 60}
EPHEMERAL_QUEUES = {"presence": 300, "invalidations": 120}
DURABLE_QUEUES = {"payments": 40, "emails": 20}


async def repeat(send, rate):
    """Calls `send` with the payloads of each tick, at a rate that rises and falls."""
    while True:
        count = round(rate * TICK_S * (1 + 0.3 * math.sin(time.monotonic() / 6 + rate)))
        await asyncio.gather(send(range(count)), asyncio.sleep(TICK_S))


async def start_load(client):
    def call(service, payloads):
        return asyncio.gather(*(client.request(service, payload) for payload in payloads))

    def push(queue, payloads):
        return client.push_many(queue, [{"payload": payload} for payload in payloads])

    senders = []
    for service, rate in SERVICES.items():
        await client.serve(service, replies_after(0.002), concurrency=32)
        senders.append(repeat(partial(call, service), rate))
    for queue, rate in EPHEMERAL_QUEUES.items():
        await client.ephemeral.work(queue, replies_after(0.002), concurrency=64)
        senders.append(repeat(partial(client.ephemeral.push_many, queue), rate))
    for queue, rate in DURABLE_QUEUES.items():
        await client.work(queue, replies_after(0.05), concurrency=16)
        senders.append(repeat(partial(push, queue), rate))
    return [asyncio.create_task(sender) for sender in senders]


async def main():
    async with async_playwright() as playwright, Client(URL) as client:
        browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = await browser.new_page(viewport={"width": WIDTH, "height": 1000})
        senders = await start_load(client)
        await page.goto(URL)
        failed, _ = await asyncio.wait(senders, timeout=SETTLE_S)
        assert not failed, failed
        charts = await page.get_by_role("heading", name="This broker").bounding_box()
        await page.set_viewport_size({"width": WIDTH, "height": int(charts["y"])})
        await page.screenshot(path=FILE)
        for sender in senders:
            sender.cancel()


asyncio.run(main())
