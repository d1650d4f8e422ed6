"""Request/reply and publish/subscribe on queen's ephemeral queues.

Payloads are JSON values, durations are in seconds, and failed calls raise QueenError.
See docs/request-reply.md.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from ssl import SSLContext
from typing import Any

from ._calls import Caller, Publish, Request
from ._connection import Connection
from ._consumers import Service, Subscription
from ._protocol import QueenError

__all__ = ["Client", "QueenError", "Service", "Subscription"]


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
        self._connection = Connection(urls, tenant, tls, partitions)
        self._connection.set_token(token)
        self._requests = Caller(self._connection, max_pending)
        self._publishes = Caller(self._connection, max_pending)
        self._consumers = set()

    def set_token(self, token: str) -> None:
        """Replaces the bearer token, including that of running services and subscriptions."""
        self._connection.set_token(token)

    def request(self, queue: str, payload: Any, timeout: float = 5) -> Coroutine[Any, Any, Any]:
        """Sends a request at most once and returns the reply. Cancel the task to abandon it."""
        return self._requests.execute(Request(queue, payload, timeout, ttl=timeout))

    def publish(
        self, queue: str, payload: Any, ttl: float = 60, timeout: float = 5
    ) -> Coroutine[Any, Any, None]:
        """Sends a message to all subscribers, and returns when the broker has accepted it."""
        return self._publishes.execute(Publish(queue, payload, timeout, ttl))

    async def serve(
        self, queue: str, handler: Callable[[Any], Any], concurrency: int = 64
    ) -> Service:
        """Replies to each request with `handler(payload)`, which may be async and must not block.

        The text of an exception is returned to the caller.
        """
        if concurrency < 1:
            raise ValueError("concurrency must be at least 1")
        service = Service(self._connection, queue, handler, concurrency)
        return await service._start(self._consumers)

    async def subscribe(self, queue: str) -> Subscription:
        """Returns once the subscriber is registered, so it receives every later message."""
        return await Subscription(self._connection, queue)._start(self._consumers)

    async def close(self) -> None:
        """Closes the services and subscriptions, then fails the remaining calls with "closed"."""
        while self._consumers:
            await asyncio.gather(*(consumer.close() for consumer in self._consumers))
        self._requests.fail_all()
        self._publishes.fail_all()
        await self._connection.close()

    async def __aenter__(self) -> "Client":
        return self

    async def __aexit__(self, *_exception) -> None:
        await self.close()
