"""Keeps a session open while one is needed: failover, backoff, tokens, and the work that waits for it."""

import asyncio
from collections import OrderedDict
from contextvars import Context
from time import monotonic
from typing import Any

from ._protocol import QueenError, is_user_limit
from ._refusal import HandshakeError
from ._session import UNRESPONSIVE, Session
from ._timers import Backoff, with_timeout
from ._unix_socket import UnixSocketError
from ._urls import BrokerUrl

# The limit for opening a session starts short, so that the next broker is tried soon.
CONNECT_TIMEOUT_MIN_S = 3
CONNECT_TIMEOUT_MAX_S = 32


class Channel:
    """One session after another, for one kind of work. A subclass provides the methods under "Events".

    A *call* is an item of that work. It has a `result`, a `deadline` and `send(session, timeout)`.
    """

    def __init__(self, connection: Any):
        self.connection = connection
        self.settings = connection.settings
        self.loop: asyncio.AbstractEventLoop = connection.loop
        self.urls: list[BrokerUrl] = []
        self.connect_duration_s = 0.0  # Of the last attempt that succeeded or timed out.
        self.session: Session | None = None  # The session for new work. Its URL is the first of `urls`.
        self.sessions: list[Session] = []  # Includes retired sessions.
        self.last_error: QueenError | None = None
        self.outbox: OrderedDict[Any, None] = OrderedDict()  # An ordered set of the calls that wait for a session.
        self.backoff = Backoff()
        self.connecting: asyncio.Task[None] | None = None
        self.attempt_ended = asyncio.Event()

    # Events

    def check_broker(self, session: Session) -> None:
        """Raises QueenError if the broker that has accepted the session cannot do this work."""

    def on_connected(self, session: Session) -> None:
        raise NotImplementedError

    def on_connect_failed(self, error: QueenError) -> None:
        """No broker has accepted a session. `last_error` is still that of the previous attempt."""
        raise NotImplementedError

    def on_disconnected(self, session: Session, reason: str) -> None:
        """The session takes no new work."""
        raise NotImplementedError

    def on_lost(self, session: Session, reason: str) -> None:
        """The session has ended without notice."""

    def on_unresponsive(self, session: Session) -> None:
        """Repeats with each ping, until the session answers or ends."""
        session.abort(UNRESPONSIVE)

    def on_renewal_failed(self, session: Session, error: QueenError) -> None:
        raise NotImplementedError

    # Calls

    def submit(self, call: Any, timeout: float, is_alone: bool = False) -> None:
        """Sends a call with the time that it has left. Unless it is alone, it shares a write with
        the calls of other ready tasks."""
        session = self.session
        # A session that is about to flush was checked when it took the first frame.
        if not (session and (session.is_flush_scheduled or session.is_writable())) or self.outbox:
            self.outbox[call] = None
            return self.flush()
        call.send(session, timeout)
        if is_alone:
            session.flush()
        elif not session.is_flush_scheduled:
            session.flush_soon()

    def has_room_for(self, call: Any) -> bool:
        return True

    def flush(self) -> None:
        if self.outbox and not self.session:
            self.start_attempt()
        while self.outbox and (session := self.session) and self.has_room_for(next(iter(self.outbox))):
            if not session.is_writable():
                break
            call, _ = self.outbox.popitem(last=False)
            if not call.result.done() and (timeout := call.deadline - monotonic()) > 0:
                call.send(session, timeout)
                session.flush_soon()

    # Sessions

    async def connect(self) -> Session | None:
        """Returns the session for new work, or raises the error of the next attempt to open one."""
        while not (self.session or self.connection.closed_error):
            self.start_attempt()
            await self.attempt_ended.wait()
            if self.last_error:
                break
        if error := self.connection.closed_error or self.last_error:
            raise QueenError(*error.args)
        return self.session

    def start_attempt(self) -> None:
        if not (self.connecting or self.connection.closed_error):
            # The sessions must not retain the context variables of the first call.
            self.connecting = Context().run(self.loop.create_task, self.try_each_broker())
            self.connecting.add_done_callback(self.on_attempt_ended, context=Context())

    def on_attempt_ended(self, _task: object) -> None:
        self.connecting = None
        self.attempt_ended.set()
        self.attempt_ended.clear()
        self.flush()

    async def try_each_broker(self) -> None:
        await self.backoff.wait()
        self.urls = self.urls or list(self.connection.urls)
        error = mismatch = None
        opened = []
        timeout = min(max(2 * self.connect_duration_s, CONNECT_TIMEOUT_MIN_S), CONNECT_TIMEOUT_MAX_S)
        for _ in self.urls:
            outcome = await self.open_session(timeout)
            error = outcome if isinstance(outcome, QueenError) else None
            if not isinstance(outcome, QueenError):
                opened.append(outcome)
                if not outcome.is_detached:
                    break
            elif outcome.code == "unsupported_version" or isinstance(outcome, HandshakeError):
                mismatch = outcome  # Another URL may work.
            elif outcome.code != "unavailable":
                break
            self.urls.append(self.urls.pop(0))
        else:
            error = mismatch or error
        if self.use_best(opened):
            self.last_error = None
        else:
            error = error or QueenError("unavailable", "the broker has closed the connection")
            self.on_connect_failed(error)
            self.last_error = error

    async def open_session(self, timeout: float) -> Session | QueenError:
        """The error is the broker's rejection of the handshake or of `connect`, or "unavailable"."""
        tokens = self.connection.tokens
        # The previous token may still be valid, so a slow or failed function must not prevent its use.
        if tokens and not self.settings.token:
            await tokens.refresh()
            if tokens.error:
                return QueenError(*tokens.error.args)
        session = Session(self, self.urls[0])
        self.sessions = [old for old in self.sessions if not old.is_closed] + [session]
        started = monotonic()
        try:
            await with_timeout(session.open(self.settings), timeout)
            self.check_broker(session)
            if session.is_retired:
                raise ConnectionError("the broker is stopping")
        except Exception as error:  # Includes UnicodeError for an invalid host name.
            session.abort("cannot connect")
            if isinstance(error, asyncio.TimeoutError):
                self.connect_duration_s = timeout
            if not (isinstance(error, QueenError) and is_rejection(error)):
                return unavailable_error(session, error)
            if tokens and error.status == 401 and session.token == self.settings.token:
                if not isinstance(error, HandshakeError):
                    tokens.on_rejected()
                    await tokens.refresh()
                    error = tokens.error or error
            return error if session.token == self.settings.token else await self.open_session(timeout)
        self.connect_duration_s = monotonic() - started
        if tokens and not tokens.error:
            tokens.on_accepted()
        return session

    def use_best(self, opened: list[Session]) -> bool:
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
            # Only a session learns that its broker is stopping or excluded, so HTTP and new channels follow it.
            self.connection.urls = list(self.urls)
            self.renew_token()
            self.on_connected(self.session)
        return bool(usable)

    def on_retired(self, session: Session, reason: str) -> None:
        if session is self.session:
            self.session = None
            self.urls.append(self.urls.pop(0))
            if not self.connection.closed_error:
                self.on_disconnected(session, reason)
                self.flush()

    def renew_token(self) -> None:
        for session in self.sessions:
            if session.is_open and session.is_authenticated and session.token != self.settings.token:
                self.renew(session)

    def renew(self, session: Session) -> "asyncio.Future[Any]":
        def report(result: "asyncio.Future[Any]") -> None:
            tokens = self.connection.tokens
            if isinstance(error := result.exception(), QueenError):
                if tokens and error.status:
                    tokens.on_rejected()
                self.on_renewal_failed(session, error)
            elif tokens:
                tokens.on_accepted()

        session.token = self.settings.token
        result: asyncio.Future[Any] = session.execute({"op": "renew", "token": session.token})
        result.add_done_callback(report)
        return result


def is_rejection(error: QueenError) -> bool:
    if isinstance(error, HandshakeError) and (error.status or 0) < 500:
        return error.status not in (408, 429)
    return is_user_limit(error) or error.status in (400, 401, 403)


def unavailable_error(session: Session, cause: Exception) -> QueenError:
    reason = str(cause) if isinstance(cause, (QueenError, UnixSocketError)) else repr(cause)
    message = f"cannot connect to {session.host}: {reason}"
    if proxy := session.url.proxy:
        message += f", through the proxy {proxy.rpartition('@')[2]}"
    return QueenError("unavailable", message)
