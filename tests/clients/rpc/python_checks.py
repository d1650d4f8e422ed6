"""Checks behavior that is specific to the Python library. Arguments: URL QUEUE."""

import asyncio
import contextvars
import functools
import gc
import itertools
import json
import multiprocessing
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date, datetime
from enum import Enum
from unittest import TestCase, mock
from urllib.parse import urlsplit
from uuid import UUID

from picows import WSMsgType
from queen_rpc import ApplicationError, Client, GapError, QueenError
from queen_rpc._calls import Call
from queen_rpc._protocol import GAP, MESSAGE, encode_body
from queen_rpc._session import Session
from queen_rpc._transport import select_proxy

check = TestCase()
processes = multiprocessing.get_context("fork")


@dataclass
class Order:
    item: object
    _note: object = None


async def dataclasses_and_times_are_sent_without_loss(url, queue):
    moment = "2026-01-02T03:04:05.000006+00:19:32"
    items = [date(2026, 1, 2), datetime.fromisoformat(moment), UUID(int=0), Enum("Size", "S").S]
    expected = {"item": ["2026-01-02", moment, str(UUID(int=0)), 1], "_note": None}
    async with Client(url) as client:
        check.assertEqual(await client.request(queue, [Order(items)], timeout=60), [expected])


def proxy_is_selected_as_by_curl():
    with open(os.path.join(os.path.dirname(__file__), "proxy_rules.json")) as file:
        for url, variables, expected in json.load(file):
            with mock.patch.dict(os.environ, variables, clear=True):
                if expected == "error":
                    check.assertRaisesRegex(ValueError, "^all_proxy must be[^@]*$", Client, url)
                else:
                    check.assertEqual(select_proxy(urlsplit(url)), expected, (url, variables))


async def invalid_timeout_is_rejected(url, queue):
    async with Client(url) as client:
        with check.assertRaises(TypeError):
            await client.request(queue, 1, timeout="1")
        check.assertEqual(await client.request(queue, 2, timeout=60), 2)


async def client_survives_an_unexpected_exception(url, queue):
    async with Client(url) as client:
        with mock.patch.object(Call, "on_data", side_effect=RuntimeError):
            with check.assertRaisesRegex(QueenError, "outcome_unknown: .*RuntimeError"):
                await client.request(queue, 1, timeout=60)
        check.assertEqual(await client.request(queue, 2, timeout=60), 2)


async def timeout_outlasts_other_calls(url, queue):
    async with Client(url) as client:
        await client.request(queue, 0, timeout=60)
        unanswered = client.request(f"{queue}.unserved", 0, timeout=1, wait_for_responder=True)
        unanswered = asyncio.create_task(unanswered)
        await asyncio.gather(*(client.request(queue, n, timeout=60) for n in range(50)))
        with check.assertRaisesRegex(QueenError, "^timeout"):
            await asyncio.wait_for(unanswered, 30)


async def work_per_call_does_not_grow_with_the_backlog(url, queue):
    async def function_calls_per_request(count):
        events = itertools.count()
        async with Client(url) as client:
            sys.setprofile(lambda *_: next(events))
            await asyncio.gather(*(client.request(queue, n, timeout=60) for n in range(count)))
            sys.setprofile(None)
        return next(events) / count

    without_backlog = await function_calls_per_request(500)
    check.assertLess(await function_calls_per_request(2000), 1.5 * without_backlog)


async def misspelled_options_and_inexact_values_are_rejected(url, queue):
    check.assertRaises(TypeError, Client, url, shufle_urls=True)
    async with Client(url) as client:
        check.assertRaises(TypeError, client.request, queue, 1, timeuot=1)
        check.assertRaises(TypeError, client.serve, queue, print, concurency=1)
        check.assertRaises(TypeError, client.request, queue, 1, headers={"a": 1})
        nan = float("nan")
        values = [[b"nested"], {1: 2}, {1}, 2**64, (None, float("-inf")), Order, Order(nan)]
        for value in [*values, Enum("Odd", {"A": nan}).A]:
            check.assertRaises((TypeError, ValueError), client.request, queue, value)
        for value in [b"", [None, "null", 1e308], -(2**63), 2**64 - 1, "1" * 30]:
            check.assertEqual(await client.request(queue, value, timeout=60), value)


