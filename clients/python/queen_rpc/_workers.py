"""Runs a handler for each message of a queue.

A *batch* is a list of messages that run in order in one slot: those that a pop has taken from one
durable partition, or a single ephemeral message. A *failure* is the fields of a negative ack.
"""

import asyncio
import concurrent.futures.thread
from collections import OrderedDict
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from itertools import groupby
from math import ceil, inf
from operator import itemgetter
from time import monotonic

from ._acks import SharedAcks
from ._handler import JobHandler, call_in_thread, check_concurrency
from ._http import API, OUTAGE_CODES, Request, present, segment
from ._job_threads import JobThreads
from ._lease import Lease
from ._members import CLOSE_TIMEOUT_S, Consumer
from ._protocol import ApplicationError, PermanentError, QueenError, clamp, fail, log
from ._service import describe, ends_process
from ._shared_commits import SharedCommits
from ._streams import GENERATOR_TYPES
from ._timers import backoff_s, wait_while
from ._transaction import Commit, EphemeralJob, Job

POLL_S = 5
# The first pop shows at once whether the broker accepts the worker.
FIRST_POLL_S = 0.001
# The time that a closing worker gives its pop. Messages in an unread response would stay leased.
LAST_POP_S = 0.25
# Each request in progress needs a connection. Fewer would slow the commits to a distant broker.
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
# A cancelled handler that still runs after this time is reported.
CANCEL_TIMEOUT_S = 1
# An ephemeral worker remembers this many completed jobs, for redeliveries that wait behind other partitions.
COMPLETED_IDS_MIN = 1000
ERROR_CHARACTERS_MAX = 1000
RETRY = {"status": "retry"}
BLOCKED_WRITE_CODES = "kv_quota_exceeded", "timers_quota_exceeded", "kv_disabled", "timers_disabled"
LEASE_LOST = "%r: lost the lease of job %s; nothing was committed"
OUTCOME_UNKNOWN = "%r: outcome_unknown: job %s was either committed or will run again"
NOT_STOPPED = "%r: the handler of %s was cancelled but has not stopped; it keeps its slot until it does"

current_job = ContextVar("current_job", default=None)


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


def describe_job(job):
    return f"job {job.key!r} (partition {job.partition!r}, attempt {job.attempt})"


def wake(future, _cause=None):
    if not future.done():
        future.set_result(None)


