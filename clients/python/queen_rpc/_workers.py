"""Runs a handler for each message of a queue.

A job uses one of the worker's *slots* from its delivery until the response to its ack. A *batch* is a list of messages
that run in order in one slot: those that a pop has taken from one durable partition.
"""

import asyncio
from collections import OrderedDict
from contextlib import suppress
from functools import partial
from itertools import groupby
from math import ceil, inf
from operator import itemgetter
from time import monotonic

from ._acks import SharedAcks
from ._handler import check_concurrency
from ._job_runner import NOT_STOPPED, RETRY, JobRunner, current_run, describe_job
from ._lease import Lease
from ._members import CLOSE_TIMEOUT_S, Consumer
from ._protocol import QueenError, clamp, fail, log, resolve
from ._request import API, OUTAGE_CODES, Request, present, segment, with_query
from ._shared_commits import SharedCommits
from ._timers import backoff_s, wait_while
from ._transaction import Commit, EphemeralJob, Job

POLL_S = 5
# The first pop shows at once whether the broker accepts the worker.
FIRST_POLL_S = 0.001
# The broker stops reading a session that has 256 requests in progress. Fewer would slow the commits to a distant broker.
REQUESTS_MAX = 64
# The time for releasing the jobs that `close` has cancelled.
RELEASE_TIMEOUT_S = 1
# After this time, the rest of a batch is released, so that other partitions get the slot.
BATCH_TIME_MAX_S = 1
# After more failed jobs in a row, pops are delayed, so that a broken worker leaves the jobs to others.
FAILURES_WITHOUT_DELAY = 3
# A job whose retries last this long survives a broken worker, so its failure delays no pop.
LONG_RETRY_WINDOW_MS = 500_000
# About nine minutes of retries, for a queue that sets no limit.
RETRY_LIMIT = 20
# A job with this many expired leases may be crashing its workers, and runs alone.
SUSPECT_EXPIRED_LEASES = 2
# An ephemeral worker remembers this many completed jobs, for redeliveries that wait behind other partitions.
COMPLETED_IDS_MIN = 1000
BLOCKED_WRITE_CODES = "kv_quota_exceeded", "timers_quota_exceeded", "kv_disabled", "timers_disabled"
LEASE_LOST = "%r: lost the lease of job %s; nothing was committed"
OUTCOME_UNKNOWN = "%r: outcome_unknown: job %s was either committed or will run again"


def is_temporary(error):
    if error.permanent:
        return False
    return error.status in (401, 429, 503) or error.code in OUTAGE_CODES + BLOCKED_WRITE_CODES


def ephemeral_ack(message, status):
    """A success completes the message whichever delivery it came from. A failure must not end a later lease."""
    ack = {"id": message["id"], "status": status}
    return ack if status == "completed" else ack | {"attempts": message["attempts"]}


def durable_ack(message):
    return {name: message[name] for name in ("transactionId", "partitionId", "leaseId", "consumerGroup")}


def not_stopped_error(job):
    return QueenError("closed", f"the handler of {describe_job(job)} has not stopped")