async def serve_requires_concurrency(url, queue):
    def stream(_):
        yield 1

    async with Client(url) as client:
        for handler, options in (print, {}), (print, {"broadcast": True}), (stream, {}):
            with check.assertRaisesRegex(TypeError, "concurrency is required: set it to the number of handlers"):
                await client.serve(queue, handler, **options)
        check.assertRaises(TypeError, client.serve, queue, print, 1)


async def only_a_required_second_parameter_receives_the_context(url, queue):
    def with_context(_payload, context):
        return context.headers["a"]

    @functools.wraps(with_context)
    def injecting(payload):
        return with_context(payload, mock.Mock(headers={"a": "injected"}))

    handlers = [(with_context, "b"), (injecting, "injected"), (lambda _, n=7: n, 7), (max, 2)]
    async with Client(url) as client:
        for index, (handler, expected) in enumerate(handlers):
            await client.serve(name := f"{queue}.signature{index}", handler, concurrency=64)
            check.assertEqual(await client.request(name, [1, 2], 60, headers={"a": "b"}), expected)


async def handler_errors_are_logged_once(url, queue):
    class UnprintableError(Exception):
        __str__ = None

    def failing_handler(index):
        raise [KeyError("missing"), UnprintableError, asyncio.CancelledError][index]

    async with Client(url) as client:
        await client.serve(name := f"{queue}.failing", failing_handler, concurrency=64)
        for index, text in enumerate(["KeyError", "UnprintableError", "CancelledError"]):
            with check.assertLogs("queen_rpc") as logs, check.assertRaisesRegex(QueenError, text):
                await client.request(name, index, timeout=60)
            check.assertEqual(len(logs.output), 1)
            check.assertIn("in failing_handler", logs.output[0])

        await client.serve(name := f"{queue}.returning", lambda _: ApplicationError("a", "b", [1]), concurrency=64)
        with check.assertRaises(QueenError) as raised:
            await client.request(name, None, timeout=60)
        check.assertEqual((raised.exception.handler_code, raised.exception.data), ("a", [1]))


async def blocking_handlers_each_have_a_thread(url, queue):
    count = 40  # More than the default executor of an event loop has.
    barrier = threading.Barrier(count)
    variable = contextvars.ContextVar("variable")

    def handler(payload):
        if payload == "stop":
            raise StopIteration
        barrier.wait(60)
        return variable.get()

    async with Client(url) as client:
        with check.assertRaisesRegex(TypeError, "plain function"):
            await client.serve(queue, asyncio.sleep, concurrency=64, blocking=True)
        variable.set("serve")
        await client.serve(name := f"{queue}.threads", handler, concurrency=count, blocking=True)
        calls = (client.request(name, None, timeout=60) for _ in range(count))
        check.assertEqual(await asyncio.gather(*calls), ["serve"] * count)
        with check.assertLogs("queen_rpc"), check.assertRaisesRegex(QueenError, "StopIteration"):
            await client.request(name, "stop", timeout=60)


async def cancellation_affects_only_its_own_handler(url, queue):
    """Requests that arrive together can share a task."""
    started, released = asyncio.Queue(), asyncio.Event()

    async def handler(number):
        if number % 2:
            started.put_nowait(number)
            try:
                await released.wait()
            except asyncio.CancelledError:
                started.put_nowait(-number)
        return number

    async with Client(url) as client:
        await client.serve(name := f"{queue}.siblings", handler, concurrency=64)
        calls = [asyncio.create_task(client.request(name, n, timeout=60)) for n in range(20)]
        for _ in range(10):
            await started.get()
        for number in 1, 3:
            calls[number].cancel()
            check.assertEqual(await started.get(), -number)
        released.set()
        check.assertEqual(await asyncio.gather(*calls[4:]), list(range(4, 20)))
        check.assertTrue(started.empty())


