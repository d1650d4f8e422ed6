"""Request/reply and publish/subscribe on queen's ephemeral queues.

Payloads are JSON values, durations are in seconds, and failed calls raise QueenError.
See docs/request-reply.md.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from ssl import SSLContext
from typing import Any

from ._connection import Brokers, QueenError
from ._roles import Publisher, Requester, Responder, Subscriber

__all__ = ["Client", "QueenError", "Service", "Subscription"]


class Service:
    """A running responder."""

    def __init__(self, channel, registry):
        self._channel, self._registry = channel, registry

    async def close(self) -> None:
        """Stops receiving. A service finishes its requests; a subscription removes its group."""
        await self._channel.close()
        self._registry.discard(self._channel)


class Subscription(Service):
    """An asynchronous iterator over published payloads, which ends when it is closed."""

    def __aiter__(self) -> "Subscription":
        return self

    async def __anext__(self) -> Any:
        return await self._channel.next()


class Client:
    """A client of one broker or cluster. Create it in a running event loop; it connects on demand.

    At most `max_pending` requests, and as many publishes, are in progress; further ones wait.
    Requests are spread over `partitions` partitions of their queue. `tls` applies to https URLs.
    """

    def __init__(
        self,
        urls: str | Sequence[str] = "http://127.0.0.1:6632",
        *,
        token: str | None = None,
        tenant: str | None = None,
        tls: SSLContext | None = None,
        max_pending: int = 1024,
        partitions: int = 1,
    ):
        if max_pending < 1 or partitions < 1:
            raise ValueError("max_pending and partitions must be at least 1")
        self._brokers = Brokers(urls, tenant, tls)
        self._brokers.set_token(token)
        self._requester = Requester(self._brokers, max_pending, partitions)
        self._publisher = Publisher(self._brokers, max_pending)
        self._consumers = set()

    def set_token(self, token: str) -> None:
        """Replaces the bearer token, including that of running services and subscriptions."""
        self._brokers.set_token(token)

    def request(self, queue: str, payload: Any, timeout: float = 5) -> Coroutine[Any, Any, Any]:
        """Sends a request at most once and returns the reply. Cancel the task to abandon it."""
        return self._requester.call(queue, payload, timeout, timeout)

    def publish(
        self, queue: str, payload: Any, ttl: float = 60, timeout: float = 5
    ) -> Coroutine[Any, Any, None]:
        """Sends a message to all subscribers, and returns when the broker has accepted it."""
        return self._publisher.call(queue, payload, timeout, ttl)

    async def serve(
        self, queue: str, handler: Callable[[Any], Any], concurrency: int = 64
    ) -> Service:
        """Replies to each request with `handler(payload)`, which may be async and must not block.

        The text of an exception is returned to the caller.
        """
        if concurrency < 1:
            raise ValueError("concurrency must be at least 1")
        return await self._start(Service, Responder(self._brokers, queue, handler, concurrency))

    async def subscribe(self, queue: str) -> Subscription:
        """Returns once the subscriber is registered, so it receives every later message."""
        return await self._start(Subscription, Subscriber(self._brokers, queue))

    async def _start(self, handle_type, channel):
        handle = handle_type(channel, self._consumers)
        self._consumers.add(channel)
        channel.starting = channel.loop.create_future()
        try:
            if self._requester.closing:
                await channel.drain()
            await channel.starting
        except BaseException:
            await handle.close()
            raise
        return handle

    async def close(self) -> None:
        """Closes the services and subscriptions, then fails the remaining calls with "closed"."""
        await asyncio.gather(*(channel.close() for channel in self._consumers))
        self._consumers.clear()
        await asyncio.gather(self._requester.close(), self._publisher.close())

    async def __aenter__(self) -> "Client":
        return self

    async def __aexit__(self, *_exception) -> None:
        await self.close()
