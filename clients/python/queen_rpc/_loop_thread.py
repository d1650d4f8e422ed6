"""An event loop in a background thread, on which other threads run coroutines."""

import asyncio
import threading
from concurrent.futures import CancelledError, Future
from contextlib import suppress

from ._connection import CLOSED
from ._protocol import QueenError

FORKED = QueenError("closed", "this belongs to the parent process; open it again after a fork")
END = object()


class LoopThread:
    """Starts with its first coroutine."""

    def __init__(self):
        self.lock = threading.RLock()  # A signal handler may use the client.
        self.loop = self.thread = self.error = None

    def submit(self, coroutine):
        """Returns a future of the result. It is cancelled if the loop stops first."""
        if not self.error:  # After a fork, a thread of the parent may hold the lock.
            with self.lock:
                if not self.error:
                    return asyncio.run_coroutine_threadsafe(coroutine, self.loop or self.start())
        coroutine.close()
        raise QueenError(*self.error.args)

    def run(self, coroutine):
        """Returns the result. An interruption, such as KeyboardInterrupt, cancels the coroutine."""
        if threading.current_thread() is self.thread:
            coroutine.close()
            raise RuntimeError("an async handler or connection callback cannot use its SyncClient")
        future = self.submit(coroutine)
        try:
            return future.result()
        except CancelledError:
            raise QueenError(*CLOSED.args) from None
        finally:
            future.cancel()

    def iterate(self, iterator):
        """Yields the items of an asynchronous generator, and closes it when the caller leaves."""
        try:
            while (item := self.run(next_item(iterator))) is not END:
                yield item
        finally:
            # Does not wait, because the garbage collector can run this in any thread.
            with suppress(QueenError):
                self.submit(close_generator(iterator))

    def start(self):
        async def run_until_stopped():
            self.stopped = asyncio.Event()
            started.set_result(asyncio.get_running_loop())
            await self.stopped.wait()

        started = Future()
        self.thread = threading.Thread(target=lambda: asyncio.run(run_until_stopped()), name="queen_rpc", daemon=True)
        self.thread.start()
        self.loop = started.result()
        return self.loop

    def stop(self):
        """Runs in the loop. Coroutines that have been submitted start first, and are cancelled."""
        with self.lock:
            self.error = CLOSED
            self.loop.call_soon(self.stopped.set)


async def next_item(iterator):
    return await anext(iterator, END)


async def close_generator(generator):
    await generator.aclose()
