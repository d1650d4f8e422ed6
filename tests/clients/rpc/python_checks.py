"""Checks behavior that is specific to the Python library. Arguments: URL QUEUE."""

import asyncio
import itertools
import sys
from unittest import TestCase, mock

from queen_rpc import Client, QueenError
from queen_rpc._calls import STALE_DEADLINES_MAX, Request

check = TestCase()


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


async def timeout_outlasts_other_calls_which_leave_no_deadlines(url, queue):
    async with Client(url) as client:
        await client.request(queue, 0, timeout=60)
        unanswered = asyncio.create_task(client.request(f"{queue}.unserved", 0, timeout=1))
        for _ in range(30):
            await asyncio.gather(*(client.request(queue, n, timeout=60) for n in range(50)))
        check.assertLess(len(client._requests.deadlines), STALE_DEADLINES_MAX + 200)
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


async def main(url, queue):
    async with Client(url) as responder:
        await responder.serve(queue, lambda payload: payload, concurrency=500)
        await invalid_timeout_takes_no_slot(url, queue)
        await client_survives_an_unexpected_exception(url, queue)
        await timeout_outlasts_other_calls_which_leave_no_deadlines(url, queue)
        await work_per_call_does_not_grow_with_the_backlog(url, queue)


asyncio.run(main(*sys.argv[1:]))