class Worker(Consumer):
    """A running consumer of a queue."""

    # A subclass provides `_pop_request(slots, wait)` and `_dispatch(messages)`.

    def __init__(self, connection, queue, handler, concurrency, group, blocking, timeout):
        check_concurrency(concurrency)
        if timeout is not None and not timeout > 0:
            raise ValueError("timeout must be a positive number of seconds")
        if blocking and iscoroutinefunction(handler):
            raise TypeError("a blocking handler must be a plain function")
        super().__init__(connection)
        self._queue = queue
        self._group = group
        self._concurrency = int(concurrency)
        self._timeout = timeout
        self._isolation = connection.isolation
        self._handler = JobHandler(handler)
        self._threads = JobThreads(connection.loop, self._concurrency) if blocking else None
        self._batches = set()  # A task for each slot in use.
        self._slot_freed = connection.loop.create_future()
        self._running = {}  # The jobs whose handler has not ended, each with a future that waits for it.
        self._abandoned = connection.loop.create_future()  # Ends at the timeout of `close`.
        self._failures = 0  # Since the last job that succeeded.
        self._problems = {}  # The last problem of each request that is being repeated.
        self._request_limit = asyncio.Semaphore(REQUESTS_MAX)
        # Pops and lease extensions do not wait behind slow commits.
        self._lease_request_limit = asyncio.Semaphore(REQUESTS_MAX)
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
        return current_job.get() in self._running

    def _is_active(self):
        return not self._task.done() or len(self._batches) > sum(job.cancelled for job in self._running)

    async def _run(self):
        while not self._closing:
            try:
                response = await self._send(self._pop, self._should_repeat_pop, self._lease_request_limit)
            except QueenError as error:
                return fail(self._started, error)
            if not self._started.done():
                self._started.set_result(None)
            if response and response["messages"]:
                self._dispatch(response["messages"])
                await asyncio.sleep(0)  # Lets the new batches register their suspects.
            while len(self._batches) >= self._concurrency:
                self._slot_freed = self._connection.loop.create_future()
                await self._slot_freed
            if self._failures > FAILURES_WITHOUT_DELAY:
                await asyncio.sleep(backoff_s(self._failures - FAILURES_WITHOUT_DELAY))
            await self._isolation.wait_for_suspects()
            self._pop = self._pop_request(self._concurrency - len(self._batches), POLL_S)

    def _should_repeat_pop(self, error):
        if self._started.done():
            return not self._closing
        # During an outage, a long poll gets 429 instead.
        has_no_database = (error.status, error.code) == (503, "durable_unavailable")
        return is_temporary(error) and error.status != 401 and not has_no_database

    async def _send(self, request, should_repeat=is_temporary, limit=None):
        """Repeats the request without a time limit. A problem is logged once for all requests that it delays."""
        try:
            while True:
                try:
                    async with limit or self._request_limit:
                        response = await self._connection.http.attempt(request)
                    if self._problems.keys() == {request}:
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

    def _start_batch(self, coroutine):
        task = self._connection.loop.create_task(coroutine)
        self._batches.add(task)
        task.add_done_callback(self._end_batch)

    def _end_batch(self, task):
        self._batches.remove(task)
        wake(self._slot_freed)
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            trace = None if isinstance(error, QueenError) else error
            log.warning("%r: cannot ack a job, which will run again: %s", self._queue, error, exc_info=trace)

    async def _handle(self, job, lease=None, message=None):
        """Returns the job's failure, or None. Cancels the job at its timeout, or if `lease` loses its `message`."""
        loop = self._connection.loop
        # This costs a fraction of `asyncio.wait`.
        ended = loop.create_future()
        self._running[job] = ended
        task = loop.create_task(self._call_handler(job))
        task.add_done_callback(partial(wake, ended))
        timer = self._timeout and loop.call_later(self._timeout, wake, ended)
        if lease:
            lease.watch(message, partial(wake, ended))
        if not self._abandoned.done():
            await ended
        if timer:
            timer.cancel()
        if job.cancelled or self._abandoned.done():
            failure = RETRY
        elif task.done():
            failure = task.result()
        elif lease and not lease.holds(message):
            log.warning(LEASE_LOST, self._queue, job.key)
            failure = RETRY
        else:
            failure = self._report_failure(job, TimeoutError(f"the handler timed out after {self._timeout:g} s"))
        if not task.done():
            await self._cancel(job, task)
        del self._running[job]
        if failure is not RETRY and not task.done():  # Its lease gives the process time to exit.
            raise QueenError("closed", f"the handler of {describe_job(job)} has not stopped")
        return failure

    async def _cancel(self, job, task):
        """Waits until the handler has ended, so that it cannot overlap the job's next attempt."""
        job.cancelled = True
        if not self._threads:
            task.cancel()
        ends = [task, self._abandoned]
        ended, _ = await asyncio.wait(ends, timeout=CANCEL_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
        if not ended:
            log.error(NOT_STOPPED, self._queue, describe_job(job))
            self._isolation.stop_waiting_for(job)
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)

    async def _call_handler(self, job):
        current_job.set(job)
        try:
            result = await self._start_in_thread(job) if self._threads else self._handler.call(job)
            if isawaitable(result):
                result = await result
            if type(result) in GENERATOR_TYPES:
                raise TypeError("the handler of a job must not be a generator")
            if isinstance(result, (ApplicationError, PermanentError)):
                raise result
        except BaseException as error:
            if isinstance(error, GeneratorExit) or ends_process(error):
                raise
            if isinstance(error, QueenError) and hasattr(error, "_read") and is_temporary(error):
                job.cancelled = True  # It is released once keys can be read again.
                with suppress(QueenError):
                    await self._send(error._read, lambda error: is_temporary(error) and not self._closing)
            if not job.cancelled:
                return self._report_failure(job, error)
        finally:
            job._is_closed = True

    def _start_in_thread(self, job):
        try:
            return self._threads.run(partial(copy_context().run, call_in_thread, self._handler.call, job))
        except RuntimeError:
            # While the interpreter waits for the running handlers, every further job would fail.
            # No public flag shows this, and the main thread still counts as alive.
            if concurrent.futures.thread._shutdown:
                log.warning("%r: the worker stops, because the main thread has ended", self._queue)
                job.cancelled = True
                self._stop(monotonic() + CLOSE_TIMEOUT_S)
            raise

    def _report_failure(self, job, error):
        """Logs the error. Returns the failure, with its text in a form that the broker can store."""
        text = describe(error)[:ERROR_CHARACTERS_MAX].replace("\0", "?").encode(errors="replace").decode()
        kind = type(error).__name__
        log.error("%r: %s failed with %s: %s", self._queue, describe_job(job), kind, text, exc_info=error)
        return {"status": "dlq" if isinstance(error, PermanentError) else "failed", "error": text}

    def _on_stopping(self):
        self._connection.loop.call_later(LAST_POP_S, self._task.cancel)

    async def _finish(self):
        await asyncio.wait([self._task])
        await wait_while(lambda: self._batches and monotonic() < self._close_deadline, inf)
        if self._batches:
            log.warning("%r: close timed out; unfinished jobs: %d", self._queue, len(self._batches))
        self._abandoned.set_result(None)
        for ended in self._running.values():
            wake(ended)
        await wait_while(lambda: self._batches, monotonic() + RELEASE_TIMEOUT_S)
        for task in self._batches:
            task.cancel()
        if self._threads:
            self._threads.close()


