"""Services and subscriptions, which stay subscribed to a queue as sessions come and go."""

import asyncio
from collections import deque
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from inspect import isawaitable
from time import monotonic
from typing import Any
from urllib.parse import quote
from uuid import uuid4

from orjson import dumps

from ._connection import Backoff
from ._protocol import QueenError, ReplyTarget, closed_error, fail, log

BUFFER_MESSAGES = 512
# A subscriber gives credit for this many messages at a time.
CREDIT_STEP = 128
HTTP_TIMEOUT_S = 6


class Consumer:
    """A subclass provides `_capacity`, `_on_messages` and `_finish`."""

    def __init__(self, connection, fields):
        self._connection = connection
        self._fields = fields
        self._loop = asyncio.get_running_loop()
        self._started = self._loop.create_future()
        self._subscription = self._closing = None

    async def _start(self, registry):
        """Returns once the first subscription is confirmed. `registry` has the open consumers."""
        dumps(self._fields)  # Raises TypeError to the caller, instead of in the task.
        self._registry = registry
        registry.add(self)
        self._task = self._loop.create_task(self._stay_subscribed())
        try:
            await self._started
        except BaseException:
            await self.close()
            raise
        return self

    async def _stay_subscribed(self):
        backoff = Backoff()
        while True:
            try:
                session = await self._connection.connect()
            except QueenError as error:
                if self._started.done():
                    continue  # The connection has its own backoff and log.
                return fail(self._started, error)
            error = await self._subscribe(session)
            if not self._started.done():
                self._subscription = None
                return fail(self._started, error)
            if error:
                log.warning("subscription to %r: %s; retrying", self._fields["queue"], error)
            await backoff.wait()

    async def _subscribe(self, session):
        """Returns when the subscription has ended, with the broker's error if there is one."""
        subscription, result = session.subscribe(self._fields, self._capacity, self._on_messages)
        self._subscription = subscription
        try:
            await result
        except QueenError as error:
            session.subscriptions.pop(subscription.id, None)
            return error
        if not self._started.done():
            self._started.set_result(None)
        return await subscription.ended

    def _give_credit(self):
        if subscription := self._subscription:
            subscription.session.credit_due.add(subscription)
            subscription.session.flush()

    async def close(self) -> None:
        """Stops receiving. A service finishes its requests; a subscription removes its group."""
        if not self._closing:
            self._task.cancel()
            fail(self._started, closed_error())
            self._closing = self._loop.create_task(self._stop())
        await asyncio.shield(self._closing)

    async def _stop(self):
        try:
            if subscription := self._subscription:
                session = subscription.session
                # This fails only if the session has ended, and with it the subscription.
                with suppress(QueenError):
                    await session.execute({"op": "unsubscribe", "subscription": subscription.id})
                session.subscriptions.pop(subscription.id, None)
            await self._finish()
        finally:
            self._registry.discard(self)


class Service(Consumer):
    """A running responder."""

    def __init__(self, connection, queue, handler, concurrency):
        super().__init__(connection, {"queue": queue})
        self._handler = handler
        self._concurrency = concurrency
        self._used_slots = 0
        self._tasks = set()

    def _capacity(self):
        return 0 if self._closing else self._concurrency - self._used_slots

    def _on_messages(self, session, messages):
        self._used_slots += len(messages)
        for message in messages:
            try:
                request = message["payload"]
                target = ReplyTarget(request)
            except (KeyError, TypeError):
                log.warning("skipped a message that is not a request")
                self._used_slots -= 1
                self._give_credit()
                continue
            session.running_handlers += 1
            self._spawn(self._respond(session, target, request))

    def _spawn(self, coroutine):
        # With an eager task factory, the task may already have ended.
        if not (task := self._loop.create_task(coroutine)).done():
            self._tasks.add(task)

    async def _respond(self, session, target, request):
        # Remains if the handler raises a BaseException, or an exception that str() fails on.
        field, value = b"error", b'"the handler failed"'
        try:
            result = self._handler(request.get("data"))
            if isawaitable(result):
                result = await result
            field, value = b"data", dumps(result)
        except (Exception, asyncio.CancelledError) as error:
            value = dumps((str(error) or type(error).__name__).encode(errors="replace").decode())
        finally:
            self._tasks.discard(asyncio.current_task(self._loop))
            session.running_handlers -= 1
            if session.is_open:
                self._reply(session, target, field, value)
            else:
                self._spawn(self._reply_later(target, field, value))

    def _reply(self, session, target, field, value):
        """Sends the reply and the credit for its slot, in one message if they share a session."""
        self._used_slots -= 1
        if self._subscription and self._subscription.session is session:
            session.credit_due.add(self._subscription)
        else:
            self._give_credit()
        try:
            session.send(target.encode(field, value))
        except QueenError as error:
            session.on_reply_rejected(target, error)
        if self._used_slots:
            session.flush_soon()
        else:
            session.flush()
        if session.is_retired:
            session.close_if_drained()

    async def _reply_later(self, target, field, value):
        """Sends a reply through a new session, because that of the request has ended."""
        while True:
            try:
                self._reply(await self._connection.connect(), target, field, value)
                break
            except QueenError as error:
                if self._closing or monotonic() > target.expires_at:
                    log.warning("cannot reply to %s: %s", target.queue.decode(), error)
                    self._used_slots -= 1
                    break
        self._tasks.discard(asyncio.current_task())

    async def _finish(self):
        while self._tasks:
            done, _ = await asyncio.wait(self._tasks)
            self._tasks -= done


class Subscription(Consumer):
    """An asynchronous iterator over published payloads, which ends when it is closed."""

    def __init__(self, connection, queue):
        super().__init__(connection, {"queue": queue, "group": f"subscriber.{uuid4().hex}"})
        self._received = deque()
        self._readable = asyncio.Event()

    def __aiter__(self) -> "Subscription":
        return self

    async def __anext__(self) -> Any:
        while not self._closing:
            if self._capacity() - self._subscription.credit >= CREDIT_STEP:
                self._give_credit()
            if self._received:
                return self._received.popleft()
            self._readable.clear()
            await self._readable.wait()
        raise StopAsyncIteration

    def _capacity(self):
        return BUFFER_MESSAGES - len(self._received)

    def _on_messages(self, _session, messages):
        self._received += [message["payload"] for message in messages]
        self._readable.set()

    async def _finish(self):
        self._readable.set()
        if not self._subscription:
            return
        try:
            session = await self._connection.connect()
            await asyncio.to_thread(delete_group, self._connection, session.url, **self._fields)
        except (QueenError, OSError, HTTPException) as error:
            log.warning("cannot remove the subscriber's group: %s", error)


def delete_group(connection, url, queue, group):
    """Uses HTTP, because a session has no frame for this. Blocks."""
    if url.scheme == "https":
        http = HTTPSConnection(url.netloc, timeout=HTTP_TIMEOUT_S, context=connection.tls)
    else:
        http = HTTPConnection(url.netloc, timeout=HTTP_TIMEOUT_S)
    headers = {"authorization": f"Bearer {connection.token}"} if connection.token else {}
    headers |= {"x-queen-tenant": connection.tenant} if connection.tenant else {}
    path = f"{url.path.rstrip('/')}/api/v1/ephemeral/queues/{quote(queue, safe='')}/groups/{group}"
    with closing(http):
        http.request("DELETE", path, headers=headers)
        if (status := http.getresponse().status) not in (200, 404):
            raise HTTPException(f"status {status}")
