"""The requests of `Client.http`, which can reach the routes that a session cannot: failover, tokens and retries."""

import asyncio
from contextlib import suppress
from math import inf
from time import monotonic

from ._protocol import QueenError, clamp
from ._request import OUTAGE_CODES, REQUESTS_MAX, RETRY_TIME_MIN_S, response_error, result_of
from ._text import without_bom
from ._timers import with_timeout


def body_of(response, content):
    """Returns the JSON or text of a response, or raises its error."""
    content = without_bom(content)
    if response.status >= 300:
        raise response_error(response.status, content)
    if not (content and response.content_type == "application/json"):
        with suppress(ValueError):
            return content.decode() or None
    return result_of(response.status, content)


class Http:
    """The HTTP side of a Connection."""

    def __init__(self, connection):
        self.connection = connection
        self.settings = connection.settings
        self.pool = self.rejected_token = None
        self.slots = asyncio.Semaphore(REQUESTS_MAX)

    async def send(self, request, timeout):
        """Returns the body of the response. Repeats the request within `timeout`, as long as that is safe."""
        deadline = monotonic() + clamp(timeout)
        if request.method != "GET":
            self.connection.writes.add(request)
        try:
            while True:
                try:
                    return await self.attempt_in_slot(request, deadline)
                except QueenError as error:
                    if (delay_s := request.retry_delay_s(error, deadline)) is None:
                        raise request.final_error(error) from None
                    await asyncio.sleep(delay_s)
        finally:
            self.connection.writes.discard(request)

    async def attempt_in_slot(self, request, deadline):
        has_slot = False  # A cancellation can discard the result of `with_timeout`.

        async def take_slot():
            nonlocal has_slot
            has_slot = await self.slots.acquire()

        try:
            if self.slots.locked():
                with suppress(asyncio.TimeoutError):
                    await with_timeout(take_slot(), deadline - RETRY_TIME_MIN_S - monotonic())
            else:
                # With a task, all requests of a burst would find a slot free, and then wait without a deadline.
                await take_slot()
            if not has_slot:
                raise QueenError("unavailable", f"not sent, because {REQUESTS_MAX} requests are in progress")
            return await self.attempt(request, deadline)
        finally:
            if has_slot:
                self.slots.release()

    async def attempt(self, request, deadline):
        """Sends the request once, or again at once if a rejected token can be replaced."""
        tokens = self.connection.tokens
        urls = self.connection.urls
        url = urls[0]
        token = None
        try:
            token = await self.token(deadline)
            response, content = await self.exchange(url, request, token, deadline)
            result = body_of(response, content)
        except QueenError as error:
            request.on_failure(error)
            if error.code in OUTAGE_CODES and url is urls[0]:
                urls.append(urls.pop(0))
            if error.status == 401:
                if tokens and token == self.settings.token:
                    self.rejected_token = token
                    tokens.on_rejected()
                if token != self.settings.token or (tokens and (tokens.is_due() or tokens.error)):
                    return await self.attempt(request, deadline)
            raise
        self.rejected_token = None
        if tokens and not tokens.error:
            tokens.on_accepted()
        return result

    async def token(self, deadline):
        """Waits for the token function only if there is no usable token. Renewals run in the background."""
        tokens = self.connection.tokens
        if tokens and self.settings.token in (None, self.rejected_token):
            with suppress(asyncio.TimeoutError):
                await with_timeout(asyncio.shield(tokens.refresh()), clamp(deadline - monotonic()))
            if tokens.error:
                raise QueenError(*tokens.error.args)
        return self.settings.token

    async def exchange(self, url, request, token, deadline):
        if error := self.connection.closed_error:
            raise QueenError(*error.args)
        if not self.pool:
            from ._pool import Pool

            self.pool = Pool(self.settings)
        headers = {"Content-Type": "application/json"}
        if token:
            headers["Authorization"] = f"Bearer {token}"
        if self.settings.tenant:
            headers["x-queen-tenant"] = self.settings.tenant
        started = monotonic()
        timeout = min(deadline - started, request.attempt_timeout if request.is_idempotent else inf)
        if timeout <= 0:
            raise QueenError("unavailable", "the request was not sent in time; raise the timeout")
        # This must expire first, because only it shows that nothing was sent.
        connect_timeout = 0.9 * min(timeout, request.attempt_timeout)
        try:
            return await self.pool.exchange(url, request, headers, connect_timeout, timeout)
        finally:
            if monotonic() - started >= connect_timeout:
                request.on_slow_attempt()