class Worker(Consumer):
    """A running consumer of a queue."""

    # A subclass provides `_pop_request(slots, wait)`, `_dispatch(messages)` and `_send_acks(acks)`.

    def __init__(self, connection, queue, handler, concurrency, group, blocking, timeout):
        check_concurrency(concurrency)
        super().__init__(connection)
        self._queue = queue
        self._group = group
        self._concurrency = int(concurrency)
        self._isolation = connection.isolation
        self._runner = JobRunner(self, handler, blocking, timeout)
        self._acks = SharedAcks(connection.loop, self._send_acks)
        self._tasks = set()  # They are cancelled at the end of `close`.
        self._used_slots = 0
        self._slot_freed = connection.loop.create_future()
        self._abandoned = connection.loop.create_future()  # Ends at the timeout of `close`.
        self._failures = 0  # Since the last job that succeeded.
        self._problems = {}  # The last problem of each request that is being repeated.
        self._request_limit = asyncio.Semaphore(REQUESTS_MAX)
        self._pop = self._pop_request(self._concurrency, FIRST_POLL_S)

    async def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Stops taking jobs, finishes the running ones, and releases the others.

        Cancels the handlers that remain after `timeout` seconds.
        Inside one of its handlers, this returns without waiting for them.
        """
        task = self._stop(monotonic() + clamp(timeout))
        if not self._is_in_handler():
            await asyncio.shield(task)

    def _is_in_handler(self):
        return current_run.get() in self._runner.running

    def _is_active(self):
        return not self._task.done() or self._used_slots > sum(run.job.cancelled for run in self._runner.running)

    async def _run(self):
        self._acks_task = self._start_task(self._acks.run())
        while not self._closing:
            try:
                response = await self._repeat(self._connection.requests.attempt, self._pop, self._should_repeat_pop)
            except QueenError as error:
                return fail(self._started, error)
            if not self._started.done():
                self._started.set_result(None)
            if response and response["messages"]:
                self._dispatch(response["messages"])
                await asyncio.sleep(0)  # Lets the new batches register their suspects.
            while self._used_slots >= self._concurrency:
                self._slot_freed = self._connection.loop.create_future()
                await self._slot_freed
            if self._failures > FAILURES_WITHOUT_DELAY:
                await asyncio.sleep(backoff_s(self._failures - FAILURES_WITHOUT_DELAY))
            await self._isolation.wait_for_suspects()
            self._pop = self._pop_request(self._concurrency - self._used_slots, POLL_S)

    def _should_repeat_pop(self, error):
        if self._started.done():
            return not self._closing
        # During an outage, a long poll gets 429 instead.
        has_no_database = (error.status, error.code) == (503, "durable_unavailable")
        return is_temporary(error) and error.status != 401 and not has_no_database

    def _may_pop_with_acks(self):
        return not (self._closing or self._isolation.suspects)

    def _send(self, request, should_repeat=is_temporary):
        return self._repeat(self._attempt_within_limit, request, should_repeat)

    async def _attempt_within_limit(self, request):
        """Pops and shared acks, of which there is one each, do not wait here behind slow commits."""
        async with self._request_limit:
            return await self._connection.requests.attempt(request)

    async def _repeat(self, attempt, request, should_repeat=is_temporary):
        """Repeats the request without a time limit. A problem is logged once for all requests that it delays."""
        try:
            while True:
                try:
                    response = await attempt(request)
                    if self._problems and self._problems.keys() == {request}:
                        log.info("%r: resumed", self._queue)
                    return response
                except QueenError as error:
                    if error.status == 401:
                        self._connection.on_token_rejected(error)
                    is_closed = self._abandoned.done() or self._connection.closed_error
                    if is_closed or self._connection.run_error or not should_repeat(error):
                        raise
                    problem = "outage" if error.code in OUTAGE_CODES else error.code
                    if problem not in self._problems.values():
                        log.warning("%r: %s; retrying", self._queue, error)
                    self._problems[request] = problem
                await asyncio.wait([self._abandoned], timeout=backoff_s(request.failures))
        finally:
            self._problems.pop(request, None)

    def _start_task(self, coroutine):
        task = self._connection.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _free_slots(self, count):
        self._used_slots -= count
        if self._used_slots < self._concurrency:
            resolve(self._slot_freed)

    def _report_missing_ack(self, error):
        trace = None if isinstance(error, QueenError) else error
        log.warning("%r: cannot ack a job, which will run again: %s", self._queue, error, exc_info=trace)

    async def _wait_for_store(self, job, error):
        """If a read of keys has failed the job, releases it once they can be read again."""
        if hasattr(error, "_read") and is_temporary(error):
            job.cancelled = True
            with suppress(QueenError):
                await self._send(error._read, lambda error: is_temporary(error) and not self._closing)

    def _on_main_thread_ended(self):
        log.warning("%r: the worker stops, because the main thread has ended", self._queue)
        self._stop(monotonic() + CLOSE_TIMEOUT_S)

    def _on_stopping(self):
        self._task.cancel()  # The broker takes back any messages that are on their way to its pop.

    def _has_unacked_jobs(self):
        """The end of `asyncio.run` cancels the task for acks together with the handlers."""
        return self._used_slots and not self._acks_task.done()

    async def _finish(self):
        await asyncio.wait([self._task])
        await wait_while(lambda: self._has_unacked_jobs() and monotonic() < self._close_deadline, inf)
        if self._has_unacked_jobs():
            log.warning("%r: close timed out; unfinished jobs: %d", self._queue, self._used_slots)
        self._abandoned.set_result(None)
        self._runner.abandon()
        await wait_while(self._has_unacked_jobs, monotonic() + RELEASE_TIMEOUT_S)
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)


class EphemeralWorker(Worker):
    """A lease cannot be extended, so a message can be delivered again while its job runs, or after it has ended."""

    def __init__(self, connection, queue, handler, concurrency, group, blocking, timeout):
        self._query = with_query("", {"queue": queue, "group": group})
        super().__init__(connection, queue, handler, concurrency, group, blocking, timeout)
        self._names = present(queue=queue, group=group)
        self._deliveries = {}  # By id, the newest delivery of each message whose job has not ended.
        self._completed = OrderedDict()  # An ordered set of ids.
        # Each slot can complete one job while an ack is in flight, and another during the pop that crosses it.
        self._completed_max = COMPLETED_IDS_MIN + 2 * self._concurrency

    def _pop_request(self, slots, wait):
        return Request("GET", f"{API}/ephemeral/pop{self._query}&batch={slots}", is_idempotent=True, wait=wait)

    def _dispatch(self, messages):
        deliveries, on_end = self._deliveries, self._on_job_ended
        for message in messages:
            id = message["id"]
            is_new = id not in deliveries
            self._used_slots += is_new
            if id in self._completed:
                self._acks.add(ephemeral_ack(message, "completed"))
                continue
            deliveries[id] = message
            if is_new:
                job = EphemeralJob(message["payload"], partition=message["partition"], key=id)
                job.attempt = message["attempts"]
                job._id = id  # The handler can change `key`.
                if self._isolation.try_enter(job):
                    self._runner.start(job, on_end)
                else:
                    self._start_task(self._run_after_suspects(job))

    async def _run_after_suspects(self, job):
        if await self._isolation.enter(job, lambda: self._closing):
            self._runner.start(job, self._on_job_ended)
        else:
            self._on_job_ended(job, RETRY)

    def _on_job_ended(self, job, failure):
        id = job._id
        self._isolation.leave(job)
        # This precedes the ack, because the retry of a failure can arrive before the ack's response.
        newest = self._deliveries.pop(id)
        if failure is NOT_STOPPED:
            self._report_missing_ack(not_stopped_error(job))
            return self._free_slots(1)
        self._failures = self._failures + 1 if failure else 0
        # Without dead letters, only completing a job ends its retries.
        if failure and failure["status"] != "dlq":
            return self._acks.add(ephemeral_ack(newest, "failed"))
        self._completed[id] = None
        if len(self._completed) > self._completed_max:
            self._completed.popitem(False)
        self._acks.add(ephemeral_ack(newest, "completed"))

    async def _send_acks(self, acks):
        """Unless a job has failed, the request also pops a message for each of the slots that it frees."""
        target = f"{API}/ephemeral/ack"
        if self._may_pop_with_acks() and not self._failures and not any("attempts" in ack for ack in acks):
            target += f"/next{self._query}&batch={len(acks)}"
        request = Request("POST", target, self._names | {"acks": acks}, is_idempotent=True)
        try:
            response = await self._repeat(self._connection.requests.attempt, request)
            self._dispatch(response.get("messages", ()))
            for ack, result in zip(acks, response["results"], strict=True):
                if result["outcome"] == "unknown" and not request.may_have_run:
                    self._report_lost_lease(ack["id"])
        except Exception as error:
            for _ in acks:
                self._report_missing_ack(error)
        self._free_slots(len(acks))

    def _report_lost_lease(self, id):
        log.warning("%r: lost the lease of job %s; raise the queue's leaseSeconds", self._queue, id)


class DurableWorker(Worker):
    def __init__(self, connection, queue, handler, concurrency, group, blocking, timeout, lease):
        if not 0 < lease < inf:
            raise ValueError("lease must be a positive number of seconds")
        self._lease_s = ceil(lease)
        self._query = with_query("", {"consumerGroup": group, "leaseSeconds": self._lease_s, "autopilot": True})
        self._next_target = f"{API}/ack/next/{segment(queue)}{self._query}"
        self._extension_limit = asyncio.Semaphore(REQUESTS_MAX)
        self._commits = SharedCommits(connection.loop, lambda commit: self._send(commit, lambda _: False))
        super().__init__(connection, queue, handler, concurrency, group, blocking, timeout)

    def _pop_request(self, slots, wait):
        target = f"{API}/pop/queue/{segment(self._queue)}{self._query}&subscriptionMode=all&partitions={slots}"
        return Request("GET", target, is_idempotent=True, wait=wait)

    def _dispatch(self, messages):
        for batch in self._split(messages):
            self._used_slots += 1
            self._start_task(self._run_slot(batch)).add_done_callback(self._on_slot_ended)

    def _on_slot_ended(self, task):
        self._free_slots(1)
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._report_missing_ack(error)

    def _split(self, messages):
        """Yields the messages of each partition, with their lease."""
        if messages:
            lease = Lease(self._connection.loop, messages[0]["leaseId"], self._lease_s / 3, self._keep_lease)
            for _, batch in groupby(messages, itemgetter("partitionId")):
                yield list(batch), lease

    async def _run_slot(self, batch):
        while batch:
            messages, lease = batch
            with lease:
                batch = await self._run_batch(messages, lease)

    async def _keep_lease(self, lease):
        """Returns when the lease is lost. Only the broker knows that, because leases can outlast an outage."""
        with suppress(QueenError):  # The client is closing.
            while await self._extend(lease, lambda _: True):
                await asyncio.sleep(self._lease_s / 3)
        lease.update({})

    async def _extend(self, lease, should_repeat=is_temporary, **fields):
        """Cancels the jobs that the lease has lost. Returns whether it still holds any."""
        body = {"seconds": self._lease_s, **fields}
        request = Request("POST", f"{API}/lease/{lease.id}/extend", body, is_idempotent=True)
        response = await self._repeat(self._attempt_extension, request, should_repeat)
        lease.update(response["partitions"])
        return response["success"]

    async def _attempt_extension(self, request):
        async with self._extension_limit:
            return await self._connection.renewals.attempt(request)

    async def _run_batch(self, messages, lease):
        """Returns the slot's next batch, if the last ack has popped one."""
        deadline, is_acked = monotonic() + BATCH_TIME_MAX_S, True
        for index, message in enumerate(messages):
            ack = durable_ack(message)
            if self._closing or not lease.holds(message) or not is_acked or monotonic() > deadline:
                return await self._release(messages[index:], lease)
            job = Job(message["data"], partition=message["partition"], key=ack["transactionId"])
            job.subject = message.get("producerSub")
            expired_leases = 0
            if message is messages[0]:  # The broker counts the deliveries of only this one.
                job.attempt, expired_leases = message["deliveryAttempt"], message.get("expiredLeases", 0)
            try:
                failure = await self._attempt(job, message, lease, expired_leases)
            finally:
                self._isolation.leave(job)
            if not failure:
                try:
                    is_acked, next_batch = await self._commit(job.writes, ack, is_last=message is messages[-1])
                    self._failures = 0
                except Exception as error:
                    if isinstance(error, QueenError) and is_temporary(error):  # The worker is closing.
                        return await self._release(messages[index:], lease)
                    failure = self._runner.report_failure(job, error)
            if failure:
                return await self._release(messages[index:], lease, failure)
        return next_batch

    async def _attempt(self, job, message, lease, expired_leases):
        """Like `_handle`, but a suspect runs alone. Meanwhile, other jobs are left to other clients."""
        is_suspect = expired_leases >= SUSPECT_EXPIRED_LEASES
        if is_suspect:
            log.warning("%r: %s must run alone: its lease has expired repeatedly", self._queue, describe_job(job))
        elif self._isolation.suspects:
            return RETRY
        if not await self._isolation.enter(job, lambda: self._closing or not lease.holds(message), is_suspect):
            return RETRY
        if not is_suspect:
            return await self._handle(job, lease, message)
        # A crash cannot be reported afterwards, so it is counted in advance.
        await self._set_expired_leases(message, lease, self._isolation.count_crash(job, expired_leases))
        if not lease.holds(message):
            return RETRY
        failure = await self._handle(job, lease, message)
        await self._set_expired_leases(message, lease, 0)
        return failure

    async def _handle(self, job, lease, message):
        """Returns the job's failure, or None. Cancels the job if `lease` loses its `message`."""
        ended = self._connection.loop.create_future()
        run = self._runner.start(job, lambda _, failure: resolve(ended, failure))
        lease.watch(message, partial(self._on_lease_lost, run))
        if (failure := await ended) is NOT_STOPPED:
            raise not_stopped_error(job)
        return failure

    def _on_lease_lost(self, run):
        if self._runner.is_cancellable(run):
            if not run.job.cancelled:
                log.warning(LEASE_LOST, self._queue, run.job.key)
            self._runner.cancel(run, RETRY)

    async def _set_expired_leases(self, message, lease, count):
        await self._extend(lease, expiredLeases={message["partitionId"]: count})

    async def _commit(self, writes, ack, is_last):
        """Returns whether the ack is accepted, and the next batch or None. Raises an error if the writes are rejected."""
        if writes:
            is_acked, may_have_run = await self._commits.send(writes, ack)
            next_batch = None
        else:
            # Failures are sent alone, because the broker treats several in one request as a failed batch.
            outcome = self._connection.loop.create_future()
            self._acks.add((ack, is_last, outcome))
            is_acked, may_have_run, next_batch = await outcome
        if is_acked:
            return True, next_batch
        # After a shared request has failed, the commit is repeated alone, so that any error is this job's own.
        commit = Commit(writes, [ack])
        commit.may_have_run = may_have_run
        response = await self._send(commit)
        if response.get("reason") == "rejected_ack":
            log.warning(OUTCOME_UNKNOWN if commit.may_have_run else LEASE_LOST, self._queue, ack["transactionId"])
            return False, None
        if commit.is_applied(response):
            return True, None
        return await self._commit([], ack, is_last)  # Its once marker exists.

    async def _send_acks(self, completions):
        """Takes each ack with whether it ends its batch. The request also pops a batch for each of those slots.

        Resolves the future of each with whether it has succeeded, whether an attempt had an unknown outcome,
        and the next batch.
        """
        slots = sum(is_last for _, is_last, _ in completions) if self._may_pop_with_acks() else 0
        target = f"{self._next_target}&partitions={slots}" if slots else f"{API}/ack/batch"
        request = Request("POST", target, {"acknowledgments": [ack for ack, _, _ in completions]}, is_idempotent=True)
        if slots:  # It gets the time of a pop, because a repeat finds that its leases have ended, and pops nothing.
            request.attempt_timeout += POLL_S
        accepted, messages = set(), []
        with suppress(Exception):  # Any of the acks may have caused it.
            response = await self._repeat(self._connection.requests.attempt, request)
            results, messages = (response["results"], response["messages"]) if slots else (response, [])
            # This includes a no-op: the lease is still held, and an earlier attempt has completed the job.
            accepted = {result["index"] for result in results if result["success"]}
        batches = self._split(messages)  # There are none unless all acks are accepted.
        for index, (_, is_last, outcome) in enumerate(completions):
            resolve(outcome, (index in accepted, request.may_have_run, next(batches, None) if is_last else None))

    async def _release(self, messages, lease, failure=RETRY):
        """Returns the rest of a batch to the queue. The first message has the failure, which RETRY does not count."""
        ack = durable_ack(messages[0]) | failure
        if failure is RETRY:
            # The broker counts a message that is returned on its own towards `maxDeliveries`.
            result, _ = await self._ack([ack, ack])
        else:
            [result] = await self._ack([ack | {"defaultRetryLimit": RETRY_LIMIT}])
            self._failures = self._failures + 1 if result.get("retryWindowMs", 0) < LONG_RETRY_WINDOW_MS else 0
        # A skip of the first message can leave the others leased, for as long as other batches extend the lease.
        if not result["success"] and len(messages) > 1 and await self._extend(lease):
            if held := list(filter(lease.holds, messages[1:])):
                await self._release(held, lease)

    async def _ack(self, acks):
        return await self._send(Request("POST", f"{API}/ack/batch", {"acknowledgments": acks}, is_idempotent=True))