async def finished_calls_leave_no_state(url, queue):
    async with Client(url) as client:
        names = [f"{queue}.unserved{number % 3}" for number in range(9)]
        calls = [client.request(name, 0, 0.05, wait_for_responder=True) for name in names]
        calls += [client.request(queue, number, 60) for number in range(3)]
        await asyncio.gather(*calls, return_exceptions=True)
        connection = client._connection()
        for state in connection.caller.calls, connection.caller.session.calls:
            check.assertEqual(state, {})


async def fragmented_messages_are_joined(url, queue):
    """A proxy may split any message."""
    on_ws_frame = Session.on_ws_frame

    def split(session, transport, frame):
        payload = frame.get_payload_as_bytes()
        if frame.msg_type not in (WSMsgType.TEXT, WSMsgType.BINARY):
            return on_ws_frame(session, transport, frame)
        for msg_type, part in (frame.msg_type, payload[:5]), (WSMsgType.CONTINUATION, payload[5:]):
            fragment = mock.Mock(msg_type=msg_type, fin=msg_type == WSMsgType.CONTINUATION)
            fragment.get_payload_as_bytes.return_value = part
            on_ws_frame(session, transport, fragment)

    with mock.patch.object(Session, "on_ws_frame", split):
        async with Client(url) as client:
            check.assertEqual(await client.request(queue, b"bytes", timeout=60), b"bytes")


async def user_limit_fails_an_operation_without_a_retry(url, queue):
    on_result, send_control = Session.on_result, Session.send_control
    denial = {"status": 429, "code": "user_limit_exceeded", "error": "too many"}

    def record(session, frame):
        if frame["op"] == denied and session.channel.settings is client._settings:
            attempts.append((session, frame["id"]))
        send_control(session, frame)

    def deny(session, frame):
        on_result(session, frame | denial if (session, frame["id"]) in attempts else frame)

    with mock.patch.multiple(Session, send_control=record, on_result=deny):
        for denied, start in [
            ("connect", lambda: client.request(queue, 1, timeout=60)),
            ("connect", lambda: client.subscribe(queue)),
            ("subscribe", lambda: client.subscribe(queue)),
            ("members", lambda: client.members(queue)),
        ]:
            attempts = []
            async with Client(url) as client:
                with check.assertRaises(QueenError) as raised:
                    await asyncio.wait_for(start(), 30)
            check.assertEqual((raised.exception.code, raised.exception.status), (denial["code"], 429))
            check.assertEqual(len(attempts), 1, denied)


async def handlers_can_close_the_client(url, queue):
    async with Client(url) as client, Client(url) as responder:
        started = asyncio.Queue()

        async def handler(payload):
            started.put_nowait(payload)
            while started.qsize() < 2:
                await asyncio.sleep(0.01)
            await asyncio.gather(responder.close(timeout=120))
            return payload

        await responder.serve(name := f"{queue}.closing", handler, concurrency=64)
        replies = asyncio.gather(*(client.request(name, n, timeout=60) for n in range(2)))
        check.assertEqual(await replies, [0, 1])


async def handlers_see_only_the_context_variables_of_serve(url, queue):
    variable = contextvars.ContextVar("variable")

    def handler(_payload):
        return variable.set("handler").old_value

    async with Client(url) as client:
        variable.set("first call")
        await client.request(queue, 0, timeout=60)
        variable.set("serve")
        await client.serve(name := f"{queue}.variables", handler, concurrency=1)
        for _ in range(2):
            check.assertEqual(await client.request(name, None, timeout=60), "serve")
        # Requests that arrive together can share a task.
        await client.serve(name := f"{queue}.shared", handler, concurrency=64)
        calls = (client.request(name, None, timeout=60) for _ in range(50))
        check.assertEqual(await asyncio.gather(*calls), ["serve"] * 50)


