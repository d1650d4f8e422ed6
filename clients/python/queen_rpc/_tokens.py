"""Decides when to ask the application for a token.

Times are those of the wall clock, because the monotonic one stops while the machine is suspended.
"""

import asyncio
import os
from base64 import urlsafe_b64decode
from concurrent.futures import Future
from inspect import isawaitable, iscoroutinefunction
from pathlib import Path
from threading import Thread
from time import time

import orjson

from ._protocol import QueenError, log
from ._text import without_bom
from ._timers import backoff_s, with_timeout

FUNCTION_TIMEOUT_S = 10
RETRY_DELAY_MIN_S = 1
RETRY_DELAY_MAX_S = 15
UNKNOWN_LIFETIME_S = 60
CHECK_INTERVAL_S = 1


def parse_token(text):
    return without_bom(text).decode().strip()


def token_from_environment():
    """Returns a token, a function that reads one, or None."""

    def read():
        data = Path(path).read_bytes()
        # UTF-16 without a byte order mark is often valid UTF-8 with NULs.
        if b"\0" in data or "\ufffd" in data.decode(errors="replace"):
            raise ValueError(f"the token file {path!r} is not UTF-8 text; convert it to that encoding")
        if token := parse_token(data):
            return token
        raise ValueError(f"the token file {path!r} is empty")

    if path := os.getenv("QUEEN_TOKEN_FILE"):
        read()  # With a wrong path, `serve` would otherwise wait for ever.
        return read
    return parse_token(os.fsencode(os.getenv("QUEEN_TOKEN", ""))) or None


def lifetime_s(token):
    """The time between `iat` and `exp` corrects for a local clock that is wrong."""
    try:
        claims = orjson.loads(urlsafe_b64decode(token.split(".")[1] + "=="))
        estimates = claims["exp"] - time(), claims["exp"] - claims.get("iat", claims["exp"])
        return min(seconds for seconds in estimates if seconds > 0)
    except (LookupError, TypeError, ValueError):
        return UNKNOWN_LIFETIME_S


async def call_without_blocking(function):
    """Uses no executor, because the process waits for their threads when it exits."""

    def run():
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(RuntimeError(repr(error)))

    if iscoroutinefunction(function):
        return await function()
    future = Future()
    Thread(target=run, name="queen_rpc token", daemon=True).start()
    result = await asyncio.wrap_future(future)
    return await result if isawaitable(result) else result


class TokenSource:
    """Renews the token for one event loop. All loops share it and its due time through `settings`."""

    def __init__(self, settings, on_token):
        self.settings = settings
        self.on_token = on_token
        self.error = None  # Why the last call of the function has failed, if it has.
        self.retry_at = 0
        self.attempts = 0  # Calls of the function since a broker last accepted a token.
        self.lock = asyncio.Lock()

    def due_at(self):
        return max(self.settings.token_due_at, self.retry_at)

    def is_due(self):
        self.forget_outdated_error()
        return time() >= self.due_at()

    async def refresh(self):
        """Returns when the function, if it is due or running, has ended."""
        async with self.lock:
            if not self.is_due():
                return
            self.attempts += 1
            try:
                (token,) = await with_timeout(self.call_function(), FUNCTION_TIMEOUT_S)
                if isinstance(token, BaseException):
                    raise token if isinstance(token, Exception) else RuntimeError(repr(token))
                if not (token and isinstance(token, str)):
                    raise TypeError("the function must return a string")
                self.on_token(token)
                self.settings.token_due_at, self.error = time() + lifetime_s(token) / 2, None
                self.settings.token_retries = max(self.attempts - 1, 0)
            except Exception as error:
                self.retry_at = time() + self.retry_delay_s()
                self.error = QueenError("unavailable", f"cannot get a token: {error!r}")
                self.forget_outdated_error()

    def forget_outdated_error(self):
        # Two loops must not reset each other's backoff. One without an error therefore keeps its attempts,
        # and one with an error takes over the retries that the shared token has needed.
        if self.error and time() < self.settings.token_due_at:  # Another loop has renewed the token.
            self.error, self.attempts, self.retry_at = None, self.settings.token_retries, 0

    async def call_function(self):
        # `gather` returns the function's own CancelledError, which would otherwise close the client.
        return await asyncio.gather(call_without_blocking(self.settings.get_token), return_exceptions=True)

    async def keep_fresh(self):
        while True:
            if self.is_due() and self.settings.token:
                await self.refresh()
                if self.error:
                    log.warning("%s", self.error)
            await asyncio.sleep(CHECK_INTERVAL_S if self.is_due() else min(self.due_at() - time(), CHECK_INTERVAL_S))

    def on_accepted(self):
        self.attempts = self.settings.token_retries = 0

    def on_rejected(self):
        """A token that has been accepted before is replaced at once, and a new one after a delay."""
        self.forget_outdated_error()
        self.settings.token_due_at = min(self.settings.token_due_at, time() + self.retry_delay_s())

    def retry_delay_s(self):
        return backoff_s(self.attempts, RETRY_DELAY_MIN_S, RETRY_DELAY_MAX_S)
