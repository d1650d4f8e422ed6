"""A blocking interface to Client, for threads and forking servers."""

import asyncio
import os
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from inspect import isasyncgenfunction, iscoroutinefunction
from time import sleep
from typing import Any

import queen_rpc

from ._loop_thread import END, FORKED, LoopThread, next_item
from ._members import CLOSE_TIMEOUT_S
from ._protocol import GapError, QueenError, log
from ._streams import STREAM_TIMEOUT_S
from ._timers import BACKOFF_MAX_S

open_clients = set()
# Collecting an inherited event loop would change the parent's, because they share a selector.
inherited_loops = []


def restart_clients():
    for client in open_clients:
        client._restart()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=restart_clients)


class SyncClient:
    """A Client whose methods block. It has the same arguments, results and errors.

    Any number of threads may share it, and it may be created and used before a fork. A forked
    process connects separately, and its listeners resume with a gap. Services, subscriptions and
    watches stay in the parent, and raise "closed" in the child.

    Connection callbacks and async handlers run in the client's own thread, and must not use it.
    """

    def __init__(self, urls: str | Sequence[str] = "http://127.0.0.1:6632", **options: Any):
        self._client = queen_rpc.Client(urls, **options)
        self._loop = LoopThread()
        self._listeners = set()
        self._feeds = set()  # The subscriptions and watches that the application reads.
        open_clients.add(self)

    def set_token(self, token: str) -> None:
        """See `Client.set_token`."""
        self._client.set_token(token)

    def request(self, queue: str, payload: Any, timeout: float = 5, **options: Any) -> Any:
        """See `Client.request`."""
        return self._loop.run(self._client.request(queue, payload, timeout, **options))

    def request_with_headers(self, queue: str, payload: Any, timeout: float = 5, **options: Any) -> "queen_rpc.Reply":
        """See `Client.request_with_headers`."""
        return self._loop.run(self._client.request_with_headers(queue, payload, timeout, **options))

    def request_stream(
        self, queue: str, payload: Any, timeout: float = STREAM_TIMEOUT_S, **options: Any
    ) -> Generator[Any, None, None]:
        """See `Client.request_stream`."""
        return self._loop.iterate(self._client.request_stream(queue, payload, timeout, **options))

    def request_many(self, queue: str, payload: Any, timeout: float = 5, **options: Any) -> Generator[Any, None, None]:
        """See `Client.request_many`."""
        return self._loop.iterate(self._client.request_many(queue, payload, timeout, **options))

    def publish(self, queue: str, payload: Any, ttl: float = 60, timeout: float = 5) -> None:
        """See `Client.publish`."""
        self._loop.run(self._client.publish(queue, payload, ttl, timeout))

    def members(self, queue: str, timeout: float = 5) -> "list[queen_rpc.Member]":
        """See `Client.members`."""
        return self._loop.run(self._client.members(queue, timeout))

    def serve(
        self, queue: str, handler: Callable[..., Any], *, concurrency: int | None = None, **options: Any
    ) -> "SyncService":
        """See `Client.serve`; `concurrency` is required. A plain function runs in a thread, so it may block."""
        is_async = iscoroutinefunction(handler) or isasyncgenfunction(handler)
        options.setdefault("blocking", not is_async)
        service = self._loop.run(self._client.serve(queue, handler, concurrency=concurrency, **options))
        return SyncService(self._loop, service)

    def subscribe(self, queue: str, *, on_gap: Callable[[], Any] | None = None, **options: Any) -> "SyncSubscription":
        """See `Client.subscribe`. `on_gap` runs in the thread that iterates."""
        subscription = self._loop.run(self._client.subscribe(queue, **options))
        return SyncSubscription(self, queue, subscription, on_gap)

    def listen(
        self,
        queue: str,
        on_message: Callable[[Any], Any],
        *,
        on_gap: Callable[[], Any],
        **options: Any,
    ) -> "Listener":
        """Subscribes, and calls `on_message(payload)` and `on_gap()` in order, in a new thread.

        It continues in every forked process, after a gap. An exception in a callback is logged, and
        one in `on_message` counts as a gap. The options are those of `subscribe`.
        """
        return Listener(self, queue, on_message, on_gap, options)

    def watch_members(self, queue: str) -> "SyncMemberWatch":
        """See `Client.watch_members`."""
        return SyncMemberWatch(self, queue, self._loop.run(self._client.watch_members(queue)))

    def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """See `Client.close`. Affects only this process, and those that it forks later."""

        async def close_and_stop():
            await self._client.close(timeout)
            # Inside a handler, that has returned early.
            closing = self._client._connections[asyncio.get_running_loop()].closing
            closing.add_done_callback(lambda _: self._loop.stop())

        open_clients.discard(self)
        with suppress(QueenError):  # It is closed already.
            self._loop.run(close_and_stop())

    def __enter__(self) -> "SyncClient":
        return self

    def __exit__(self, *_exception) -> None:
        self.close()

    def _restart(self):
        self._loop.error = FORKED
        inherited_loops.append(self._loop)
        self._loop = LoopThread()
        # The threads that were reading them do not exist in this process.
        for queue in {feed._queue for feed in self._feeds}:
            log.warning("%r is not followed after a fork; subscribe again, or use listen", queue)
        self._feeds.clear()
        for listener in self._listeners:
            listener._start(None)


