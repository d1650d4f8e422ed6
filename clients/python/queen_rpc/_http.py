"""Requests to the HTTP routes: failover, tokens, errors, and the rules for sending a request again."""

import asyncio
from contextlib import suppress
from math import inf
from time import monotonic
from urllib.parse import quote, urlencode

from ._protocol import QueenError, clamp, decode, encode
from ._text import without_bom
from ._timers import backoff_s, with_timeout

API = "/api/v1"
TIMEOUT_S = 10.0
# The limit for an attempt starts short, so that the next broker is tried soon.
ATTEMPT_TIMEOUT_MIN_S = 3
ATTEMPT_TIMEOUT_MAX_S = 64
# With less time than this, another attempt would only turn a known outcome into an unknown one.
RETRY_TIME_MIN_S = 0.25
# Each request in progress needs a connection, so a burst would otherwise use up the file descriptors.
REQUESTS_MAX = 128
UNAVAILABLE_CODES = "unavailable", "durable_unavailable", "ephemeral_unavailable", "ephemeral_forward_failed"
# After these, the next broker is tried.
OUTAGE_CODES = *UNAVAILABLE_CODES, "outcome_unknown", "too_many_connections"
RETRY_CODES = *OUTAGE_CODES, "owner_moved", "overloaded", "rate_limited"


def present(**fields):
    return {name: value for name, value in fields.items() if value is not None}


def milliseconds(seconds):
    return None if seconds in (None, inf) else round(seconds * 1000)


def name_text(argument, name):
    """Returns the string that a name or key is in JSON, as a UUID is. Raises TypeError if it is not one."""
    if isinstance(name, str):
        return name
    with suppress(TypeError, ValueError):
        if isinstance(text := decode(encode(name)), str):
            return text
    raise TypeError(f"{argument} must be a string, not {type(name).__name__}")


def check_names(**names):
    """For the names and keys in a body. A query takes a value of any type as text."""
    for argument, name in names.items():
        name_text(argument, name)


def segment(name, argument="queue"):
    return quote(name if isinstance(name, (bytes, bytearray)) else name_text(argument, name), safe="")


def result_of(request, response, content):
    """Returns the body of a response, or raises its error."""
    status = response.status
    content = without_bom(content)
    code = message = None
    with suppress(KeyError, TypeError, ValueError):
        is_json = content and response.content_type == "application/json"
        if status == 204 or (status < 300 and request.accepts_text and not is_json):
            return content.decode() or None
        body = decode(content)
        if status < 300:
            return body
        code, message = body["code"], body.get("detail") or body["error"]
    if not (isinstance(code, str) and isinstance(message, str)):  # The error of a gateway may have a code too.
        code = "invalid_reply" if 300 <= status < 500 else "outcome_unknown"
        raise QueenError(code, f"a response with status {status} is not from a broker; check the URL", status)
    if code == "ephemeral_forward_failed" and body.get("reason") != "not_executed":
        code = "outcome_unknown"
    raise QueenError(code, message, status, permanent=body.get("permanent", False))


class Request:
    """A request and the state of its attempts. It is *idempotent* if it may be resent after an unknown outcome."""

    def __init__(self, method, path, body=None, *, query=None, is_idempotent=False, wait=0, accepts_text=False):
        if wait > 0:
            query = query | {"wait": True, "timeout": max(milliseconds(clamp(wait)), 1)}
        fields = present(**(query or {})).items()
        query = urlencode({name: str(value).lower() if isinstance(value, bool) else value for name, value in fields})
        self.method = method
        self.target = f"{path}{'&' if '?' in path else '?'}{query}" if query else path
        self.body = None if body is None else encode(body)
        self.is_idempotent = is_idempotent
        self.accepts_text = accepts_text
        self.wait = clamp(wait)  # The duration of a long poll, which is added to the timeouts.
        self.attempt_timeout = ATTEMPT_TIMEOUT_MIN_S
        self.failures = 0
        self.may_have_run = False


class Http:
    """The HTTP side of a Connection."""

    def __init__(self, connection):
        self.connection = connection
        self.settings = connection.settings
        self.urls = list(connection.urls)  # The first is in use.
        self.pool = self.rejected_token = None
        self.writes = set()  # The requests for which `Client.close` waits.
        self.slots = asyncio.Semaphore(REQUESTS_MAX)

    async def send(self, request, timeout):
        """Returns the body of the response. Repeats the request within `timeout`, as long as that is safe."""
        deadline = monotonic() + clamp(timeout) + request.wait
        attempt = self.attempt if request.wait else self.attempt_in_slot  # A long poll would keep others waiting.
        if request.method != "GET":
            self.writes.add(request)
        try:
            while True:
                try:
                    return await attempt(request, deadline)
                except QueenError as error:
                    delay = backoff_s(request.failures)
                    is_safe = request.is_idempotent or not request.may_have_run
                    if is_safe and error.code in RETRY_CODES and monotonic() + delay + RETRY_TIME_MIN_S < deadline:
                        await asyncio.sleep(delay)
                    elif request.may_have_run and error.code != "outcome_unknown":
                        raise QueenError("outcome_unknown", f"a response was lost, and then: {error}") from None
                    else:
                        raise
        finally:
            self.writes.discard(request)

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

    async def attempt(self, request, deadline=inf):
        """Sends the request once, or again at once if a rejected token can be replaced."""
        tokens = self.connection.tokens
        url = self.urls[0]
        token = None
        try:
            token = await self.token(deadline)
            response, content = await self.exchange(url, request, token, deadline)
            result = result_of(request, response, content)
        except QueenError as error:
            request.failures += 1
            request.may_have_run |= error.code == "outcome_unknown"
            if error.code in OUTAGE_CODES and url is self.urls[0]:
                self.urls.append(self.urls.pop(0))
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
        timeout = min(deadline - started, request.attempt_timeout + request.wait if request.is_idempotent else inf)
        if timeout <= 0:
            raise QueenError("unavailable", "the request was not sent in time; raise the timeout")
        # This must expire first, because only it shows that nothing was sent.
        connect_timeout = 0.9 * min(timeout, request.attempt_timeout)
        try:
            return await self.pool.exchange(url, request, headers, connect_timeout, timeout)
        finally:
            if monotonic() - started >= connect_timeout:
                request.attempt_timeout = min(2 * request.attempt_timeout, ATTEMPT_TIMEOUT_MAX_S)
