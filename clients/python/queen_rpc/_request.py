"""A request to a route of the HTTP API, its result, and the rules for sending it again. Both transports use them."""

from collections.abc import Hashable, Mapping
from contextlib import suppress
from functools import lru_cache
from math import inf
from time import monotonic
from typing import Any
from urllib.parse import quote, quote_plus

from ._protocol import QueenError, clamp, decode, encode
from ._timers import backoff_s

API = "/api/v1"
TIMEOUT_S = 10.0
# The limit for an attempt starts short, so that the next broker is tried soon.
ATTEMPT_TIMEOUT_MIN_S = 3
ATTEMPT_TIMEOUT_MAX_S = 64
# With less time than this, another attempt would only turn a known outcome into an unknown one.
RETRY_TIME_MIN_S = 0.25
# The application's requests in progress, without long polls. Over HTTP, each needs a file descriptor.
# In a session, more would delay the requests of workers, and time out after they have been sent instead of before.
REQUESTS_MAX = 128
UNAVAILABLE_CODES = "unavailable", "durable_unavailable", "ephemeral_unavailable", "ephemeral_forward_failed"
# After these, the next broker is tried.
OUTAGE_CODES = *UNAVAILABLE_CODES, "outcome_unknown", "too_many_connections"
RETRY_CODES = *OUTAGE_CODES, "owner_moved", "overloaded", "rate_limited"

quote_text = lru_cache(maxsize=1024)(quote_plus)


def present(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None or seconds == inf else round(seconds * 1000)


def name_text(argument: str, name: object) -> str:
    """Returns the string that a name or key is in JSON, as a UUID is. Raises TypeError if it is not one."""
    if isinstance(name, str):
        return name
    with suppress(TypeError, ValueError):
        if isinstance(text := decode(encode(name)), str):
            return text
    raise TypeError(f"{argument} must be a string, not {type(name).__name__}")


def check_names(**names: object) -> None:
    """For the names and keys in a body. A query takes a value of any type as text."""
    for argument, name in names.items():
        name_text(argument, name)


def segment(name: object, argument: str = "queue") -> str:
    return quote(name if isinstance(name, (bytes, bytearray)) else name_text(argument, name), safe="")


def query_text(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return quote_text(value if isinstance(value, bytes) else str(value))


def with_query(path: str, query: Mapping[str, object]) -> str:
    """Omits the fields that are None."""
    fields = [f"{query_text(name)}={query_text(value)}" for name, value in query.items() if value is not None]
    return f"{path}{'&' if '?' in path else '?'}{'&'.join(fields)}" if fields else path


def foreign_response_error(status: int) -> QueenError:
    code = "invalid_reply" if 300 <= status < 500 else "outcome_unknown"
    return QueenError(code, f"a response with status {status} is not from a broker; check the URL", status)


def result_of(status: int, content: bytes) -> Any:
    """Decodes a response whose status is below 300."""
    try:
        return None if status == 204 else decode(content)
    except ValueError:
        raise foreign_response_error(status) from None


def response_error(status: int, content: bytes) -> QueenError:
    """Converts any other response."""
    code = message = None
    with suppress(KeyError, TypeError, ValueError):
        body = decode(content)
        code, message = body["code"], body.get("detail") or body["error"]
    if not (isinstance(code, str) and isinstance(message, str)):  # The error of a gateway may have a code too.
        return foreign_response_error(status)
    if code == "ephemeral_forward_failed" and body.get("reason") != "not_executed":
        code = "outcome_unknown"
    return QueenError(code, message, status, permanent=body.get("permanent", False))


class Request:
    """A request and the state of its attempts. It is *idempotent* if it may be resent after an unknown outcome.

    A pop with a `wait` is a long poll, whose duration is added to the timeouts.
    Requests with the same `order_key` reach the brokers in the order of their start.
    """

    def __init__(
        self,
        method: str,
        target: str,
        body: object = None,
        *,
        is_idempotent: bool = False,
        wait: float = 0,
        order_key: Hashable = None,
    ):
        self.method = method
        self.target = target
        self.body: bytes = b"" if body is None else encode(body)
        self.is_idempotent = is_idempotent
        self.wait: float = wait and clamp(wait)
        self.order_key = order_key
        self.attempt_timeout: float = ATTEMPT_TIMEOUT_MIN_S
        self.failures = 0
        self.may_have_run = False

    def on_failure(self, error: QueenError) -> None:
        self.failures += 1
        self.may_have_run |= error.code == "outcome_unknown"

    def on_slow_attempt(self) -> None:
        self.attempt_timeout = min(2 * self.attempt_timeout, ATTEMPT_TIMEOUT_MAX_S)

    def retry_delay_s(self, error: QueenError, deadline: float) -> float | None:
        """Returns None if another attempt is unsafe, useless or too late."""
        delay_s: float = backoff_s(self.failures)
        is_safe = self.is_idempotent or not self.may_have_run
        has_time = monotonic() + delay_s + RETRY_TIME_MIN_S < deadline
        return delay_s if is_safe and has_time and error.code in RETRY_CODES else None

    def final_error(self, error: QueenError) -> QueenError:
        """Takes the error of the last attempt."""
        if self.may_have_run and error.code != "outcome_unknown":
            return QueenError("outcome_unknown", f"a response was lost, and then: {error}")
        return error
