"""Calls, topics, queues, jobs, keys and timers for the queen message broker.

Payloads are JSON values, which may contain dataclasses, enums, UUIDs, dates, times, decimals,
Pydantic models, and NumPy numbers and arrays; requests and replies may also be bytes. Other values
raise TypeError or ValueError. Durations are in seconds, and failed calls raise QueenError.
See docs/guides/request-reply.md and docs/guides/durable-queues.md.
"""

import asyncio
import os
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from ssl import SSLContext, create_default_context
from time import monotonic
from types import SimpleNamespace
from typing import Any, NamedTuple

from ._call_options import call_options
from ._calls import BroadcastRequest, Call, MembersPage, Publish, request_body
from ._connection import Connection
from ._error_codes import ErrorCode
from ._handler import check_concurrency, requires_concurrency
from ._kv import Entry, KeyValueStore, Versioned
from ._locks import Lock
from ._members import CLOSE_TIMEOUT_S, Message, Subscription
from ._presence import Member, MemberEvent, MemberWatch, member_of
from ._protocol import (
    LIBRARY,
    WAIT,
    ApplicationError,
    GapError,
    PermanentError,
    QueenError,
    clamp,
    log,
)
from ._queues import DurableQueues, EphemeralQueues
from ._service import RequestContext, Service
from ._signals import stop_signals
from ._streams import StreamRequest
from ._sync import Listener, SyncClient, SyncLock, SyncMemberWatch, SyncService, SyncSubscription
from ._tokens import token_from_environment
from ._transaction import EphemeralJob, Job, Transaction
from ._urls import EXPECTED, parse_url
from ._workers import Worker

__all__ = [
    "ApplicationError",
    "Client",
    "Entry",
    "EphemeralJob",
    "ErrorCode",
    "GapError",
    "Job",
    "Listener",
    "Lock",
    "Member",
    "MemberEvent",
    "MemberWatch",
    "Message",
    "PermanentError",
    "QueenError",
    "Reply",
    "RequestContext",
    "Service",
    "Subscription",
    "SyncClient",
    "SyncLock",
    "SyncMemberWatch",
    "SyncService",
    "SyncSubscription",
    "Transaction",
    "Versioned",
    "Worker",
    "__version__",
]

__version__: str = LIBRARY["libraryVersion"]

# A segment that would be a wildcard in NATS or Redis.
_WILDCARD = re.compile(r"(?<![^.:/])[*>](?![^.:/])")


class Reply(NamedTuple):
    payload: Any
    headers: dict[str, str]


