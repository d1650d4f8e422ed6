"""A blocking interface to Client, for threads and forking servers."""

import _thread
import asyncio
import atexit
import os
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Mapping, Sequence
from functools import wraps
from importlib import import_module
from inspect import isasyncgenfunction, iscoroutinefunction
from math import inf
from ssl import SSLContext
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

import queen_rpc

from ._block_exit import block_exit, watch_block
from ._call_options import call_options
from ._calls import TIMEOUT_S, BroadcastRequest, effective_timeout
from ._handler import requires_concurrency
from ._inbox import RETURNED_GAP, Inbox
from ._kv import PAGE_SIZE, Entry, KeyValueStore
from ._locks import LOCK_TTL_S, Lock
from ._loop_thread import FORKED, CallSubmission, LoopThread, RequestSubmission
from ._members import CLOSE_TIMEOUT_S
from ._presence import MemberEvent
from ._protocol import GapError, QueenError, log
from ._queues import DurableQueues, EphemeralQueues, Object
from ._request import TIMEOUT_S as REQUEST_TIMEOUT_S
from ._signals import stop_signals
from ._streams import StreamRequest
from ._timers import BACKOFF_MAX_S
from ._transaction import Transaction

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")
Item = TypeVar("Item")
AnyFeed = TypeVar("AnyFeed", bound="Feed[Any]")

open_clients = set()
# Collecting an inherited event loop would change the parent's, because they share a selector.
inherited_loops = []


def restart_clients():
    for client in open_clients:
        client._restart()


@atexit.register
def finish_cancellations():
    """A pop that KeyboardInterrupt has ended must give its messages back. The clients stay usable."""
    for client in open_clients.copy():
        client._loop.finish_cancellations()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=restart_clients)


