"""Checks behavior that is specific to the Python library. Arguments: URL QUEUE."""

import asyncio
import contextvars
import functools
import gc
import itertools
import multiprocessing
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from unittest import TestCase, mock

from queen_rpc import ApplicationError, Client, GapError, QueenError
from queen_rpc._calls import Request

check = TestCase()
processes = multiprocessing.get_context("fork")


async def invalid_timeout_takes_no_slot(url, queue):
    async with Client(url, max_pending=1) as client:
        with check.assertRaises(TypeError):
            await client.request(queue, 1, timeout=None)
        check.assertEqual(await client.request(queue, 2, timeout=60), 2)


async def client_survives_an_unexpected_exception(url, queue):
    async with Client(url) as client:
        with mock.patch.object(Request, "on_reply", side_effect=RuntimeError):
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
        async with Client(url, max_pending=500) as client:
            sys.setprofile(lambda *_: next(events))
            await asyncio.gather(*(client.request(queue, n, timeout=60) for n in range(count)))
            sys.setprofile(None)
        return next(events) / count

    without_backlog = await function_calls_per_request(500)
    check.assertLess(await function_calls_per_request(2000), 1.5 * without_backlog)


async def misspelled_options_and_inexact_values_are_rejected(url, queue):
    check.assertRaises(TypeError, Client, url, max_pendign=1)
    async with Client(url) as client:
        check.assertRaises(TypeError, client.request, queue, 1, timeuot=1)
        check.assertRaises(TypeError, client.serve, queue, print, concurency=1)
        check.assertRaises(TypeError, client.request, queue, 1, headers={"a": 1})
        for value in [[b"nested"], {1: 2}, date.today(), 2**64, (None, float("-inf"))]:
            check.assertRaises((TypeError, ValueError), client.request, queue, value)
        for value in [b"", [None, "null", 1e308], -(2**63), 2**64 - 1, "1" * 30]:
            check.assertEqual(await client.request(queue, value, timeout=60), value)


async def only_a_required_second_parameter_receives_the_context(url, queue):
    def with_context(_payload, context):
        return context.headers["a"]

    @functools.wraps(with_context)
    def injecting(payload):
        return with_context(payload, mock.Mock(headers={"a": "injected"}))

    handlers = [(with_context, "b"), (injecting, "injected"), (lambda _, n=7: n, 7), (max, 2)]
    async with Client(url) as client:
        for index, (handler, expected) in enumerate(handlers):
            await client.serve(name := f"{queue}.signature{index}", handler)
            check.assertEqual(await client.request(name, [1, 2], 60, headers={"a": "b"}), expected)


async def handler_errors_are_logged_once(url, queue):
    class UnprintableError(Exception):
        __str__ = None

    def failing_handler(index):
        raise [KeyError("missing"), UnprintableError, asyncio.CancelledError][index]

    async with Client(url) as client:
        await client.serve(name := f"{queue}.failing", failing_handler)
        for index, text in enumerate(["KeyError", "UnprintableError", "CancelledError"]):
            with check.assertLogs("queen_rpc") as logs, check.assertRaisesRegex(QueenError, text):
                await client.request(name, index, timeout=60)
            check.assertEqual(len(logs.output), 1)
            check.assertIn("in failing_handler", logs.output[0])

        await client.serve(name := f"{queue}.returning", lambda _: ApplicationError("a", "b", [1]))
        with check.assertRaises(QueenError) as raised:
            await client.request(name, None, timeout=60)
        check.assertEqual((raised.exception.handler_code, raised.exception.data), ("a", [1]))


async def handler_that_ignores_cancellation_loses_its_slot(url, queue):
    started, released = asyncio.Event(), asyncio.Event()

    async def handler(payload):
        started.set()
        while payload == "hang" and not released.is_set():
            try:
                await released.wait()
            except asyncio.CancelledError:
                pass
        return payload

    async with Client(url) as client:
        service = await client.serve(name := f"{queue}.stubborn", handler, concurrency=1)
        while not started.is_set():
            with check.assertRaises(QueenError):
                await client.request(name, "hang", timeout=0.2)
        check.assertEqual(await client.request(name, 1, timeout=60), 1)
        await asyncio.wait_for(service.close(timeout=120), 60)
        released.set()