async def requests_that_follow_reconnect_are_served_within_the_concurrency(url, queue):
    running = set()

    async def handler(number):
        running.add(number)
        await asyncio.sleep(0.05)
        count = len(running)
        running.remove(number)
        return count

    async with Client(url) as client, Client(url) as responder:
        service = await responder.serve(name := f"{queue}.moving", handler, concurrency=2)
        old = service._member
        # The old worker keeps its slots until the broker has read `unserve`.
        with mock.patch.object(old, "leave") as leave:
            old.session.on_control([{"op": "reconnect"}])
            while not leave.called:
                await asyncio.sleep(0.01)
            replies = asyncio.gather(*(client.request(name, n, timeout=60) for n in range(8)))
            while not (old.requests or replies.done()):
                await asyncio.sleep(0.01)
        old.leave()
        check.assertLessEqual(max(await replies), 2)
        while not old.session.is_closed:
            await asyncio.sleep(0.01)


def deliver(subscription, *items):
    """Injects a message for each number, and a gap for each "gap"."""
    current = subscription._member
    for item in items:
        current.on_data(GAP if item == "gap" else MESSAGE, 0, 0, b"", encode_body(item, None))


async def iteration_continues_after_a_gap_error(url, queue):
    async with Client(url) as client:
        subscription = await client.subscribe(f"{queue}.gaps")
        deliver(subscription, None, "gap", "gap", 2)
        await subscription.close()
        check.assertIsNone(await anext(subscription))
        with check.assertRaises(GapError) as raised:
            await anext(subscription)
        check.assertEqual(raised.exception.code, "gap")
        check.assertEqual([payload async for payload in subscription], [2])


async def on_gap_runs_in_order_and_its_errors_reach_the_reader(url, queue):
    on_gap = mock.Mock(side_effect=[None, LookupError])
    async with Client(url) as client:
        subscription = await client.subscribe(f"{queue}.on_gap", on_gap=on_gap)
        deliver(subscription, 1, "gap", 2, "gap", 3)
        check.assertEqual((await anext(subscription), on_gap.call_count), (1, 0))
        check.assertEqual((await anext(subscription), on_gap.call_count), (2, 1))
        with check.assertRaises(LookupError):
            await anext(subscription)
        check.assertEqual(await anext(subscription), 3)


async def interrupted_on_gap_runs_again(url, queue):
    calls = asyncio.Queue()

    async def on_gap():
        calls.put_nowait(finished := asyncio.Event())
        await finished.wait()

    async with Client(url) as client:
        subscription = await client.subscribe(f"{queue}.interrupted", on_gap=on_gap)
        deliver(subscription, "gap")
        reading = asyncio.create_task(anext(subscription))
        await calls.get()
        reading.cancel()
        await asyncio.wait([reading])
        reading = asyncio.create_task(anext(subscription))
        finished = await calls.get()
        # A gap that arrives during the callback needs another call.
        deliver(subscription, "gap", 1)
        finished.set()
        (await calls.get()).set()
        check.assertEqual(await reading, 1)


async def cancelled_subscribe_leaves_no_member(url, queue):
    async with Client(url) as client:
        await client.subscribe(name := f"{queue}.cancelled", label="stays")
        for steps in range(1, 6):
            subscribing = asyncio.create_task(client.subscribe(name, label="leaves"))
            for _ in range(steps):
                await asyncio.sleep(0)
            if not subscribing.cancel():
                await subscribing.result().close()
        while [member.label for member in await client.members(name)] != ["stays"]:
            await asyncio.sleep(0.01)


async def abandoned_request_many_ends(url, queue):
    released = asyncio.Event()

    async def slow_handler(_payload):
        await released.wait()

    async with Client(url) as client:
        await client.serve(name := f"{queue}.many", lambda _: "fast", concurrency=64, broadcast=True)
        await client.serve(name, slow_handler, concurrency=64, broadcast=True)
        async for _ in client.request_many(name, None, timeout=600):
            break
        replies = client.request_many(name, None, timeout=600)
        check.assertEqual(await anext(replies), "fast")
        reading = asyncio.ensure_future(anext(replies))
        await asyncio.sleep(0)
        reading.cancel()

        # An iterator that is kept but not read still gets all replies.
        replies = client.request_many(name, None, timeout=600)
        check.assertEqual(await anext(replies), "fast")
        released.set()
        check.assertEqual(len([reply async for reply in client.request_many(name, None, 60)]), 2)
        check.assertEqual([reply async for reply in replies], [None])
        check.assertEqual(client._connection().caller.calls, {})


