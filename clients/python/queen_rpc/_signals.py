"""SIGTERM and SIGINT, for all the clients of a process that are in `run`."""

import os
import signal
import threading
from contextlib import contextmanager, suppress
from math import inf
from time import monotonic

from ._protocol import log

# A launcher such as `uv run` can forward a signal that its child has also received, within this time.
FORWARDING_DELAY_MAX_S = 0.5


class StopSignals:
    def __init__(self):
        self.callbacks = set()
        self.previous_handlers = {}
        self.users = 0  # Of the handlers. Python lets only the main thread install them.
        self.is_received = False
        self.interrupted_at = -inf  # The time of the first signal, if that was SIGINT.

    @contextmanager
    def handled(self):
        """Installs the handlers for the duration, if this is the main thread."""
        try:
            for number in signal.SIGTERM, signal.SIGINT:
                self.previous_handlers.setdefault(number, signal.signal(number, self.on_signal))
            count = 1
        except ValueError:
            count = 0
            if not self.users:
                log.warning("run() receives signals only while a client also runs in the main thread")
        self.users += count
        try:
            yield
        finally:
            if count:
                self.users -= 1
                if not self.users:
                    self.restore()

    @contextmanager
    def calling(self, callback):
        """Calls `callback` at the first signal, possibly twice and in another thread."""
        self.callbacks.add(callback)
        try:
            with self.handled():
                if self.is_received:
                    callback()
                yield
        finally:
            self.callbacks.discard(callback)

    def on_signal(self, number, _frame):
        if self.is_received:
            if number == signal.SIGTERM or monotonic() - self.interrupted_at < FORWARDING_DELAY_MAX_S:
                return
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
            os._exit(128 + number)  # The first process of a container has no default action.
        self.interrupted_at = monotonic() if number == signal.SIGINT else -inf
        self.is_received = True
        for callback in list(self.callbacks):
            with suppress(RuntimeError):  # Its event loop is closed.
                callback()

    def restore(self):
        while self.previous_handlers:
            number, handler = self.previous_handlers.popitem()
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
        self.is_received = False

    def reset_after_fork(self):
        """A process that a handler forks must still end at SIGTERM."""
        self.restore()
        self.__init__()


class SigtermBlock(threading.local):
    """Blocks SIGTERM during a fork, because the inherited handler would take it before `reset_after_fork`."""

    is_ours = False  # Whether `start` has blocked the signal in this thread. uWSGI forks without calling it.

    def start(self):
        if stop_signals.previous_handlers and signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, []):
            self.is_ours = True
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def end(self):
        if self.is_ours:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
            self.is_ours = False


stop_signals = StopSignals()
if hasattr(os, "register_at_fork"):
    block = SigtermBlock()
    # The child resets, and then unblocks. The parent calls `end` twice, because a signal handler can abort one call.
    os.register_at_fork(after_in_parent=block.end, after_in_child=stop_signals.reset_after_fork)
    os.register_at_fork(before=block.start, after_in_parent=block.end, after_in_child=block.end)
