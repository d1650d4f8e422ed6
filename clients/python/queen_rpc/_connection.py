"""The state of a client in one event loop. Provides a session whenever one is needed."""

import asyncio
import itertools
import os
import random
from collections import OrderedDict
from contextlib import suppress
from contextvars import Context
from inspect import isawaitable
from time import monotonic
from weakref import WeakSet

from ._calls import BroadcastRequest, Caller, MembersPage, Publish, Request
from ._protocol import TRANSIENT_CODES, QueenError, encode_error, fail, log
from ._session import BATCH_FRAMES, Session
from ._timers import Backoff, backoff_s, wait_while

CLOSE_HANDSHAKE_TIMEOUT_S = 2
CLOSED = QueenError("closed", "the client is closed")

all_connections = WeakSet()


def release_inherited_connections():
    """Keeps a forked process from using its parent's sessions, or holding them open."""
    for connection in all_connections:
        connection.closed_error = QueenError("closed", "use a new event loop after a fork")
        for session in connection.sessions:
            session.release_socket()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=release_inherited_connections)


class Connection:
    def __init__(self, settings):
        self.settings = settings
        self.loop = asyncio.get_running_loop()
        self.urls = list(settings.urls)
        self.session = None  # The session for new work. Its URL is the first of `urls`.
        self.sessions = []  # Includes retired sessions.
        self.last_error = self.closed_error = self.closing = None
        self.is_session_needed = asyncio.Event()
        self.attempt_ended = asyncio.Event()
        # The sessions share these frame ids, so a later subscription has a higher one.
        self.ids = itertools.count(1)

        self.callers = dict.fromkeys([Request, BroadcastRequest], Caller(self))
        self.callers |= dict.fromkeys([Publish, MembersPage], Caller(self))
        self.outbox = OrderedDict()  # An ordered set of the calls that have not been written.
        self.is_flush_scheduled = False
        # An ordered set. An Event removes its waiters in linear time only if they leave in order.
        self.consumers = {}
        self.reply_tasks = set()
        self.callback_tasks = set()
        # The sessions must not retain the context variables of the first call.
        self.task = Context().run(self.loop.create_task, self.run())
        all_connections.add(self)

    def spawn(self, coroutine, tasks):
        tasks.add(task := self.loop.create_task(coroutine))
        task.add_done_callback(tasks.discard)

    # Calls and replies

    def submit(self, call, is_alone):
        """Queues a call. Unless it is alone, it shares a write with those of other ready tasks."""
        self.outbox[call] = None
        if is_alone or len(self.outbox) >= BATCH_FRAMES:
            self.flush()
        elif not self.is_flush_scheduled:
            self.is_flush_scheduled = True
            self.loop.call_soon(self.flush)

    def flush(self):
        self.is_flush_scheduled = False
        if not self.outbox:
            return
        if not (session := self.session):
            return self.is_session_needed.set()
        if session.is_failing():
            return
        partition_field = b""
        if self.settings.partitions > 1:
            partition_field = b',"partition":"%d"' % random.randrange(self.settings.partitions)
        while self.outbox and not session.is_paused:
            call, _ = self.outbox.popitem(last=False)
            if call.result.done():
                continue
            try:
                session.send(call.encode(session.reply_to, partition_field))
            except QueenError as error:
                fail(call.result, error)
            else:
                call.session = session
                session.calls[call.id] = call
        session.flush()

    def deliver_reply(self, session, reply, error=None):
        """Sends a reply until the broker confirms it. `error` is that of an earlier attempt."""
        if not self.closed_error:
            session.users += 1
            self.spawn(self.run_delivery(session, reply, error), self.reply_tasks)

    async def run_delivery(self, origin, reply, error):
        target, deadline, body = reply
        failures = 0
        try:
            while not self.closed_error:
                if error and error.code in TRANSIENT_CODES and monotonic() < deadline:
                    failures += 1
                    await asyncio.sleep(backoff_s(failures))
                elif error:
                    log.warning("cannot send a reply: %s", error)
                    is_replaceable = error.code != "outcome_unknown" and body is reply[-1]
                    if not is_replaceable or monotonic() >= deadline:
                        return
                    # A short error spares the caller its timeout.
                    body = encode_error(f"reply rejected: {error}")
                try:
                    # A stopping broker may be the only one, or the only way to the caller.
                    session = origin
                    if not origin.is_open or (error and self.session):
                        session = await self.connect()
                    await session.confirm_reply((target, deadline, body))
                    return
                except QueenError as failure:
                    error = failure
        finally:
            origin.users -= 1
            origin.close_if_drained()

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
        with suppress(asyncio.CancelledError):
            while not self.closed_error:
                await self.is_session_needed.wait()
                await backoff.wait()
                await self.try_each_broker()
                self.is_session_needed.clear()
                self.attempt_ended.set()
                self.attempt_ended.clear()
                self.flush()
        self.fail_calls()
        for session in self.sessions:
            session.abort("the client is closed")

    async def try_each_broker(self):
        for _ in self.urls:
            error = await self.open_session()
            if not error or error.code != "unavailable":
                break
            self.urls.append(self.urls.pop(0))
        if error and not (self.last_error and self.last_error.code == error.code):
            log.warning("%s", error)
        if error and error.code != "unavailable":
            for call in self.outbox:
                fail(call.result, error)
            self.outbox.clear()
        self.last_error = error

    async def open_session(self):
        """Returns None, the broker's rejection of the credentials, or an "unavailable" error."""
        session = Session(self, self.urls[0])
        self.sessions = [old for old in self.sessions if not old.is_closed] + [session]
        try:
            await session.open(self.settings)
            if session.is_retired:
                raise ConnectionError("the broker is stopping")
        except Exception as error:  # Includes UnicodeError for an invalid host name.
            session.abort("cannot connect")
            if isinstance(error, QueenError) and error.status in (400, 401, 403):
                return error if session.token == self.settings.token else await self.open_session()
            server = session.url.netloc.rpartition("@")[2]  # Without any password.
            return QueenError("unavailable", f"cannot connect to {server}: {error!r}")
        self.session = session
        self.renew_token()
        self.notify(self.settings.on_connected, session.url.geturl())

    def on_retired(self, session, reason):
        if session is self.session:
            self.session = None
            self.urls.append(self.urls.pop(0))
            if not self.closed_error:
                self.notify(self.settings.on_disconnected, reason)
                self.flush()

    def notify(self, callback, argument):
        async def run_callback():
            try:
                if isawaitable(result := callback(argument)):
                    await result
            except Exception:
                log.exception("a connection callback failed")

        if callback:
            self.spawn(run_callback(), self.callback_tasks)

    def renew_token(self):
        def report(result):
            if error := result.exception():
                log.warning("cannot renew the token: %s", error)

        for session in self.sessions:
            if session.is_open and session.reply_to and session.token != self.settings.token:
                session.token = self.settings.token
                session.execute({"op": "renew", "token": session.token}).add_done_callback(report)

    # Closing

    def fail_calls(self):
        self.closed_error = self.closed_error or CLOSED
        self.attempt_ended.set()
        for caller in self.callers.values():
            for call in caller.calls:
                fail(call.result, CLOSED)

    async def close(self, deadline):
        while self.consumers:
            await asyncio.wait([consumer._stop(deadline) for consumer in self.consumers])
        await wait_while(lambda: self.reply_tasks, deadline)
        self.fail_calls()
        for session in self.sessions:
            session.close()
        await wait_while(
            lambda: any(session.transport and not session.is_closed for session in self.sessions),
            monotonic() + CLOSE_HANDSHAKE_TIMEOUT_S,
        )
        self.task.cancel()
        await asyncio.wait([self.task], timeout=CLOSE_HANDSHAKE_TIMEOUT_S)