async def handlers_can_close_the_client(url, queue):
    async with Client(url) as client, Client(url) as responder:
        started = asyncio.Queue()

        async def handler(payload):
            started.put_nowait(payload)
            while started.qsize() < 2:
                await asyncio.sleep(0.01)
            await asyncio.gather(responder.close(timeout=120))
            return payload

        await responder.serve(name := f"{queue}.closing", handler)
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
        await client.serve(name := f"{queue}.shared", handler)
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
        old = service._subscription.session
        # The old subscription keeps its credit until the broker has read `unsubscribe`.
        held_frames = []
        with mock.patch.object(old, "send", held_frames.append):
            old.dispatch([{"op": "reconnect"}])
            while not (held_frames and service._subscription):
                await asyncio.sleep(0.01)
            replies = asyncio.gather(*(client.request(name, n, timeout=60) for n in range(8)))
            while not (old.users or replies.done()):
                await asyncio.sleep(0.01)
        old.frames += held_frames
        old.flush()
        check.assertLessEqual(max(await replies), 2)
        while not old.is_closed:
            await asyncio.sleep(0.01)


def deliver(subscription, *items):
    """Injects a message for each number, and a gap for each "gap"."""
    current = subscription._subscription
    for item in items:
        frame = {"op": "gap"} if item == "gap" else {"op": "messages"}
        current.session.dispatch([
            {**frame, "subscription": current.id, "messages": [{"payload": item}]}
        ])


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


async def abandoned_request_many_frees_its_slot(url, queue):
    released = asyncio.Event()

    async def slow_handler(_payload):
        await released.wait()

    async with Client(url, max_pending=1) as client:
        await client.serve(name := f"{queue}.many", lambda _: "fast", broadcast=True)
        await client.serve(name, slow_handler, broadcast=True)
        async for _ in client.request_many(name, None, timeout=600):
            break
        replies = client.request_many(name, None, timeout=600)
        check.assertEqual(await anext(replies), "fast")
        reading = asyncio.ensure_future(anext(replies))
        await asyncio.sleep(0)
        reading.cancel()

        # An iterator that is kept but not read holds its slot only until the last reply.
        replies = client.request_many(name, None, timeout=600)
        check.assertEqual(await anext(replies), "fast")
        released.set()
        check.assertEqual(await client.request(queue, 1, timeout=60), 1)
        check.assertEqual([reply async for reply in replies], [None])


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
            await client.serve(name := f"{queue}.blocking", time.sleep)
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
        await invalid_timeout_takes_no_slot(url, queue)
        await client_survives_an_unexpected_exception(url, queue)
        await timeout_outlasts_other_calls(url, queue)
        await misspelled_options_and_inexact_values_are_rejected(url, queue)
        await only_a_required_second_parameter_receives_the_context(url, queue)
        await handler_errors_are_logged_once(url, queue)
        await handler_that_ignores_cancellation_loses_its_slot(url, queue)
        await handlers_can_close_the_client(url, queue)
        await handlers_see_only_the_context_variables_of_serve(url, queue)
        for function in (
            requests_that_follow_reconnect_are_served_within_the_concurrency,
            iteration_continues_after_a_gap_error,
            on_gap_runs_in_order_and_its_errors_reach_the_reader,
            interrupted_on_gap_runs_again,
            cancelled_subscribe_leaves_no_member,
            abandoned_request_many_frees_its_slot,
        ):
            await asyncio.wait_for(function(url, queue), 120)
        for process in children:
            await asyncio.to_thread(expect_success, process)
        await work_per_call_does_not_grow_with_the_backlog(url, queue)
    gc.collect()
    check.assertEqual(unhandled, [])


asyncio.run(main(*sys.argv[1:]))
