"""Provides a session whenever one is needed, and holds the calls that have not been written."""

import asyncio
import random
import ssl
from collections import OrderedDict
from time import monotonic
from urllib.parse import urlsplit

from ._protocol import QueenError, closed_error, fail, log
from ._session import BATCH_FRAMES, Session

BACKOFF_MIN_S = 0.02
BACKOFF_MAX_S = 1


class Backoff:
    """A delay before each attempt, which grows while attempts follow each other closely."""

    def __init__(self):
        self.delay_s = self.last_attempt = 0

    async def wait(self):
        if monotonic() - self.last_attempt > BACKOFF_MAX_S:
            self.delay_s = 0
        await asyncio.sleep(self.delay_s * random.uniform(0.5, 1))
        self.delay_s = min(max(2 * self.delay_s, BACKOFF_MIN_S), BACKOFF_MAX_S)
        self.last_attempt = monotonic()


class Connection:
    def __init__(self, urls, tenant, tls, partitions):
        self.urls = [urlsplit(url) for url in ([urls] if isinstance(urls, str) else urls)]
        if not self.urls or any(
            url.scheme not in ("http", "https") or not url.hostname or url.port == 0
            for url in self.urls
        ):
            raise ValueError(f"expected URLs such as http://127.0.0.1:6632, got {urls!r}")
        if tls is None and any(url.scheme == "https" for url in self.urls):
            tls = ssl.create_default_context()
        self.tls = tls
        self.tenant = tenant
        self.token = None
        self.partitions = partitions
        self.loop = asyncio.get_running_loop()
        self.session = None  # The session for new work. Its URL is the first of `urls`.
        self.sessions = []  # Includes retired sessions.
        self.attempt = self.last_error = None
        self.backoff = Backoff()
        self.outbox = OrderedDict()  # An ordered set.
        self.is_flush_scheduled = self.is_closed = False

    def set_token(self, token):
        if not f"{token}{self.tenant}".isprintable():
            raise ValueError("the token and tenant must not contain control characters")
        self.token = token
        for session in self.sessions:
            self.renew(session)

    def renew(self, session):
        def report(result):
            if error := result.exception():
                log.warning("cannot renew the token: %s", error)

        if self.token and session.is_open:
            session.execute({"op": "renew", "token": self.token}).add_done_callback(report)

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
            return self.start_attempt()
        if session.is_failing():
            return
        partition_field = b""
        if self.partitions > 1:
            partition_field = b',"partition":"%d"' % random.randrange(self.partitions)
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

    async def connect(self):
        """Returns the session for new work, or raises the error of the next attempt to open one."""
        while not self.session:
            if self.is_closed:
                raise closed_error()
            self.start_attempt()
            await asyncio.wait([attempt := self.attempt])
            if not attempt.cancelled() and (error := attempt.result()):
                raise QueenError(error.code, error.message, error.status)
        return self.session

    def start_attempt(self):
        if not (self.attempt or self.is_closed):
            self.attempt = self.loop.create_task(self.run_attempt())

    async def run_attempt(self):
        """Tries each broker once, and returns the error if no session was opened."""
        await self.backoff.wait()
        for _ in self.urls:
            error = await self.open_session()
            if not error or error.code != "unavailable":
                break
            self.skip_broker()
        if error and not self.last_error:
            log.warning("%s", error)
        if error and error.code != "unavailable":
            for call in self.outbox:
                fail(call.result, error)
            self.outbox.clear()
        self.last_error = error
        self.attempt = None
        self.flush()
        return error

    async def open_session(self):
        """Returns None, the broker's rejection of the credentials, or an "unavailable" error."""
        session = Session(self.urls[0], self.flush, self.on_retired)
        credentials = {"token": self.token, "tenant": self.tenant}
        try:
            await session.open(self.tls, {key: text for key, text in credentials.items() if text})
            if session.is_retired:
                raise ConnectionError("the broker is stopping")
        except asyncio.CancelledError:
            session.abort("cancelled")
            raise
        except Exception as error:  # Includes UnicodeError for an invalid host name.
            session.abort("cannot connect")
            if isinstance(error, QueenError) and error.status in (400, 401, 403):
                return error if credentials["token"] == self.token else await self.open_session()
            return QueenError("unavailable", f"cannot connect to {session.url.netloc}: {error!r}")
        self.session = session
        self.sessions = [old for old in self.sessions if not old.closed.is_set()] + [session]
        if credentials["token"] != self.token:
            self.renew(session)

    def skip_broker(self):
        self.urls.append(self.urls.pop(0))

    def on_retired(self, session):
        if session is self.session:
            self.session = None
            self.skip_broker()
            self.flush()

    async def close(self):
        self.is_closed = True
        if self.attempt:
            self.attempt.cancel()
            await asyncio.wait([self.attempt])
        for session in self.sessions:
            session.close()
        for session in self.sessions:
            await session.closed.wait()