class SyncService:
    """A running responder."""

    def __init__(self, loop, service):
        self._loop = loop
        self._service = service

    def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """See `Service.close`. Does nothing in a forked process."""
        with suppress(QueenError):
            self._loop.run(self._service.close(timeout))


class Feed:
    """An iterator that ends when it or its client is closed, which any thread may do."""

    def __init__(self, client, queue, source):
        self._loop = client._loop
        self._feeds = client._feeds
        self._queue = queue
        self._source = source
        self._feeds.add(self)

    def __iter__(self):
        return self

    def __next__(self) -> Any:
        return self.next()

    def next(self, timeout: float | None = None) -> Any:
        """Returns the next item. Raises TimeoutError if none arrives within `timeout` seconds."""

        async def read():
            return await asyncio.wait_for(next_item(self._source), timeout)

        try:
            item = self._loop.run(read())
        except asyncio.TimeoutError:
            raise TimeoutError(f"nothing has arrived from {self._queue!r}") from None
        except QueenError as error:
            if error.code != "closed" or self._loop.error is FORKED:
                raise
            item = END
        if item is END:
            raise StopIteration
        return item

    def close(self) -> None:
        """Stops receiving. Does nothing in a forked process."""
        self._feeds.discard(self)
        with suppress(QueenError):
            self._loop.run(self._source.close())

    def __enter__(self):
        return self

    def __exit__(self, *_exception) -> None:
        self.close()


class SyncSubscription(Feed):
    """An iterator over published payloads. See `Subscription`."""

    def __init__(self, client, queue, subscription, on_gap):
        super().__init__(client, queue, subscription)
        self._on_gap = on_gap

    def next(self, timeout: float | None = None) -> Any:
        """Returns the next payload. Raises TimeoutError if nothing arrives for `timeout` seconds."""
        while True:
            try:
                return super().next(timeout)
            except GapError:
                if self._on_gap is None:
                    raise
            self._on_gap()


class SyncMemberWatch(Feed):
    """An iterator over the events of a queue's members. See `MemberWatch`."""

    @property
    def members(self) -> "list[queen_rpc.Member]":
        """The members as of the last event."""
        if self._loop.error is FORKED:
            raise QueenError(*FORKED.args)
        return self._source.members


class Listener:
    """A subscription that a thread of the library reads."""

    def __init__(self, client, queue, on_message, on_gap, options):
        self._client = client
        self._queue = queue
        self._on_message = on_message
        self._on_gap = on_gap
        self._options = options
        self._start(self._subscribe())
        client._listeners.add(self)

    def close(self) -> None:
        """Stops receiving. The callbacks still run for the messages that have been received."""
        self._client._listeners.discard(self)
        if self._subscription:
            self._subscription.close()

    def _subscribe(self):
        subscription = self._client.subscribe(self._queue, on_gap=self._report_gap, **self._options)
        self._client._feeds.discard(subscription)
        return subscription

    def _start(self, subscription):
        self._subscription = subscription
        threading.Thread(target=self._run, name="queen_rpc listener", daemon=True).start()

    def _run(self):
        if not self._subscription:
            self._resume()
        for message in self._subscription or ():
            try:
                self._on_message(message)
            except Exception:
                log.exception("on_message of %r failed", self._queue)
                self._report_gap()

    def _resume(self):
        while self in self._client._listeners and self._client in open_clients:
            try:
                self._subscription = self._subscribe()
            except QueenError as error:
                log.warning("%r: %s; retrying", self._queue, error)
                sleep(BACKOFF_MAX_S)
            else:
                return self._report_gap() if self in self._client._listeners else self.close()

    def _report_gap(self):
        try:
            self._on_gap()
        except Exception:
            log.exception("on_gap of %r failed", self._queue)