class EphemeralWorker(Worker):
    """A lease cannot be extended, so a message can be delivered again while its job runs, or after it has ended."""

    def __init__(self, connection, queue, handler, concurrency, group, blocking, timeout):
        super().__init__(connection, queue, handler, concurrency, group, blocking, timeout)
        self._acks = SharedAcks(self._send_acks)
        self._deliveries = {}  # By id, the newest delivery of each message whose job has not ended.
        self._completed = OrderedDict()  # An ordered set of ids.
        # Each slot can complete one job while an ack is in flight, and another during the pop that crosses it.
        self._completed_max = COMPLETED_IDS_MIN + 2 * self._concurrency

    def _pop_request(self, slots, wait):
        query = {"queue": self._queue, "group": self._group, "batch": slots}
        return Request("GET", f"{API}/ephemeral/pop", query=query, is_idempotent=True, wait=wait)

    def _dispatch(self, messages):
        for message in messages:
            if message["id"] in self._completed:
                self._start_batch(self._acks.send(ephemeral_ack(message, "completed")))
                continue
            if message["id"] not in self._deliveries:
                self._start_batch(self._run_job(message))
            self._deliveries[message["id"]] = message

    async def _run_job(self, message):
        job = EphemeralJob(message["payload"], partition=message["partition"], key=message["id"])
        job.attempt = message["attempts"]
        try:
            may_start = await self._isolation.enter(job, lambda: self._closing)
            failure = await self._handle(job) if may_start else RETRY
        finally:
            self._isolation.leave(job)
            # This precedes the ack, because the retry of a failure can arrive before the ack's response.
            newest = self._deliveries.pop(message["id"])
        self._failures = self._failures + 1 if failure else 0
        # Without dead letters, only completing a job ends its retries.
        status = "failed" if failure and failure["status"] != "dlq" else "completed"
        if status == "completed":
            self._completed[message["id"]] = None
            if len(self._completed) > self._completed_max:
                self._completed.popitem(last=False)
        is_lost = await self._acks.send(ephemeral_ack(newest, status))
        if is_lost:
            log.warning("%r: lost the lease of job %s; raise the queue's leaseSeconds", self._queue, job.key)

    async def _send_acks(self, acks):
        """Returns for each ack whether its lease was lost."""
        body = present(queue=self._queue, acks=acks, group=self._group)
        request = Request("POST", f"{API}/ephemeral/ack", body, is_idempotent=True)
        results = (await self._send(request))["results"]
        return [result["outcome"] == "unknown" and not request.may_have_run for result in results]