def blocking(
    method: Callable[Concatenate[Any, Parameters], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[Any, Parameters], Result]:
    """Returns the blocking form of a method that sends a request to a route."""

    @wraps(method)
    def call(self, *arguments, **options):
        timeout = options.get("timeout", method.__kwdefaults__["timeout"]) + options.get("wait", 0)
        submission = RequestSubmission(method(self._client, *arguments, **options))
        return self._loop.run_submission(submission, timeout, stalled_code="outcome_unknown")

    return call


def blocking_work(
    method: Callable[Concatenate[Any, Parameters], Any],
) -> Callable[Concatenate[Any, Parameters], "SyncService"]:
    """Returns the blocking form of `work`, which runs a plain function in a thread."""

    @wraps(method)
    def work(self, queue, handler, **options):
        options.setdefault("blocking", not iscoroutinefunction(handler))
        return SyncService(self._loop, self._loop.run(method(self._client, queue, handler, **options)))

    return work


class SyncClient:
    """A Client whose methods block. It has the same arguments, results and errors.

    Any number of threads may share it, and it may be created and used before a fork. A forked
    process connects separately, and its listeners resume with a gap. Services, workers, subscriptions
    and watches stay in the parent, and raise "closed" in the child.

    Connection callbacks and async handlers run in the client's own thread, and must not use it.
    Other handlers run in threads of their own, so they may block.
    A method with a timeout returns within 0.1 s of it, even if that thread is blocked.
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
        self._client = queen_rpc.Client(
            urls,
            token=token,
            tenant=tenant,
            name=name,
            tls=tls,
            shuffle_urls=shuffle_urls,
            on_connected=on_connected,
            on_disconnected=on_disconnected,
        )
        self._loop = LoopThread()
        self._listeners = set()
        self._feeds = set()  # The subscriptions and watches that the application reads.
        self.kv = SyncKeyValueStore(self, self._client.kv)
        self.ephemeral = SyncEphemeralQueues(self, self._client.ephemeral)
        open_clients.add(self)

    push = blocking(DurableQueues.push)
    configure = blocking(DurableQueues.configure)
    schedule = blocking(DurableQueues.schedule)
    cancel_timer = blocking(DurableQueues.cancel_timer)
    commit = blocking(DurableQueues.commit)
    work = blocking_work(DurableQueues.work)

    def push_many(self, queue: str, messages: Iterable[Object], *, timeout: float = REQUEST_TIMEOUT_S) -> list[Object]:
        """See `Client.push_many`. Iterates in the calling thread, because that may block or use a database."""
        return blocking(DurableQueues.push_many)(self, queue, list(messages), timeout=timeout)

    def http(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        query: Object | None = None,
        timeout: float = REQUEST_TIMEOUT_S,
    ) -> Any:
        """See `Client.http`."""
        import_module("._pool", __package__)  # The first import would stall the client's thread.
        sending = self._client.http(method, path, body, query=query, timeout=timeout)
        return self._loop.run(sending, timeout, stalled_code="outcome_unknown")

    def set_token(self, token: str) -> None:
        """See `Client.set_token`."""
        self._client.set_token(token)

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
    ) -> Any:
        """See `Client.request`."""
        call = self._client._new_request(service, payload, timeout, headers, wait_for_responder, routing_key, max_wait)
        return self._execute(call, effective_timeout(timeout, TIMEOUT_S))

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
    ) -> "queen_rpc.Reply":
        """See `Client.request_with_headers`."""
        call = self._client._new_request(service, payload, timeout, headers, wait_for_responder, routing_key, max_wait)
        return queen_rpc.Reply(self._execute(call, effective_timeout(timeout, TIMEOUT_S)), call.reply_headers)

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
    ) -> Generator[Any, None, None]:
        """See `Client.request_stream`."""
        options = call_options(routing_key, max_wait)
        return self._iterate(StreamRequest(service, payload, timeout, headers, wait_for_responder, options), timeout)

    def request_many(
        self, service: str, payload: Any, timeout: float | None = None, *, headers: Mapping[str, str] | None = None
    ) -> Generator[Any, None, None]:
        """See `Client.request_many`."""
        return self._iterate(BroadcastRequest(service, payload, timeout, headers), timeout)

    def publish(self, topic: str, payload: Any, ttl: float = 60, timeout: float = 5) -> None:
        """See `Client.publish`."""
        self._execute(self._client._new_publish(topic, payload, ttl, timeout), timeout)

    def members(self, name: str, timeout: float = 5) -> "list[queen_rpc.Member]":
        """See `Client.members`."""
        return self._loop.run(self._client.members(name, timeout), timeout)

    @requires_concurrency
    def serve(
        self,
        service: str,
        handler: Callable[..., Any],
        *,
        concurrency: int,
        broadcast: bool = False,
        label: Any = None,
        blocking: bool | None = None,
        abandon_after: float = 60,
    ) -> "SyncService":
        """See `Client.serve`. By default, a plain function runs in a thread, so it may block."""
        if blocking is None:
            blocking = not (iscoroutinefunction(handler) or isasyncgenfunction(handler))
        starting = self._client.serve(
            service,
            handler,
            concurrency=concurrency,
            broadcast=broadcast,
            label=label,
            blocking=blocking,
            abandon_after=abandon_after,
        )
        return SyncService(self._loop, self._loop.run(starting))

    def subscribe(
        self, topic: str, *, label: Any = None, on_gap: Callable[[], Any] | None = None, with_subject: bool = False
    ) -> "SyncSubscription":
        """See `Client.subscribe`. `on_gap` runs in the thread that iterates, and again if it has raised."""
        subscription = self._loop.run(self._client.subscribe(topic, label=label, with_subject=with_subject))
        return SyncSubscription(self, topic, subscription, on_gap)

    def listen(
        self,
        topic: str,
        on_message: Callable[[Any], Any],
        *,
        on_gap: Callable[[], Any],
        label: Any = None,
        with_subject: bool = False,
    ) -> "Listener":
        """Subscribes, and calls `on_message(payload)` and `on_gap()` in order, in a new thread.

        It continues in every forked process, after a gap. An exception in a callback is logged, and
        one in `on_message` counts as a gap. The options are those of `subscribe`.
        """
        return Listener(self, topic, on_message, on_gap, {"label": label, "with_subject": with_subject})

    def watch_members(self, name: str) -> "SyncMemberWatch":
        """See `Client.watch_members`."""
        return SyncMemberWatch(self, name, self._loop.run(self._client.watch_members(name)))

    def run(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """See `Client.run`."""
        with stop_signals.handled():
            try:
                self._loop.run(self._client.run(timeout))
            except QueenError as error:
                if error.code != "closed":
                    self.close()
                    raise
            self.close()

    def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """See `Client.close`. Affects only this process, and those that it forks later."""

        async def close_and_stop():
            await self._client.close(timeout)
            # Inside a handler, that has returned early.
            closing = self._client._connections[asyncio.get_running_loop()].closing
            closing.add_done_callback(lambda _: self._loop.stop())

        open_clients.discard(self)
        if not self._loop.stop_if_unused():
            self._loop.run_close(close_and_stop, timeout)

    def __enter__(self) -> "SyncClient":
        return self

    def __exit__(self, *_exception) -> None:
        self.close()

    def _execute(self, call, timeout):
        return self._loop.run_submission(CallSubmission(call, self._client._connection), timeout)

    def _iterate(self, call, timeout):
        items = call.items(self._client._connection)
        default_s = call.DEFAULT_TIMEOUT_S
        return self._loop.iterate(items, call.can_read_ahead, lambda: effective_timeout(timeout, default_s))

    def _restart(self):
        self._loop.abandon()
        inherited_loops.append(self._loop)
        self._loop = LoopThread()
        # The threads that were reading them do not exist in this process.
        for name in {feed._name for feed in self._feeds}:
            log.warning("%r is not followed after a fork; subscribe again, or use listen", name)
        self._feeds.clear()
        for listener in self._listeners:
            listener._start(None)


class SyncService:
    """A running responder, or a worker of a queue."""

    def __init__(self, loop, service):
        self._loop = loop
        self._service = service

    def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """See `Service.close` and `Worker.close`. Does nothing in a forked process."""
        self._loop.run_close(lambda: self._service.close(timeout), timeout)


class SyncRoutes:
    def __init__(self, owner, routes):
        self._owner = owner
        self._client = routes

    @property
    def _loop(self):
        return self._owner._loop  # A fork replaces it.


class SyncKeyValueStore(SyncRoutes):
    """The methods of `Client.kv`, in blocking form."""

    get = blocking(KeyValueStore.get)
    get_with_version = blocking(KeyValueStore.get_with_version)
    put = blocking(KeyValueStore.put)
    put_if_absent = blocking(KeyValueStore.put_if_absent)
    put_if_version = blocking(KeyValueStore.put_if_version)
    incr = blocking(KeyValueStore.incr)
    delete = blocking(KeyValueStore.delete)
    _page = blocking(KeyValueStore._page)

    def list(
        self,
        namespace: str,
        prefix: str,
        *,
        after: str | None = None,
        page_size: int = PAGE_SIZE,
        timeout: float = REQUEST_TIMEOUT_S,
    ) -> Generator[Entry, None, None]:
        """See `KeyValueStore.list`."""
        while True:
            entries, after = self._page(namespace, prefix, after, page_size, timeout=timeout)
            yield from entries
            if after is None:
                return

    def lock(
        self, name: str, *, ttl: float = LOCK_TTL_S, wait: float = 0, limit: int = 1, timeout: float = REQUEST_TIMEOUT_S
    ) -> "SyncLock":
        """See `KeyValueStore.lock`. A `with` block cannot be cancelled, so a long one should check `lost`."""
        return SyncLock(self._loop, self._client.lock(name, ttl=ttl, wait=wait, limit=limit, timeout=timeout))


class SyncLock:
    """A lock for one `with` block. See `Lock`. After a fork, it stays in the parent."""

    token: int
    slot: int

    def __init__(self, loop: LoopThread, lock: Lock):
        self._loop = loop
        self._lock = lock
        self._is_used = threading.Lock()

    @property
    def lost(self) -> bool:
        """See `Lock.lost`."""
        return self._lock.lost

    def commit(self, transaction: Transaction, *, timeout: float | None = None) -> bool:
        """See `Lock.commit`."""
        timeout = self._lock._timeout if timeout is None else timeout
        return self._loop.run(self._lock.commit(transaction, timeout=timeout), timeout, stalled_code="outcome_unknown")

    def __enter__(self) -> "SyncLock":
        if not self._is_used.acquire(blocking=False):
            raise RuntimeError("a lock is for one block; call kv.lock again")
        try:
            # The last attempt can start at the end of the wait, and can need a renewal.
            limit = self._lock._wait + 2 * self._lock._timeout
            entering = self._lock._enter(watch_block(self))
            self._loop.run(entering, None if limit == inf else limit, stalled_code="outcome_unknown")
            self.token, self.slot = self._lock.token, self._lock.slot
            self._lock._begin()
            return self
        except BaseException:  # An interruption can come after the lock has been acquired.
            self._loop.run_close(self._lock._leave, 0)
            raise

    @block_exit
    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self._lock._end()
        self._loop.run_close(self._lock._leave, self._lock._timeout)
        if self.lost and error is None:
            raise self._lock._lost_error()


class SyncEphemeralQueues(SyncRoutes):
    """The methods of `Client.ephemeral`, in blocking form."""

    push = blocking(EphemeralQueues.push)
    pop = blocking(EphemeralQueues.pop)
    ack = blocking(EphemeralQueues.ack)
    configure = blocking(EphemeralQueues.configure)
    reset = blocking(EphemeralQueues.reset)
    delete = blocking(EphemeralQueues.delete)
    queues = blocking(EphemeralQueues.queues)
    depth = blocking(EphemeralQueues.depth)
    work = blocking_work(EphemeralQueues.work)

    def push_many(
        self,
        queue: str,
        payloads: Iterable[Any],
        *,
        partition: str | None = None,
        ttl: float | None = None,
        timeout: float = REQUEST_TIMEOUT_S,
    ) -> Object:
        push_many = blocking(EphemeralQueues.push_many)
        return push_many(self, queue, list(payloads), partition=partition, ttl=ttl, timeout=timeout)


class Feed(Generic[Item]):
    """An iterator that ends when it or its client is closed, which any thread may do."""

    def __init__(self, client, name, source, on_gap=None):
        self._loop = client._loop
        self._feeds = client._feeds
        self._name = name
        self._source = source
        self._on_gap = on_gap
        self._inbox = Inbox(self._loop, name, source)
        self._peek = self._inbox.peek
        self._feeds.add(self)

    def __iter__(self: AnyFeed) -> AnyFeed:
        return self

    def next(self, timeout: float | None = None) -> Item:
        """Returns the next item. Raises TimeoutError if none arrives within `timeout` seconds."""
        deadline = inf if timeout is None else time.monotonic() + timeout
        items = self._inbox.items
        # A signal handler could raise at any call or branch after a `del`, and the item would be lost.
        while True:
            key, item = self._peek(deadline)
            if not isinstance(item, Exception):
                try:
                    del items[key]
                    return item
                except KeyError:  # Another thread has taken it.
                    continue
            elif isinstance(item, GapError) and self._on_gap is not None:
                try:
                    del items[key]
                except KeyError:
                    continue
                try:
                    self._on_gap()
                except BaseException:
                    items[RETURNED_GAP] = item, None
                    raise
            else:
                try:
                    del items[key]
                except KeyError:
                    continue
                raise item

    __next__ = next  # A method that called `next` could be interrupted after that call.

    def close(self) -> None:
        """Stops receiving. Does nothing in a forked process."""
        self._feeds.discard(self)
        self._loop.run_close(self._source.close, CLOSE_TIMEOUT_S)

    def __enter__(self: AnyFeed) -> AnyFeed:
        return self

    def __exit__(self, *_exception) -> None:
        self.close()


class SyncSubscription(Feed[Any]):
    """An iterator over published payloads. See `Subscription`."""


class SyncMemberWatch(Feed[MemberEvent]):
    """An iterator over the member events of a service or topic. See `MemberWatch`."""

    def __init__(self, client, name, watch):
        super().__init__(client, name, watch)
        self._members = {}  # By id. Those of `watch` include the events in the inbox.
        self._applying = threading.RLock()
        self._peek = self._peek_event

    @property
    def members(self) -> "list[queen_rpc.Member]":
        """The members as of the last event."""
        if self._loop.error is FORKED:
            raise QueenError(*FORKED.args)
        return list(self._members.values())

    def _peek_event(self, deadline):
        key, event = self._inbox.peek(deadline)
        if self._source._changes._closing:
            raise StopIteration
        # The lock keeps a slow reader from applying an event after later ones.
        with self._applying:
            if key in self._inbox.items:
                self._apply(event)
        return key, event

    def _apply(self, event):
        """After an interruption, this runs again for the same event."""
        match event:
            case MemberEvent("list", _, members):
                self._members = {member.id: member for member in members}
            case MemberEvent("joined", member):
                self._members[member.id] = member
            case MemberEvent("left", member):
                self._members.pop(member.id, None)


class Listener:
    """A subscription that a thread of the library reads."""

    def __init__(self, client, topic, on_message, on_gap, options):
        self._client = client
        self._topic = topic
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
        subscription = self._client.subscribe(self._topic, on_gap=self._report_gap, **self._options)
        self._client._feeds.discard(subscription)
        return subscription

    def _start(self, subscription):
        self._subscription = subscription
        # `Thread.start` waits. Under gevent, other greenlets would then run between a fork and its exec.
        _thread.start_new_thread(self._run, (self._client._loop,))

    def _run(self, loop):
        """Under gevent, a forked process inherits this thread. It must end there, because another replaces it."""
        if not self._subscription:
            self._resume(loop)
        try:
            if loop.error is not FORKED:
                self._deliver()
        except QueenError:
            if loop.error is not FORKED:
                raise

    def _deliver(self):
        for message in self._subscription or ():
            try:
                self._on_message(message)
            except BaseException:
                log.exception("on_message of %r failed", self._topic)
                self._report_gap()

    def _resume(self, loop):
        while self in self._client._listeners and self._client in open_clients and loop.error is not FORKED:
            try:
                self._subscription = self._subscribe()
            except QueenError as error:
                log.warning("%r: %s; retrying", self._topic, error)
                time.sleep(BACKOFF_MAX_S)
            else:
                return self._report_gap() if self in self._client._listeners else self.close()

    def _report_gap(self):
        try:
            self._on_gap()
        except BaseException:
            log.exception("on_gap of %r failed", self._topic)
