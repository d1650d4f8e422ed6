"""An event loop in a background thread, on which other threads run coroutines."""

import asyncio
import os
import sys
import threading
from collections import deque
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from time import monotonic

from ._connection import CLOSED
from ._hosts import check_uwsgi, confine_loop_to_greenlet
from ._protocol import QueenError, log

FORKED = QueenError("closed", "this belongs to the parent process; open it again after a fork")
STALLED = "the client's thread did not respond in time; a handler may be blocking it"
# A signal that the system delivers to another thread does not interrupt the wait of the main thread.
SIGNAL_CHECK_INTERVAL_S = 0.2
# The time that the loop has to report a timeout itself, because its error says more.
REPORT_DELAY_S = 0.1
# How long the exit of the process waits for a blocked loop to send its cancellations.
EXIT_TIMEOUT_S = 2


class Submission:
    """A coroutine that another thread waits for.

    A signal handler that raises inside a method of `concurrent.futures.Future` can leave its lock held,
    which would block the loop for ever. Here, the loop acquires no lock.
    """

    def __init__(self, work):
        self.unstarted = [work]  # Either the loop or `withdraw` takes it.
        self.variables = copy_context()
        self.future = None
        self.ended = threading.Lock()
        self.ended.acquire()

    def take_work(self):
        try:
            return self.unstarted.pop()
        except IndexError:
            return None

    def start(self):
        if work := self.take_work():
            self.future = self.variables.run(self.begin, work)
            self.future.add_done_callback(self.on_done, context=self.variables)

    def begin(self, coroutine):
        return asyncio.create_task(coroutine)

    def discard(self, coroutine):
        coroutine.close()

    def on_done(self, future):
        if not future.cancelled():
            future.exception()  # The thread may have left, and asyncio would then log it.
        self.ended.release()

    def cancel(self):
        if self.future:
            self.future.cancel()

    def withdraw(self):
        """Returns whether the work will never start."""
        if work := self.take_work():
            self.discard(work)
        return bool(work)

    def is_done(self):
        return bool(self.future) and self.future.done()

    def wait(self, timeout):
        """Returns whether the coroutine has ended."""
        if timeout is None:
            while not self.ended.acquire(timeout=SIGNAL_CHECK_INTERVAL_S):
                pass
        else:
            self.ended.acquire(timeout=min(max(timeout, 0) + REPORT_DELAY_S, threading.TIMEOUT_MAX))
        return self.is_done()

    def result(self):
        """Raises "closed" if the loop has cancelled the coroutine."""
        if self.future.cancelled():
            raise QueenError(*CLOSED.args)
        return self.future.result()


class CallSubmission(Submission):
    """Runs a `Call` without a task, which would add two iterations of the loop."""

    def __init__(self, call, get_connection):
        super().__init__(call)
        self.get_connection = get_connection
        self.started_call = None

    def begin(self, call):
        try:
            self.get_connection().caller.start(call)
        except Exception as error:
            failure = asyncio.Future()
            failure.set_exception(error)
            return failure
        self.started_call = call
        return call.result

    def discard(self, call):
        pass

    def on_done(self, future):
        try:
            if call := self.started_call:
                call.caller.remove(call)
        finally:
            super().on_done(future)


class RequestSubmission(Submission):
    """Runs a coroutine that awaits only futures without a task, which would add two iterations of the loop."""

    is_cancelled = False

    def start(self):
        if coroutine := self.take_work():
            self.future = asyncio.Future()
            self.variables.run(self.resume, coroutine)

    def resume(self, coroutine):
        try:
            self.awaited = coroutine.throw(asyncio.CancelledError) if self.is_cancelled else coroutine.send(None)
        except StopIteration as end:
            self.future.set_result(end.value)
        except asyncio.CancelledError:
            self.future.cancel()
        except BaseException as error:  # Under gevent, a signal handler can raise here.
            self.future.set_exception(error)
        else:
            return self.awaited.add_done_callback(partial(self.on_awaited, coroutine))
        self.on_done(self.future)

    def on_awaited(self, coroutine, awaited):
        if not awaited.cancelled():
            awaited.exception()  # After a cancellation, the coroutine does not read it, and asyncio would log it.
        self.resume(coroutine)

    def cancel(self):
        if self.future and not self.future.done():
            self.is_cancelled = True  # The awaited future may be done already.
            self.awaited.cancel()


class CloseSubmission(Submission):
    """Creates its coroutine in the loop, so that an interruption of the caller leaves none that is never awaited."""

    def begin(self, close):
        return asyncio.create_task(close())

    def discard(self, close):
        pass


class Wakeup:
    """A callback that will start all submissions made before it arrives in the loop."""

    def __init__(self, has_arrived=False):
        self.has_arrived = has_arrived