def client_works_in_several_event_loops(url, queue):
    client = Client(url)

    def call(number):
        return asyncio.run(client.request(queue, number, timeout=60))

    async def call_and_close():
        async with client:
            return await client.request(queue, 1, timeout=60)

    gc.disable()
    open_files = len(os.listdir("/dev/fd"))
    check.assertEqual([call(0), asyncio.run(call_and_close()), call(2)], [0, 1, 2])
    check.assertEqual(len(os.listdir("/dev/fd")), open_files)
    with ThreadPoolExecutor(4) as threads:
        check.assertEqual(list(threads.map(call, range(8))), list(range(8)))


def forked_processes_receive_their_own_replies(url, queue):
    client = Client(url)
    loop = asyncio.new_event_loop()

    async def call_many():
        for number in range(50):
            payload = [os.getpid(), number]
            check.assertEqual(await client.request(queue, payload, timeout=60), payload)

    def child():
        with check.assertRaisesRegex(QueenError, "fork"):
            loop.run_until_complete(call_many())
        asyncio.run(call_many())

    loop.run_until_complete(call_many())
    children = [start_process(child) for _ in range(2)]
    for process in children:
        expect_success(process)
    loop.run_until_complete(call_many())
    loop.run_until_complete(client.close())


def blocked_event_loop_loses_nothing(url, queue):
    async def block():
        disconnects = []
        async with Client(url, on_disconnected=disconnects.append) as client:
            await client.serve(name := f"{queue}.blocking", time.sleep, concurrency=64)
            calls = [client.request(name, seconds, timeout=60) for seconds in (7, 0)]
            check.assertEqual(await asyncio.gather(*calls), [None, None])
            check.assertEqual(disconnects, [])

    asyncio.run(block())


def start_process(function, *arguments):
    process = processes.Process(target=function, args=arguments)
    process.start()
    return process


def expect_success(process):
    process.join(120)
    process.kill()
    check.assertEqual(process.exitcode, 0)


async def main(url, queue):
    unhandled = []
    asyncio.get_running_loop().set_exception_handler(lambda _, report: unhandled.append(report))
    async with Client(url) as responder:
        await responder.serve(queue, lambda payload: payload, concurrency=500)
        # These processes also inherit the running service, which they must not disturb.
        children = [
            start_process(function, url, queue)
            for function in (
                blocked_event_loop_loses_nothing,
                client_works_in_several_event_loops,
                forked_processes_receive_their_own_replies,
            )
        ]
        proxy_is_selected_as_by_curl()
        await dataclasses_and_times_are_sent_without_loss(url, queue)
        await invalid_timeout_is_rejected(url, queue)
        await client_survives_an_unexpected_exception(url, queue)
        await timeout_outlasts_other_calls(url, queue)
        await misspelled_options_and_inexact_values_are_rejected(url, queue)
        await serve_requires_concurrency(url, queue)
        await only_a_required_second_parameter_receives_the_context(url, queue)
        await handler_errors_are_logged_once(url, queue)
        await blocking_handlers_each_have_a_thread(url, queue)
        await handlers_can_close_the_client(url, queue)
        await handlers_see_only_the_context_variables_of_serve(url, queue)
        for function in (
            cancellation_affects_only_its_own_handler,
            finished_calls_leave_no_state,
            fragmented_messages_are_joined,
            user_limit_fails_an_operation_without_a_retry,
            requests_that_follow_reconnect_are_served_within_the_concurrency,
            iteration_continues_after_a_gap_error,
            on_gap_runs_in_order_and_its_errors_reach_the_reader,
            interrupted_on_gap_runs_again,
            cancelled_subscribe_leaves_no_member,
            abandoned_request_many_ends,
        ):
            await asyncio.wait_for(function(url, queue), 120)
        for process in children:
            await asyncio.to_thread(expect_success, process)
        await work_per_call_does_not_grow_with_the_backlog(url, queue)
    gc.collect()
    check.assertEqual(unhandled, [])


asyncio.run(main(*sys.argv[1:]))
