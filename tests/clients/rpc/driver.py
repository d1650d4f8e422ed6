"""Runs test commands on the Python library. driver.rs describes the protocol."""

import asyncio
import json
import ssl
import sys
import time

from queen_rpc import Client, QueenError


class UnprintableError(Exception):
    __str__ = None


async def main(urls, ca=None, maxPending=1024, **options):
    tls = ca and ssl.create_default_context(cadata=ca)
    client = Client(urls, tls=tls, max_pending=maxPending, **options)
    released, tasks, consumers = asyncio.Event(), {}, {}

    async def handle(data):
        if data == "fail":
            raise ValueError("out of stock")
        if data == "panic":
            raise UnprintableError
        if data == "block":
            await released.wait()
        return data

    async def execute(op, queue, data, timeoutMs):
        match op:
            case "request":
                reply = client.request(queue, data, timeoutMs / 1000)
                if isinstance(data, list):
                    data.clear()
                return await reply
            case "publish":
                await client.publish(queue, data, timeout=timeoutMs / 1000)
            case "serve":
                consumers[queue] = await client.serve(queue, handle, data)
            case "subscribe":
                consumers[queue] = await client.subscribe(queue)
            case "next":
                return await anext(consumers[queue])
            case "close":
                await consumers[queue].close()
            case "cancel":
                tasks[data].cancel()
            case "busy":
                time.sleep(data / 1000)
            case "release":
                released.set()
            case "token":
                client.set_token(data)

    async def report(tag, command):
        try:
            outcome = {"Ok": await execute(**command)}
        except QueenError as error:
            outcome = {"Err": [error.code, error.message]}
        print(json.dumps([tag, outcome]), flush=True)

    while line := await asyncio.to_thread(sys.stdin.buffer.readline):
        for tag, command in json.loads(line):
            tasks[tag] = asyncio.create_task(report(tag, command))


asyncio.run(main(**json.loads(sys.argv[1])))