class LoopThread:
    """Starts with its first coroutine. A wait with a timeout does not depend on that thread."""

    def __init__(self):
        self.lock = threading.RLock()  # A signal handler may use the client.
        self.loop = self.thread = self.error = self.pid = None
        self.submissions = deque()
        self.has_cancelled = False
        self.wakeup = Wakeup(has_arrived=True)

    def current_error(self):
        """Returns why the loop takes no more work, or None."""
        if self.pid and self.pid != os.getpid():  # Native code can fork without Python's hooks.
            self.error = FORKED
        elif sys.is_finalizing():  # Other threads no longer run.
            self.error = CLOSED
        return self.error

    def submit(self, submission):
        """Its coroutine is cancelled if the loop stops first."""
        try:
            if not self.current_error():  # After a fork, a thread of the parent may hold the lock.
                with self.lock:
                    if not self.error:
                        return self.enqueue(submission)
            raise QueenError(*self.error.args)
        except Exception:
            submission.withdraw()
            raise

    def enqueue(self, submission):
        """Submissions share a wakeup of the loop, because that is a system call and a switch between threads."""
        loop = self.loop or self.start()
        self.submissions.append(submission)
        if self.wakeup.has_arrived:
            loop.call_soon_threadsafe(self.start_submissions, wakeup := Wakeup())
            self.wakeup = wakeup  # Last, so that no thread relies on a wakeup that a signal has prevented.

    def start_submissions(self, wakeup):
        wakeup.has_arrived = True
        try:
            for _ in range(len(self.submissions)):
                self.submissions.popleft().start()
        except BaseException:  # Under gevent, a signal handler can raise in the loop.
            self.loop.call_soon(self.start_submissions, wakeup)
            raise

    def call_soon(self, callback):
        """Does nothing if the loop has been closed."""
        try:
            self.loop.call_soon_threadsafe(callback)
        except RuntimeError:
            if not self.loop.is_closed():  # It is from a signal handler.
                raise

    def check_thread(self):
        if threading.current_thread() is self.thread:
            raise RuntimeError("an async handler or connection callback cannot use its SyncClient")

    def run(self, coroutine, timeout=None, stalled_code="timeout"):
        return self.run_submission(Submission(coroutine), timeout, stalled_code)

    def run_submission(self, submission, timeout, stalled_code="timeout"):
        """Returns the result. The timeout, or an interruption such as KeyboardInterrupt, cancels the work."""
        try:
            self.check_thread()
            self.submit(submission)
            if submission.wait(timeout):
                return submission.result()
            raise QueenError(stalled_code, STALLED)
        finally:
            if not (submission.is_done() or submission.withdraw()) and self.loop and not self.error:
                self.has_cancelled = True
                self.call_soon(submission.cancel)

    def finish_cancellations(self):
        if self.has_cancelled:
            self.run_close(let_cancellations_run, EXIT_TIMEOUT_S)

    def run_close(self, close, timeout):
        """Runs the async function `close`, which continues after the timeout. Does nothing if the loop has stopped."""
        with suppress(QueenError):
            self.submit(submission := CloseSubmission(close))
            if threading.current_thread() is not self.thread and submission.wait(timeout):
                submission.result()

    def iterate(self, iterator, can_read_ahead, get_timeout):
        """Yields the items of an asynchronous generator, and closes it when the caller leaves.

        A switch to the loop costs far more than an item, so each one fetches the items that are waiting.
        """
        deadline = monotonic() + get_timeout()
        try:
            while True:
                items, error = self.run(next_items(iterator, can_read_ahead), deadline - monotonic())
                for item in items:
                    if self.error:
                        raise QueenError(*self.error.args)
                    yield item
                if isinstance(error, StopAsyncIteration):
                    return
                if error:
                    raise error
        finally:
            # Does not wait, because the garbage collector can run this in any thread.
            with suppress(QueenError):
                self.submit(Submission(close_generator(iterator)))

    def start(self):
        check_uwsgi()
        self.loop, self.pid = asyncio.new_event_loop(), os.getpid()
        try:
            self.thread = threading.Thread(target=Context().run, args=[self.run_loop], name="queen_rpc", daemon=True)
            self.thread.start()
        except RuntimeError:
            self.loop.close()
            self.loop = None
            raise
        return self.loop

    def run_loop(self):
        confine_loop_to_greenlet()
        while not self.error:
            try:
                self.loop.run_forever()
            except (KeyboardInterrupt, SystemExit):
                log.exception("a task or callback tried to end the client's thread")
        if self.error is FORKED:  # `threading` has forgotten this greenlet, and would fail at its end.
            self.never = threading.Event()
            self.never.wait()
        self.loop.run_until_complete(cancel_other_tasks())
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self.loop.close()

    def stop(self):
        """Runs in the loop. Coroutines that have been submitted start first, and are cancelled."""
        with self.lock:
            self.error = CLOSED
            self.loop.call_soon(self.loop.stop)

    def stop_if_unused(self):
        if not self.loop:
            with self.lock:
                if not self.loop:
                    self.error = CLOSED
        return not self.loop

    def abandon(self):
        """Runs in a forked process. A thread that is a greenlet still exists there."""
        self.error = FORKED
        if self.loop:
            self.loop.stop()


async def let_cancellations_run():
    """A cancellation takes three iterations of the loop: for its future, its coroutine and the write of its frame."""
    for _ in range(3):
        await asyncio.sleep(0)


async def cancel_other_tasks():
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def next_items(iterator, can_read_ahead):
    """Returns a list of items, and the exception that has followed them, if any."""
    items = []
    try:
        while not items or can_read_ahead():
            items.append(await anext(iterator))
    except Exception as error:
        return items, error
    return items, None


async def close_generator(generator):
    while generator.ag_running:  # A read is being cancelled.
        await asyncio.sleep(0)
    await generator.aclose()
