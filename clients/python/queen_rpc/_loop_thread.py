"""An event loop in a background thread, on which other threads run coroutines."""

import asyncio
import os
import sys
import threading
from contextlib import suppress
from contextvars import Context
from time import monotonic

from ._connection import CLOSED
from ._hosts import check_uwsgi, confine_loop_to_greenlet
from ._protocol import QueenError, log

FORKED = QueenError("closed", "this belongs to the parent process; open it again after a fork")
STALLED = "the client's thread did not respond in time; a handler may be blocking it"
# A signal that the system delivers to another thread does not interrupt the wait of the main thread.
SIGNAL_CHECK_INTERVAL_S = 0.2
END = object()
# The time that the loop has to report a timeout itself, because its error says more.
REPORT_DELAY_S = 0.1


class LoopThread:
    """Starts with its first coroutine. A wait with a timeout does not depend on that thread."""

    def __init__(self):
        self.lock = threading.RLock()  # A signal handler may use the client.
        self.loop = self.thread = self.error = self.pid = None

    def submit(self, coroutine):
        """Returns a future of the result. It is cancelled if the loop stops first."""
        try:
            if self.pid and self.pid != os.getpid():  # Native code can fork without Python's hooks.
                self.error = FORKED
            elif sys.is_finalizing():  # Other threads no longer run.
                self.error = CLOSED
            if not self.error:  # After a fork, a thread of the parent may hold the lock.
                with self.lock:
                    if not self.error:
                        return asyncio.run_coroutine_threadsafe(coroutine, self.loop or self.start())
            raise QueenError(*self.error.args)
        except Exception:
            coroutine.close()
            raise

    def check_thread(self):
        if threading.current_thread() is self.thread:
            raise RuntimeError("an async handler or connection callback cannot use its SyncClient")

    def wait(self, future, timeout):
        """Returns whether the future is done. Raises "closed" if the loop has cancelled it."""
        if timeout is None:
            while not self.wait(future, SIGNAL_CHECK_INTERVAL_S):
                pass
            return True
        # Since Python 3.11, the future's own timeout has the same type as a signal handler's TimeoutError.
        if not future.done():
            completion_lock(future).acquire(timeout=min(max(timeout, 0) + REPORT_DELAY_S, threading.TIMEOUT_MAX))
        if not future.done():
            return False
        if future.cancelled():
            raise QueenError(*CLOSED.args)
        return True

    def run(self, coroutine, timeout=None, stalled_code="timeout"):
        """Returns the result. The timeout, or an interruption such as KeyboardInterrupt, cancels the coroutine."""
        is_wanted, task = True, None

        async def run_if_wanted():
            nonlocal task
            task = asyncio.current_task()
            if is_wanted:
                return await coroutine
            coroutine.close()

        try:
            self.check_thread()
            future = self.submit(run_if_wanted())
        except Exception:
            coroutine.close()
            raise
        else:
            if self.wait(future, timeout):
                return future.result()
            raise QueenError(stalled_code, STALLED)
        finally:
            is_wanted = False
            # An interruption can arrive before the future has been returned.
            if task and not task.done():
                with suppress(RuntimeError):  # The loop is closed.
                    self.loop.call_soon_threadsafe(task.cancel)

    def run_close(self, coroutine, timeout):
        """The coroutine continues after the timeout. Does nothing if the loop has stopped."""
        with suppress(QueenError):
            future = self.submit(coroutine)
            if threading.current_thread() is not self.thread and self.wait(future, timeout):
                future.result()

    def iterate(self, iterator, get_timeout):
        """Yields the items of an asynchronous generator, and closes it when the caller leaves."""
        deadline = monotonic() + get_timeout()
        try:
            while (item := self.run(next_item(iterator), deadline - monotonic())) is not END:
                yield item
        finally:
            # Does not wait, because the garbage collector can run this in any thread.
            with suppress(QueenError):
                self.submit(close_generator(iterator))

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


def completion_lock(future):
    """Returns a lock that is released when the future is done. One thread at a time may wait for it."""
    if not hasattr(future, "completion_lock"):  # A callback cannot be removed, so repeated waits share one.
        lock = threading.Lock()
        lock.acquire()
        future.add_done_callback(lambda _: lock.release())
        future.completion_lock = lock
    return future.completion_lock


async def cancel_other_tasks():
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def next_item(iterator):
    return await anext(iterator, END)


async def close_generator(generator):
    while generator.ag_running:  # A read is being cancelled.
        await asyncio.sleep(0)
    await generator.aclose()
