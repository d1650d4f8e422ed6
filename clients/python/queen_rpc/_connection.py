"""The state of a client in one event loop. Provides a session whenever one is needed."""

import asyncio
import os
from collections import OrderedDict
from contextlib import suppress
from contextvars import Context
from inspect import isawaitable
from math import inf
from random import SystemRandom
from time import monotonic
from weakref import WeakSet

from ._calls import Caller, Publish, current_request
from ._http import Http
from ._isolation import Isolation
from ._protocol import QueenError, fail, is_user_limit, log
from ._refusal import HandshakeError
from ._session import Session
from ._timers import Backoff, wait_while, with_timeout
from ._tokens import TokenSource
from ._transport import release_descriptor

# The limit for opening a session starts short, so that the next broker is tried soon.
CONNECT_TIMEOUT_MIN_S = 3
CONNECT_TIMEOUT_MAX_S = 32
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
        for session in connection.sessions:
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
        self.urls = list(settings.urls)
        if settings.shuffle_urls:
            SystemRandom().shuffle(self.urls)  # An application may seed the default generator.
        self.connect_duration_s = 0  # Of the last attempt that succeeded or timed out.
        self.session = None  # The session for new work. Its URL is the first of `urls`.
        self.sessions = []  # Includes retired sessions.
        self.last_error = self.closed_error = self.closing = None
        self.close_deadline = inf  # The earliest of all calls of `Client.close`.
        self.is_session_needed = asyncio.Event()
        self.attempt_ended = asyncio.Event()
        self.should_close = asyncio.Event()
        self.runs = 0  # The calls of `Client.run` in progress.
        self.run_error = None
        self.tokens = settings.get_token and TokenSource(settings, set_token)

        self.http = Http(self)
        self.isolation = Isolation()
        self.caller = Caller(self)
        self.outbox = OrderedDict()  # An ordered set of the calls that wait for a session.
        # An ordered set. An Event removes its waiters in linear time only if they leave in order.
        self.consumers = {}
        self.callback_tasks = set()
        self.lock_tasks = set()
        # The sessions must not retain the context variables of the first call.
        self.task = Context().run(self.loop.create_task, self.run())
        all_connections.add(self)

    # Calls

    def submit(self, call, timeout, is_alone=False):
        """Sends a call with the time that it has left. Unless it is alone, it shares a write with
        the calls of other ready tasks."""
        session = self.session
        # A session that has buffered frames was checked when it took the first.
        if not (session and (session.buffered_bytes or session.is_writable())) or self.outbox:
            self.outbox[call] = None
            return self.flush()
        call.send(session, timeout)
        if is_alone:
            session.flush()
        elif not session.is_flush_scheduled:
            session.flush_soon()

    def flush(self):
        if self.outbox and not self.session:
            self.is_session_needed.set()
        while self.outbox and (session := self.session) and session.is_writable():
            call, _ = self.outbox.popitem(last=False)
            if not call.result.done() and (timeout := call.deadline - monotonic()) > 0:
                call.send(session, timeout)
                session.flush_soon()

    # Sessions

    async def connect(self):
        """Returns the session for new work, or raises the error of the next attempt to open one."""
        while not (self.session or self.closed_error):
            self.is_session_needed.set()
            await self.attempt_ended.wait()
            if self.last_error:
                break
        if error := self.closed_error or self.last_error:
            raise QueenError(*error.args)
        return self.session

    async def run(self):
        """Opens sessions. `close` cancels this task, and so does the end of `asyncio.run`."""
        backoff = Backoff()
        renewing = self.tokens and self.loop.create_task(self.tokens.keep_fresh())
        with suppress(asyncio.CancelledError):
            while not self.closed_error:
                await self.is_session_needed.wait()
                await backoff.wait()
                await self.try_each_broker()
                self.is_session_needed.clear()
                self.attempt_ended.set()
                self.attempt_ended.clear()
                self.flush()
        if renewing:
            renewing.cancel()
        if self.lock_tasks and not self.closed_error:
            with suppress(asyncio.CancelledError):
                await asyncio.wait(self.lock_tasks, timeout=LOCK_EXIT_TIMEOUT_S)
        self.fail_calls()
        for session in self.sessions:
            session.abort("the client is closed")
        if self.http.pool:
            await self.http.pool.close()

    async def try_each_broker(self):
        mismatch, opened = None, []
        timeout = min(max(2 * self.connect_duration_s, CONNECT_TIMEOUT_MIN_S), CONNECT_TIMEOUT_MAX_S)
        for _ in self.urls:
            session, error = await self.open_session(timeout)
            if session:
                opened.append(session)
                if not session.is_detached:
                    break
            elif error.code == "unsupported_version" or isinstance(error, HandshakeError):
                mismatch = error  # Another URL may work.
            elif error.code != "unavailable":
                break
            self.urls.append(self.urls.pop(0))
        else:
            error = mismatch or error
        if self.use_best(opened):
            error = None
        elif not error:
            error = QueenError("unavailable", "the broker has closed the connection")
        if error and not (self.last_error and self.last_error.code == error.code):
            log.warning("%s", error)
        if error and error.code != "unavailable":
            for call in self.outbox:
                fail(call.result, error)
            self.outbox.clear()
        self.last_error = error
        if error and error.status in (401, 403) and not isinstance(error, HandshakeError):
            self.on_token_rejected(error)

    def on_token_rejected(self, error):
        if self.runs and not (self.tokens or self.should_close.is_set()):
            remedy = "restart with a valid token, or use QUEEN_TOKEN_FILE to renew it"
            self.run_error = QueenError(error.code, f"{error.message}; {remedy}", error.status)
            self.should_close.set()

    async def open_session(self, timeout):
        """Returns a session or an error: the broker's rejection of the handshake or of `connect`, or "unavailable"."""
        # The previous token may still be valid, so a slow or failed function must not prevent its use.
        if self.tokens and not self.settings.token:
            await self.tokens.refresh()
            if self.tokens.error:
                return None, self.tokens.error
        session = Session(self, self.urls[0])
        self.sessions = [old for old in self.sessions if not old.is_closed] + [session]
        started = monotonic()
        try:
            await with_timeout(session.open(self.settings), timeout)
            if session.is_retired:
                raise ConnectionError("the broker is stopping")
        except Exception as error:  # Includes UnicodeError for an invalid host name.
            session.abort("cannot connect")
            if isinstance(error, HandshakeError) and error.status < 500 and error.status not in (408, 429):
                return None, error
            if isinstance(error, QueenError) and is_user_limit(error):
                return None, error
            if isinstance(error, QueenError) and error.status in (400, 401, 403):
                if self.tokens and error.status == 401 and session.token == self.settings.token:
                    self.tokens.on_rejected()
                    await self.tokens.refresh()
                    error = self.tokens.error or error
                return (None, error) if session.token == self.settings.token else await self.open_session(timeout)
            if isinstance(error, asyncio.TimeoutError):
                self.connect_duration_s = timeout
            message = f"cannot connect to {session.host}: {error if isinstance(error, QueenError) else repr(error)}"
            if session.proxy:
                message += f", through the proxy {session.proxy.rpartition('@')[2]}"
            return None, QueenError("unavailable", message)
        self.connect_duration_s = monotonic() - started
        if self.tokens and not self.tokens.error:
            self.tokens.on_accepted()
        return session, None

    def use_best(self, opened):
        """Uses one of the sessions, if possible, and closes the others. Among detached brokers it
        takes the first in the list, so that clients with the same list meet there."""
        usable = [session for session in opened if not session.is_retired]
        usable.sort(key=lambda it: (it.is_detached, self.settings.urls.index(it.url)))
        for session in usable[1:]:
            session.close()
        if usable:
            self.session = usable[0]
            first = self.urls.index(self.session.url)
            self.urls = self.urls[first:] + self.urls[:first]
            # Only a session learns that its broker is stopping or excluded, so HTTP requests follow it.
            self.http.urls = list(self.urls)
            self.renew_token()
            self.notify(self.settings.on_connected, self.session.url.geturl())
        return bool(usable)

    def on_retired(self, session, reason):
        if session is self.session:
            self.session = None
            self.urls.append(self.urls.pop(0))
            if not self.closed_error:
                self.notify(self.settings.on_disconnected, reason)
                if self.caller.waiting_lists:
                    self.caller.waiting_lists.release_all()
                self.flush()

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
        def report(result):
            if error := result.exception():
                log.warning("cannot renew the token: %s", error)
                if self.tokens and error.status:
                    self.tokens.on_rejected()
            elif self.tokens:
                self.tokens.on_accepted()

        token = self.settings.token
        for session in self.sessions:
            if session.is_open and session.is_authenticated and session.token != token:
                session.token = token
                session.execute({"op": "renew", "token": token}).add_done_callback(report)

    # Closing

    def fail_calls(self):
        self.closed_error = self.closed_error or CLOSED
        self.attempt_ended.set()
        for call in self.caller.calls:
            fail(call.result, CLOSED)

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
        await wait_while(lambda: self.http.writes, self.close_deadline)
        self.fail_calls()
        for session in self.sessions:
            session.close()
        await wait_while(
            lambda: any(session.transport and not session.is_closed for session in self.sessions),
            monotonic() + CLOSE_HANDSHAKE_TIMEOUT_S,
        )
        self.task.cancel()
        await asyncio.wait([self.task], timeout=CLOSE_HANDSHAKE_TIMEOUT_S)
