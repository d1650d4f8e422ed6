"""The state of a client in one event loop. Its channels open their sessions when they need them."""

import asyncio
import os
from contextlib import suppress
from contextvars import Context
from inspect import isawaitable
from math import inf
from random import SystemRandom
from time import monotonic
from weakref import WeakSet

from ._calls import Caller, Publish, current_request
from ._exchanges import RequestChannel
from ._http import Http
from ._isolation import Isolation
from ._protocol import QueenError, fail, log
from ._timers import wait_while
from ._tokens import TokenSource
from ._transport import release_descriptor
from ._uploads import SplitChannel

ACTIVITY_POLL_INTERVAL_S = 0.05
# How long the end of an event loop waits for the blocks of locks to end, and for their release.
LOCK_EXIT_TIMEOUT_S = 5
CLOSE_HANDSHAKE_TIMEOUT_S = 2
CLOSED = QueenError("closed", "the client is closed")

all_connections = WeakSet()


def release_inherited_connections():
    """Keeps a forked process from using its parent's sessions, or holding them open."""
    current_request.set(None)  # The handler that has forked ends only in the parent.
    for connection in all_connections:
        connection.closed_error = QueenError("closed", "use a new event loop after a fork")
        for session in connection.sessions():
            session.release_socket()
        if connection.http.pool:
            for socket in connection.http.pool.sockets:
                release_descriptor(socket)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=release_inherited_connections)


class Connection:
    def __init__(self, settings, set_token):
        self.settings = settings
        self.loop = asyncio.get_running_loop()
        self.urls = list(settings.urls)  # The first is the best known.
        if settings.shuffle_urls:
            SystemRandom().shuffle(self.urls)  # An application may seed the default generator.
        self.closed_error = self.closing = None
        self.close_deadline = inf  # The earliest of all calls of `Client.close`.
        self.should_close = asyncio.Event()
        self.runs = 0  # The calls of `Client.run` in progress.
        self.run_error = None
        self.tokens = settings.get_token and TokenSource(settings, set_token)

        self.http = Http(self)
        self.isolation = Isolation()
        self.caller = Caller(self)
        # With a session of their own, large pushes and pops cannot delay calls.
        self.requests = SplitChannel(self)
        # Likewise, no other request can delay the extension of a lease or the renewal of a lock.
        self.renewals = RequestChannel(self)
        self.channels = self.caller, self.requests, self.requests.uploads, self.renewals
        self.writes = set()  # The HTTP requests and locks for which `close` waits.
        # An ordered set. An Event removes its waiters in linear time only if they leave in order.
        self.consumers = {}
        self.callback_tasks = set()
        self.lock_tasks = set()
        # The token function must not see the context variables of the first call.
        self.task = Context().run(self.loop.create_task, self.run())
        all_connections.add(self)

    def sessions(self):
        return [session for channel in self.channels for session in channel.sessions]

    async def run(self):
        """Renews the token, and ends all connections once `close` or the end of `asyncio.run` cancels this task."""
        renewing = self.tokens and self.loop.create_task(self.tokens.keep_fresh())
        with suppress(asyncio.CancelledError):
            await self.loop.create_future()
        if renewing:
            renewing.cancel()
        if self.lock_tasks and not self.closed_error:
            with suppress(asyncio.CancelledError):
                await asyncio.wait(self.lock_tasks, timeout=LOCK_EXIT_TIMEOUT_S)
        self.fail_calls()
        for session in self.sessions():
            session.flush()
            session.abort("the client is closed")
        if cancelled := [it.connecting for it in self.channels if it.connecting and it.connecting.cancel()]:
            await asyncio.wait(cancelled)
        if self.http.pool:
            await self.http.pool.close()

    def on_token_rejected(self, error):
        if self.runs and not (self.tokens or self.should_close.is_set()):
            remedy = "restart with a valid token, or use QUEEN_TOKEN_FILE to renew it"
            self.run_error = QueenError(error.code, f"{error.message}; {remedy}", error.status)
            self.should_close.set()

    def notify(self, callback, argument):
        async def run_callback():
            try:
                if isawaitable(result := callback(argument)):
                    await result
            except Exception:
                log.exception("a connection callback failed")

        if callback:
            self.callback_tasks.add(task := Context().run(self.loop.create_task, run_callback()))
            task.add_done_callback(self.callback_tasks.discard)

    def renew_token(self):
        for channel in self.channels:
            channel.renew_token()

    # Closing

    def fail_calls(self):
        self.closed_error = self.closed_error or CLOSED
        self.caller.attempt_ended.set()
        for call in self.caller.calls:
            fail(call.result, CLOSED)
        for exchange in [*self.requests.exchanges, *self.requests.uploads.exchanges, *self.renewals.exchanges]:
            exchange.on_closed(CLOSED)

    def stop_consumers(self):
        """Stops the active services and workers or, once none is left, all consumers. Returns their closing tasks.

        An active handler would take the end of its subscription for the end of the messages.
        A cancelled one may be waiting for it.
        """
        active = [consumer for consumer in self.consumers if consumer._is_active()]
        return [consumer._stop(self.close_deadline) for consumer in active or self.consumers]

    async def close(self):
        self.should_close.set()
        while self.consumers:
            await asyncio.wait(self.stop_consumers(), timeout=ACTIVITY_POLL_INTERVAL_S)
        if publishes := [call.result for call in self.caller.calls if isinstance(call, Publish)]:
            await asyncio.wait(publishes, timeout=self.close_deadline - monotonic())
        await wait_while(lambda: self.writes or self.requests.has_writes(), self.close_deadline)
        self.fail_calls()
        for session in self.sessions():
            session.close()
        await wait_while(
            lambda: any(session.transport and not session.is_closed for session in self.sessions()),
            monotonic() + CLOSE_HANDSHAKE_TIMEOUT_S,
        )
        self.task.cancel()
        await asyncio.wait([self.task], timeout=CLOSE_HANDSHAKE_TIMEOUT_S)
