"""Runs jobs with the published Python SDK's `consume` and its default options.

usage: jobs.py URL; prints `ok` at the end.
"""

import asyncio
import collections
import sys
import time
import uuid

from queen import Queen


class Jobs:
    """A queue of numbered jobs, and what its workers have done with them."""

    def __init__(self, queen, count, partitions):
        self.queen, self.count, self.partitions = queen, count, partitions
        self.name = f"jobs-{uuid.uuid4().hex[:8]}"
        self.executions = 0
        self.done = []
        self.by_worker = collections.Counter()

    async def dead_letters(self):
        result = await self.queen.queue(self.name).dlq().limit(100).get()
        return [letter["data"]["n"] for letter in result["messages"]]

    async def run(self, work, *, workers=1, each=False, **options):
        """Returns once every job is done or dead-lettered."""
        queue = lambda: self.queen.queue(self.name)
        if options:
            await queue().config(options).create()
        for partition in range(self.partitions):
            numbers = range(partition, self.count, self.partitions)
            await queue().partition(f"p{partition}").push([{"data": {"n": n}} for n in numbers])

        async def consume(worker):
            async def handle(messages):
                numbers = [it["data"]["n"] for it in ([messages] if each else messages)]
                self.executions += len(numbers)
                for number in numbers:
                    await work(number)
                self.done += numbers
                self.by_worker[worker] += len(numbers)

            await (queue().each() if each else queue()).consume(handle)

        tasks = [asyncio.create_task(consume(worker)) for worker in range(workers)]
        while len(set(self.done)) + len(await self.dead_letters()) < self.count:
            await asyncio.sleep(0.5)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def workers_share_the_jobs(queen):
    jobs = Jobs(queen, 50, partitions=50)
    await jobs.run(lambda _: asyncio.sleep(0.5), workers=10)
    assert len(jobs.by_worker) == 10 and max(jobs.by_worker.values()) <= 12, jobs.by_worker


async def slow_jobs_run_once_and_in_order(queen, partitions, each):
    # Together, the jobs take longer than their lease.
    jobs = Jobs(queen, 60, partitions)
    await jobs.run(lambda _: asyncio.sleep(0.2), workers=3, each=each, lease_time=10)
    assert jobs.executions == 60, jobs.executions
    for partition in range(partitions):
        numbers = [number for number in jobs.done if number % partitions == partition]
        assert numbers == sorted(numbers), numbers


async def one_bad_job_is_one_dead_letter(queen, partitions):
    async def work(number):
        if number == 60:
            raise ValueError("bad job")

    jobs = Jobs(queen, 100, partitions)
    await jobs.run(work)
    assert await jobs.dead_letters() == [60] and len(jobs.done) == 99
    assert jobs.executions < 250, jobs.executions


async def outage_causes_no_dead_letters(queen, each):
    first_call = []

    async def work(_):
        first_call.append(time.monotonic())
        if time.monotonic() < first_call[0] + 2:
            raise RuntimeError("the dependency is down")

    jobs = Jobs(queen, 100, partitions=4)
    await jobs.run(work, workers=2, each=each)
    assert await jobs.dead_letters() == []


async def jobs_do_not_share_retries(queen):
    failed = set()

    async def work(number):
        if number % 10 == 9 and number not in failed:
            failed.add(number)
            raise RuntimeError("the first run fails")

    jobs = Jobs(queen, 150, partitions=1)
    await jobs.run(work, each=True)
    assert await jobs.dead_letters() == [] and jobs.executions == 165, jobs.executions


async def slow_jobs_after_fast_ones_run_once(queen):
    # The batch that the fast jobs have earned takes longer than its lease.
    jobs = Jobs(queen, 150, partitions=1)
    await jobs.run(lambda n: asyncio.sleep(0.3 * (n >= 100)), workers=2, each=True, lease_time=10)
    assert jobs.executions == 150, jobs.executions


async def run_case(url, case, *arguments):
    # Each case has its own client. If all share one connection pool on a busy machine, an ack can
    # wait there for longer than its lease.
    async with Queen(url) as queen:
        await case(queen, *arguments)


async def main(url):
    await asyncio.wait_for(run_case(url, workers_share_the_jobs), 60)
    cases = [
        *((slow_jobs_run_once_and_in_order, *it) for it in [(1, False), (15, True)]),
        *((one_bad_job_is_one_dead_letter, partitions) for partitions in (1, 100)),
        *((outage_causes_no_dead_letters, each) for each in (False, True)),
        (jobs_do_not_share_retries,),
        (slow_jobs_after_fast_ones_run_once,),
    ]
    await asyncio.wait_for(asyncio.gather(*(run_case(url, *it) for it in cases)), 180)
    print("ok")


asyncio.run(main(sys.argv[1]))
