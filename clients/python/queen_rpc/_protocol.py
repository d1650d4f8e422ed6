"""Errors and JSON. docs/sessions.md specifies the frames, docs/request-reply.md the envelope."""

import json
import logging
from base64 import b64decode, b64encode
from decimal import Context, Decimal
from math import isinf
from time import monotonic
from typing import Any

import orjson
from orjson import dumps

DURATION_MAX_S = 86_400
# The broker rounds expiry times down to 100 ms.
TTL_MARGIN_MS = 100
# The operation was not executed, and the cause is expected to pass.
TRANSIENT_CODES = {
    "unavailable", "owner_moved", "overloaded", "rate_limited", "ephemeral_unavailable",
}
NO_CONVERSIONS = orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_PASSTHROUGH_DATETIME
DIGITS_TO_ZERO = bytes.maketrans(b"-123456789", b"0" * 10)
# An integer of fewer characters fits in 64 bits.
LONG_INTEGER = b"0" * 20

log = logging.getLogger("queen_rpc")


class QueenError(Exception):
    """A failed call.

    `code` is "handler_error", "timeout", "outcome_unknown", "unavailable", "closed" or an error
    code of the broker, such as "no_responders", in which case `status` is its HTTP status.
    `handler_code` and `data` are those of the handler's ApplicationError.
    `missing` is the number of replies that `request_many` lacked at its timeout, if that is known.
    """

    def __init__(
        self,
        code: str,
        message: str,
        status: int | None = None,
        handler_code: str | None = None,
        data: Any = None,
        missing: int | None = None,
    ):
        super().__init__(code, message, status, handler_code, data, missing)
        self.code, self.message, self.status, self.handler_code, self.data, self.missing = self.args

    def __str__(self):
        return f"{self.code}: {self.message}"


class GapError(QueenError):
    """A subscription may have missed messages here, and can be iterated further. Code: "gap"."""


class ApplicationError(Exception):
    """An expected failure that a handler raises or returns. It is not logged. `data` is JSON."""

    def __init__(self, code: str, message: str, data: Any = None):
        super().__init__(code, message, data)
        self.code, self.message, self.data = self.args

    def __str__(self):
        return f"{self.code}: {self.message}"


def error_of(frame):
    code = frame["code"]
    if code == "ephemeral_forward_failed":
        code = "unavailable" if frame.get("reason") == "not_executed" else "outcome_unknown"
    return QueenError(code, frame["error"], frame["status"])


def fail(future, error):
    """Sets a copy of the error, so that each future has its own traceback."""
    if not future.done():
        future.set_exception(QueenError(*error.args))


def clamp(seconds):
    return seconds if 0 <= seconds <= DURATION_MAX_S else min(max(0, seconds), DURATION_MAX_S)


def ttl_ms(expires_at):
    remaining_s = expires_at - monotonic()
    return remaining_s * 1000 + TTL_MARGIN_MS if remaining_s > 0 else TTL_MARGIN_MS


def encode(value):
    """Raises TypeError or ValueError for a value that JSON cannot represent."""
    text = dumps(value, None, NO_CONVERSIONS)
    # orjson writes infinity and NaN as null. The comparison is faster than the standard encoder.
    if text.find(b"null") >= 0 and orjson.loads(text) != value:
        json.dumps(value, allow_nan=False, default=str)
    return text


def decode(message):
    # orjson rounds long integers, and rejects lone surrogates and numbers beyond a float's range.
    try:
        frames = orjson.loads(message)
        # The first test is faster, and usually suffices.
        if dumps(frames) == message or LONG_INTEGER not in message.translate(DIGITS_TO_ZERO):
            return frames
    except (TypeError, ValueError):
        pass
    return json.loads(message, parse_int=parse_number, parse_float=parse_number)


def parse_number(text):
    if isinf(number := float(text)):
        return Decimal(text, Context(traps=[]))
    return int(text) if text.lstrip("-").isdigit() else number


def encode_body(payload, headers):
    """Returns the fields of an envelope that hold the payload and the headers."""
    try:
        body = b'"data":' + encode(payload)
    except TypeError:
        if not isinstance(payload, (bytes, bytearray, memoryview)):
            raise
        body = b'"bytes":"%b"' % b64encode(payload)
    if not headers:
        return body
    if not all(isinstance(value, str) for value in headers.values()):
        raise TypeError("header values must be strings")
    return b'%b,"headers":%b' % (body, dumps(dict(headers)))


def encode_error(message):
    return b'"error":' + dumps(message.encode(errors="replace").decode())


def payload_of(envelope):
    """Raises TypeError or ValueError if `bytes` is not base64."""
    encoded = envelope.get("bytes")
    return envelope.get("data") if encoded is None else b64decode(encoded, validate=True)


def outcome_of(reply):
    """Returns the payload of a reply, or a QueenError."""
    if (message := reply.get("error")) is not None:
        return QueenError("handler_error", str(message), None, reply.get("code"), reply.get("data"))
    try:
        return payload_of(reply)
    except (TypeError, ValueError):
        return QueenError("handler_error", "the reply's bytes are not base64")


def headers_of(envelope):
    headers = envelope.get("headers")
    return headers if isinstance(headers, dict) else {}