class DurableWorker(Worker):
    def __init__(self, connection, queue, handler, concurrency, group, blocking, timeout, lease):
        if not 0 < lease < inf:
            raise ValueError("lease must be a positive number of seconds")
        self._lease_s = ceil(lease)
        self._query = {"consumerGroup": group, "leaseSeconds": self._lease_s, "autopilot": True}
        self._next_target = Request("POST", f"{API}/ack/next/{segment(queue)}", query=self._query).target
        # Failures are sent alone, because the broker treats several in one request as a failed batch.
        self._completions = SharedAcks(self._send_completions)
        self._commits = SharedCommits(connection.loop, lambda commit: self._send(commit, lambda _: False))
        super().__init__(connection, queue, handler, concurrency, group, blocking, timeout)

    def _pop_request(self, slots, wait):
        query = self._query | {"subscriptionMode": "all", "partitions": slots}
        return Request("GET", f"{API}/pop/queue/{segment(self._queue)}", query=query, is_idempotent=True, wait=wait)

    def _dispatch(self, messages):
        for batch in self._split(messages):
            self._start_batch(self._run_slot(batch))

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
        response = await self._send(request, should_repeat, self._lease_request_limit)
        lease.update(response["partitions"])
        return response["success"]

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
                    failure = self._report_failure(job, error)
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

    async def _set_expired_leases(self, message, lease, count):
        await self._extend(lease, expiredLeases={message["partitionId"]: count})

    async def _commit(self, writes, ack, is_last):
        """Returns whether the ack is accepted, and the next batch or None. Raises an error if the writes are rejected."""
        if writes:
            is_acked, may_have_run = await self._commits.send(writes, ack)
            next_batch = None
        else:
            is_acked, may_have_run, next_batch = await self._completions.send((ack, is_last))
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

    async def _send_completions(self, completions):
        """Takes each ack with whether it ends its batch. The request also pops a batch for each of those slots.

        Returns for each whether it has succeeded, whether an attempt had an unknown outcome, and the next batch.
        """
        slots = 0 if self._closing or self._isolation.suspects else sum(is_last for _, is_last in completions)
        target = f"{self._next_target}&partitions={slots}" if slots else f"{API}/ack/batch"
        request = Request("POST", target, {"acknowledgments": [ack for ack, _ in completions]}, is_idempotent=True)
        if slots:  # It gets the time of a pop, because the jobs in an unread response would stay leased.
            request.wait = POLL_S
        accepted, messages = set(), []
        with suppress(Exception):  # Any of the acks may have caused it.
            response = await self._send(request)
            results, messages = (response["results"], response["messages"]) if slots else (response, [])
            # This includes a no-op: the lease is still held, and an earlier attempt has completed the job.
            accepted = {result["index"] for result in results if result["success"]}
        batches = self._split(messages)  # There are none unless all acks are accepted.
        return [
            (index in accepted, request.may_have_run, next(batches, None) if is_last else None)
            for index, (_, is_last) in enumerate(completions)
        ]

    async def _release(self, messages, lease, failure=RETRY):
        """Returns the rest of a batch to the queue. The first message has the failure, which RETRY does not count."""
        ack = durable_ack(messages[0]) | failure
        if failure is RETRY:
            if self._closing:  # This worker's last pop would receive them again.
                await asyncio.wait([self._task])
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