class Client(DurableQueues):
    """A client of one broker or cluster.

    It connects on demand, separately in each event loop and each forked process, so it can be
    created at import time. `tls` applies to https URLs. `on_connected(url)` and
    `on_disconnected(reason)` may be async. The URLs are tried in a random order, so that clients
    spread over the brokers, unless `shuffle_urls` is false. `name`, of at most 128 bytes,
    identifies the client to operators in the list of connections.

    A URL such as unix:///run/queen/queen.sock names the broker's QUEEN_SOCKET. Its path is percent-decoded.

    Without `urls`, it uses QUEEN_URL (a list separated by commas, or http://127.0.0.1:6632), and
    QUEEN_TOKEN and QUEEN_TENANT as defaults. The file QUEEN_TOKEN_FILE takes precedence over
    QUEEN_TOKEN, and is read again at each renewal. With `urls`, it ignores all four.

    `token` may be a function, which is called to connect and at half of each token's lifetime.
    Unless it is async, it runs in a thread.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | Callable[[], str | Awaitable[str]] | None = None,
        tenant: str | None = None,
        name: str | None = None,
        tls: SSLContext | None = None,
        shuffle_urls: bool = True,
        on_connected: Callable[[str], Any] | None = None,
        on_disconnected: Callable[[str], Any] | None = None,
    ):
        if urls is None:
            listed = map(str.strip, os.getenv("QUEEN_URL", "").split(","))
            urls = [url for url in listed if url] or "http://127.0.0.1:6632"
            token = token_from_environment() if token is None else token
            tenant = (os.getenv("QUEEN_TENANT") or None) if tenant is None else tenant
        parsed = [parse_url(url) for url in ([urls] if isinstance(urls, str) else urls)]
        if not parsed:
            raise ValueError(f"{EXPECTED}, got {urls!r}")
        if tls is None and any(url.is_secure for url in parsed):
            tls = create_default_context()
        self._settings = SimpleNamespace(
            urls=parsed,
            get_token=token if callable(token) else None,
            token_due_at=0,
            token_retries=0,
            tenant=tenant,
            name=name,
            tls=tls,
            shuffle_urls=shuffle_urls,
            on_connected=on_connected,
            on_disconnected=on_disconnected,
        )
        self._connections = {}  # By event loop.
        self._has_warned_of_wildcard = False
        self.kv = KeyValueStore(self._connection)
        self.ephemeral = EphemeralQueues(self._connection)
        self.set_token(None if callable(token) else token)

    def set_token(self, token: str) -> None:
        """Replaces the bearer token, including that of running services and subscriptions."""
        if not f"{token}{self._settings.tenant}".isprintable():
            raise ValueError("the token and tenant must not contain control characters")
        self._settings.token = token
        for loop, connection in self._connections.copy().items():
            if loop is asyncio._get_running_loop():
                connection.renew_token()
            elif not connection.closed_error:
                with suppress(RuntimeError):  # The loop is closed.
                    loop.call_soon_threadsafe(connection.renew_token)

    def request(
        self,
        service: str,
        payload: Any,
        timeout: float | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        wait_for_responder: bool = False,
        routing_key: str | None = None,
        max_wait: float | None = None,
    ) -> Coroutine[Any, Any, Any]:
        """Returns the reply of one handler, which runs at most once.

        Cancelling the task withdraws the request, or cancels its handler.
        Fails with "no_responders" if the service has no worker, unless `wait_for_responder` is set.

        Calls with the same `routing_key`, of 1 to 255 bytes, prefer the same worker while it is not busy.
        A call that has not started after `max_wait` seconds fails with "service_overloaded", or with
        "unavailable" if no broker was reached, and has not run. An earlier limit also starts it sooner.
        The requests of a handler inherit neither.

        The default timeout is 5 s. While a handler runs, it is that handler's remaining time, and
        the call fails with "cancelled" if the handler is cancelled. A call with its own timeout
        is cancelled only through its task. Either kind carries the handler's `traceparent` and
        `tracestate` headers, unless it sets them. The same applies to `request_stream` and `request_many`.
        """
        call = self._new_request(service, payload, timeout, headers, wait_for_responder, routing_key, max_wait)
        return self._execute(call)

    def request_with_headers(
        self,
        service: str,
        payload: Any,
        timeout: float | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        wait_for_responder: bool = False,
        routing_key: str | None = None,
        max_wait: float | None = None,
    ) -> Coroutine[Any, Any, Reply]:
        """Like `request`, but also returns the headers of the reply."""
        call = self._new_request(service, payload, timeout, headers, wait_for_responder, routing_key, max_wait)

        async def execute():
            return Reply(await self._execute(call), call.reply_headers)

        return execute()

    def request_stream(
        self,
        service: str,
        payload: Any,
        timeout: float | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        wait_for_responder: bool = False,
        routing_key: str | None = None,
        max_wait: float | None = None,
    ) -> AsyncGenerator[Any, None]:
        """Yields the parts of one generator handler in order, or the reply of any other handler.

        The request is sent when iteration starts, and leaving the loop cancels it. `timeout` is for
        the whole stream (60 s). If that is cut short, QueenError follows the parts that have arrived.
        The handler pauses while 256 KiB of its parts are unread.
        """
        options = call_options(routing_key, max_wait)
        return StreamRequest(service, payload, timeout, headers, wait_for_responder, options).items(self._connection)

    def request_many(
        self,
        service: str,
        payload: Any,
        timeout: float | None = None,
        *,
        headers: Mapping[str, str] | None = None,
    ) -> AsyncGenerator[Any, None]:
        """Yields the reply of each broadcast worker as it arrives, and ends after the last one.

        The request is sent when iteration starts, and leaving the loop cancels it.
        The failure of one worker is yielded as a QueenError.
        Raises "no_responders" if there is no such worker, and "timeout" if replies are `missing`.
        """
        return BroadcastRequest(service, payload, timeout, headers).items(self._connection)

    def publish(self, topic: str, payload: Any, ttl: float = 60, timeout: float = 5) -> Coroutine[Any, Any, None]:
        """Sends a message to all subscribers, and returns when the broker has accepted it."""
        return self._execute(self._new_publish(topic, payload, ttl, timeout))

    @requires_concurrency
    async def serve(
        self,
        service: str,
        handler: Callable[..., Any],
        *,
        concurrency: int,
        broadcast: bool = False,
        label: Any = None,
        blocking: bool = False,
        abandon_after: float = 60,
    ) -> Service:
        """Replies to each request with `handler(payload)` or `handler(payload, context)`.

        `concurrency` is required: the number of handlers that can really run at once, such as the
        size of a database pool, or 1 for CPU-bound work. Further calls wait at the broker, where
        they can be shed.

        The handler may be async and must not block. With `blocking`, it is a plain function that
        runs in a thread. An exception is logged, and its text is returned to the caller.
        A handler that is a generator yields the parts of a reply to `request_stream`.

        If the annotation of the payload is or contains a Pydantic model, the handler receives the
        validated value. An invalid payload fails with the handler's code "invalid_payload".

        A handler is cancelled when its caller cancels, leaves or times out, or the session is lost.
        That cancels its task; a blocking handler can only check `context.cancelled`. It keeps its
        slot until it ends, or until it is logged and abandoned `abandon_after` seconds later.

        With `broadcast`, this worker receives every `request_many`, and no plain requests.
        `label` is a JSON value of up to 1,024 bytes, which `members` lists.
        Waits while no broker is reachable; use `asyncio.wait_for` to limit that.
        """
        check_concurrency(concurrency)
        worker = Service(
            self._connection(),
            service,
            handler,
            concurrency,
            broadcast=broadcast,
            label=label,
            blocking=blocking,
            abandon_after=abandon_after,
        )
        return await worker._start()

    async def subscribe(
        self,
        topic: str,
        *,
        label: Any = None,
        on_gap: Callable[[], Any] | None = None,
        with_subject: bool = False,
    ) -> Subscription:
        """Returns once the subscriber is registered. It receives every later message, or a gap.

        At a gap, iteration calls `on_gap()`, which may be async, and passes on its exceptions.
        Without `on_gap`, it raises GapError. `label` is as for `serve`.
        With `with_subject`, it yields each payload as a Message, which names the publisher.
        """
        self._warn_of_wildcard(topic)
        fields = {"op": "subscribe", "queue": topic}
        return await Subscription(self._connection(), fields, label, on_gap, with_subject)._start()

    async def watch_members(self, name: str) -> MemberWatch:
        """Returns a watch that yields the list of members, and then each join and leave.

        It yields the list again wherever changes may have been missed, as after a reconnect.
        Waits for a broker like `serve`. A watch is not itself a member.
        """
        changes = Subscription(self._connection(), {"op": "watch", "queue": name})
        return MemberWatch(self, name, await changes._start())

    async def members(self, name: str, timeout: float = 5) -> list[Member]:
        """Returns the subscribers and workers that all clients have on the service or topic."""
        deadline = monotonic() + clamp(timeout)
        members = []
        after = None
        while True:
            page = await self._execute(MembersPage(name, after, deadline - monotonic()))
            members += map(member_of, page["members"])
            if not (after := page["next"]):
                return members

    async def run(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Waits until SIGTERM or SIGINT, or until the client is closed, and returns once it has closed.

        Handlers that remain `timeout` seconds after the signal are cancelled, which is logged.
        While it closes, SIGTERM is ignored, and SIGINT ends the process at once. A signal that is
        repeated within 0.5 s counts once. The previous signal handlers are restored afterwards.
        Outside the main thread, signals arrive only while a client also runs in the main thread.

        If a broker rejects a token that is not from a function or file, this closes the client and
        raises that QueenError.
        """
        timeout = clamp(timeout)  # A wrong type must not fail only at the signal.
        loop = asyncio.get_running_loop()
        connection = self._connections.get(loop) or self._connection()
        with stop_signals.calling(lambda: loop.call_soon_threadsafe(connection.should_close.set)):
            connection.runs += 1
            try:
                await connection.should_close.wait()
            finally:
                connection.runs -= 1
            await (asyncio.shield(connection.closing) if connection.closing else self.close(timeout))
        if connection.run_error:
            raise connection.run_error

    async def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Closes services and workers, and then subscriptions and watches, which running handlers may need.

        It then finishes publishes and writes, and fails calls with "closed".
        Affects only the running event loop. Inside a handler, this returns without waiting.
        """
        connection = self._connections.get(asyncio.get_running_loop()) or self._connection()
        connection.close_deadline = min(connection.close_deadline, monotonic() + clamp(timeout))
        connection.stop_consumers()
        if not connection.closing:
            connection.closing = asyncio.create_task(connection.close())
        if not any(consumer._is_in_handler() for consumer in connection.consumers):
            await asyncio.shield(connection.closing)

    async def __aenter__(self) -> "Client":
        return self

    async def __aexit__(self, *_exception) -> None:
        await self.close()

    def _warn_of_wildcard(self, topic):
        may_match = isinstance(topic, str) and ("*" in topic or ">" in topic)
        if may_match and not self._has_warned_of_wildcard and _WILDCARD.search(topic):
            self._has_warned_of_wildcard = True
            log.warning("there are no wildcards, so the topic %r matches only that exact name", topic)

    def _connection(self):
        loop = asyncio.get_running_loop()
        if not (connection := self._connections.get(loop)):
            for other in self._connections.copy():
                if other.is_closed():
                    self._connections.pop(other, None)
            connection = self._connections[loop] = Connection(self._settings, self.set_token)
        if connection.closed_error:
            raise QueenError(*connection.closed_error.args)
        return connection

    def _new_request(self, service, payload, timeout, headers, wait_for_responder, routing_key, max_wait):
        body = request_body(payload, headers, WAIT if wait_for_responder else 0)
        return Call(service, body, timeout, call_options(routing_key, max_wait))

    def _new_publish(self, topic, payload, ttl, timeout):
        call = Publish(topic, payload, timeout, ttl)
        self._warn_of_wildcard(topic)
        return call

    async def _execute(self, call):
        caller = self._connection().caller
        caller.start(call)
        try:
            return await call.result
        finally:
            caller.remove(call)
