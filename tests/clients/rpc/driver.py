"""Runs test commands on the Python library. driver.rs describes the protocol."""

import asyncio
import json
import logging
import math
import ssl
import sys
import threading
import time
from decimal import Decimal

from queen_rpc import ApplicationError, Client, Member, Message, QueenError

events = []


class UnprintableError(Exception):
    __str__ = None


class LogRecorder(logging.Handler):
    def emit(self, record):
        events.append(f"log: {self.format(record)}")


def failing_callback(event):
    def callback(_argument):
        events.append(event)
        raise RuntimeError("the callback failed")

    return callback


def from_command(data):
    match data:
        case {"$bytes": values}:
            return bytes(values)
        case "$nan":
            return {"a": [math.nan]}
        case "$infinity":
            return math.inf
    return data


def to_outcome(value):
    match value:
        case Member() | Message():
            return to_outcome(value._asdict())
        case dict():
            return {key: to_outcome(item) for key, item in value.items()}
        case list():
            return [to_outcome(item) for item in value]
        case bytes():
            return {"$bytes": list(value)}
        case Decimal():  # The test cannot read such a number.
            return None
    return value


class Driver:
    def __init__(self, urls, ca=None, shuffleUrls=False, **options):
        self.client = Client(
            urls,
            tls=ca and ssl.create_default_context(cadata=ca),
            shuffle_urls=shuffleUrls,
            on_connected=failing_callback("connected"),
            on_disconnected=failing_callback("disconnected"),
            **options,
        )
        self.released = asyncio.Event()
        self.service = self.watch = None
        self.tasks = {}
        self.consumers = {}

    async def handle(self, data, context):
        context.reply_headers |= {f"echo-{key}": text for key, text in context.headers.items()}
        match data:
            case "fail":
                raise ValueError("out of stock")
            case "panic":
                raise UnprintableError
            case "reject":
                raise ApplicationError("sold_out", "no tea", {"left": 0})
            case "block":
                events.append("blocked")
                await self.released.wait()
            case "hang":
                events.append("started")
                try:
                    await asyncio.Future()
                finally:
                    events.append("cancelled")
            case "stubborn":
                events.append("started")
                while not self.released.is_set():
                    try:
                        await self.released.wait()
                    except asyncio.CancelledError:
                        events.append("cancelled")
            case "subject":
                return context.subject
            case "deadline":
                return int((context.deadline - time.monotonic()) * 1000)
            case "close":
                await self.service.close()
            case "nan":
                return math.nan
            case {"job": job}:
                events.append(f"job {job}")
                await asyncio.sleep(0.05)
                if service := data.get("calls"):
                    await self.client.request(service, 1)
                    await self.client.request(service, 2, 600)
                    await self.client.publish("progress", 3)
        return data

    def handle_blocking(self, data, context):
        if data == "fail":
            raise ValueError("out of stock")
        if data == "stubborn":
            events.append("started")
            while not (context.cancelled or self.released.is_set()):
                time.sleep(0.005)
            if context.cancelled:
                events.append("cancelled")
            while not self.released.is_set():
                time.sleep(0.005)
        return data

    def parts(self, plan):
        for index in range(plan["count"]):
            events.append("part")
            yield [index, "é" * plan.get("padding", 0)]
        if plan.get("then") == "fail":
            raise ValueError("out of stock")

    async def generate(self, plan):
        try:
            for part in self.parts(plan):
                yield part
            if plan.get("then") == "hang":
                await asyncio.Future()
        finally:
            events.append("ended")
            if plan.get("then") == "linger":
                await self.released.wait()

    def generate_blocking(self, plan, context):
        thread = threading.current_thread()
        try:
            yield from self.parts(plan)
            while plan.get("then") == "hang" and not context.cancelled:
                time.sleep(0.005)
        finally:
            assert threading.current_thread() is thread
            events.append("ended")
            while plan.get("then") == "linger" and not self.released.is_set():
                time.sleep(0.005)

    async def request_stream(self, queue, data, timeout, label, **options):
        parts = []
        try:
            async for part in self.client.request_stream(queue, data, timeout, **options):
                parts.append(part)
                if label == "leave":
                    break
                if label == "pause":
                    events.append("paused")
                    await self.released.wait()
        except QueenError as error:
            return {"parts": parts, "error": error.code}
        return {"parts": parts, "error": None}

    async def request(self, queue, data, timeout, **options):
        has_headers = options["headers"] is not None
        send = self.client.request_with_headers if has_headers else self.client.request
        pending = send(queue, from_command(data), timeout, **options)
        if isinstance(data, list):
            data.clear()
        reply = await pending
        return {"data": reply.payload, "headers": reply.headers} if has_headers else reply

    async def request_many(self, queue, data, timeout, headers):
        replies = []
        try:
            async for reply in self.client.request_many(queue, data, timeout, headers=headers):
                is_error = isinstance(reply, QueenError)
                replies.append({"$error": reply.message} if is_error else reply)
        except QueenError as error:
            return {"replies": replies, "error": error.code, "missing": error.missing}
        return {"replies": replies, "error": None, "missing": None}

    async def serve(self, queue, concurrency, broadcast, label, blocking, abandonAfterMs):
        def handle_label(_data, context):
            return handle(label, context)

        handle = self.handle_blocking if blocking else self.handle
        handler = handle_label if broadcast and label is not None else handle
        options = {"broadcast": broadcast, "label": label, "blocking": blocking}
        if abandonAfterMs is not None:
            options["abandon_after"] = abandonAfterMs / 1000
        self.service = await self.client.serve(queue, handler, concurrency=concurrency, **options)
        self.consumers[queue] = self.service

    async def execute(self, op, queue, data, timeoutMs, headers, waitForResponder, label, **serve_options):
        timeout = timeoutMs / 1000
        match op:
            case "request" | "requestInteger":
                options = {"headers": headers, "wait_for_responder": waitForResponder}
                reply = await self.request(queue, data, timeout, **options)
                return reply if op == "request" else str(reply)
            case "publish":
                return await self.client.publish(queue, from_command(data), timeout=timeout)
            case "requestMany":
                return await self.request_many(queue, from_command(data), timeout, headers)
            case "requestFirst":
                async for reply in self.client.request_many(queue, from_command(data), timeout):
                    return reply
            case "requestStream":
                options = {"wait_for_responder": waitForResponder}
                return await self.request_stream(queue, from_command(data), timeout, label, **options)
            case "serveStream":
                blocking = serve_options["blocking"]
                handler = self.generate_blocking if blocking else self.generate
                await self.client.serve(queue, handler, concurrency=data, blocking=blocking)
            case "serve" | "serveBroadcast":
                await self.serve(queue, data, op == "serveBroadcast", label, **serve_options)
            case "subscribe" | "subscribeWithSubject":
                options = {"label": label, "with_subject": op != "subscribe"}
                self.consumers[queue] = await self.client.subscribe(queue, **options)
            case "next" | "nextWithSubject":
                return await anext(self.consumers[queue], "$end")
            case "watch":
                self.watch = await self.client.watch_members(queue)
            case "nextEvent":
                event = await anext(self.watch, None)
                return [event.type, event.member or event.members] if event else "$end"
            case "watched":
                return self.watch.members
            case "closeWatch":
                await self.watch.close()
            case "countMembers":
                return len(await self.client.members(queue, timeout))
            case "members":
                return await self.client.members(queue, timeout)
            case "close":
                await self.consumers[queue].close(timeout)
            case "closeClient":
                await self.client.close()
            case "cancel":
                self.tasks[data].cancel()
            case "busy":
                time.sleep(data / 1000)
            case "release":
                self.released.set()
            case "token":
                self.client.set_token(data)
            case "events":
                return events

    async def report(self, tag, command):
        try:
            outcome = {"Ok": await self.execute(**command)}
        except (TypeError, ValueError) as error:
            outcome = {"Err": ["invalid", str(error)]}
        except QueenError as error:
            code = "invalid" if error.code == "invalid_reply" else error.code
            outcome = {"Err": [code, error.message]}
            if code := error.handler_code:
                fields = {"handlerCode": code, "message": error.message, "data": error.data}
                outcome = {"Ok": fields}
        print(json.dumps([tag, to_outcome(outcome)]), flush=True)

    async def run(self):
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            for tag, command in json.loads(line):
                self.tasks[tag] = asyncio.create_task(self.report(tag, command))


logging.getLogger("queen_rpc").addHandler(LogRecorder())
asyncio.run(Driver(**json.loads(sys.argv[1])).run())
