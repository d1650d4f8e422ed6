"""Errors, payloads and data frames. docs/reference/sessions.md specifies the protocol.

A *body* is the tuple `(flags, headers, payload)` of a data frame, with both parts encoded.
"""

import json
import logging
import sys
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import date, time
from decimal import Context, Decimal
from enum import Enum
from math import isinf
from struct import Struct
from typing import Any
from uuid import UUID

import orjson
from orjson import dumps

from ._error_codes import ErrorCode

VERSION = 2
SESSION_PATH = "/api/v1/ephemeral/session"
LIBRARY = {"library": "queen-python", "libraryVersion": "0.8.0"}
# Type, flags, length of the name, id, member, value, and lengths of the headers and the payload.
HEADER = Struct("<BBHIIIII")
CALL, REPLY, ERROR, FAILURE, END, CANCEL, RECIPIENTS, CREDIT, PUBLISH, MESSAGE, GAP = range(1, 12)
REQUEST, RESPONSE, RECEIPT, CANCEL_REQUEST = range(12, 16)
JSON, WAIT, BROADCAST, PART, TTL, OPTIONS, NEEDS_RECEIPT = 1, 2, 4, 8, 16, 64, 128
EMPTY_BODY = 0, b"", b""

BYTES_TYPES = bytes, bytearray, memoryview
DURATION_MAX_S = 86_400
# orjson omits the fields that start with an underscore, and the seconds of a UTC offset.
PASSTHROUGH = orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_PASSTHROUGH_DATETIME
DIGITS_TO_ZERO = bytes.maketrans(b"-123456789", b"0" * 10)
# An integer of fewer characters fits in 64 bits.
LONG_INTEGER = b"0" * 20

log = logging.getLogger("queen_rpc")


class QueenError(Exception):
    """A failed call.

    `code` is "handler_error", "invalid_reply", "timeout", "outcome_unknown", "unavailable",
    "closed", "cancelled" or a code of the broker, such as "no_responders" or "worker_lost",
    in which case `status` is its HTTP status.
    `handler_code` and `data` are those of the handler's ApplicationError.
    `missing` is the number of replies that `request_many` lacked at its timeout, if that is known.
    `permanent` is true for a "queue_full" that waiting cannot end, because the push can never fit.
    """

    code: ErrorCode
    message: str
    status: int | None
    handler_code: str | None
    data: Any
    missing: int | None
    permanent: bool

    def __init__(
        self,
        code: str,
        message: str,
        status: int | None = None,
        handler_code: str | None = None,
        data: Any = None,
        missing: int | None = None,
        permanent: bool = False,
    ):
        super().__init__(code, message, status, handler_code, data, missing, permanent)
        self.code, self.message, self.status, self.handler_code, self.data, self.missing, self.permanent = self.args

    def __str__(self):
        return f"{self.code}: {self.message}"


class GapError(QueenError):
    """A subscription may have missed messages here, and can be iterated further. Code: "gap"."""


class ApplicationError(Exception):
    """An expected failure that a handler raises or returns. It is not logged. `data` is JSON."""

    code: str
    message: str
    data: Any

    def __init__(self, code: str, message: str, data: Any = None):
        super().__init__(code, message, data)
        self.code, self.message, self.data = self.args

    def __str__(self):
        return f"{self.code}: {self.message}"


class PermanentError(Exception):
    """Raised by a handler whose job can never succeed. A durable job is dead-lettered, and an ephemeral one dropped."""


def error_of(frame):
    """Converts a `result` or `ended` frame."""
    return QueenError(frame["code"], frame["error"], frame["status"])


def is_user_limit(error):
    """Unlike other errors with status 429, it is the application's to handle."""
    return error.code == "user_limit_exceeded"


def fail(future, error):
    """Sets a copy of the error, so that each future has its own traceback."""
    if not future.done():
        future.set_exception(QueenError(*error.args))


def resolve(future, result=None):
    if not future.done():
        future.set_result(result)


def clamp(seconds):
    return seconds if 0 <= seconds <= DURATION_MAX_S else min(max(0, seconds), DURATION_MAX_S)


def convert(value):
    """Returns the JSON form of a value that has no JSON type."""
    if is_dataclass(type(value)):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, Decimal) and value.is_finite():
        return str(value)
    # Aliases are the names that a model expects when it is validated.
    if hasattr(type(value), "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    if hasattr(type(value), "parse_obj"):  # Pydantic 1.
        return value.dict(by_alias=True)
    numpy = sys.modules.get("numpy")
    # `tolist` would turn some times into integers.
    if numpy and isinstance(value, (numpy.ndarray, numpy.generic)) and value.dtype.kind not in "mM":
        return value.tolist()
    raise TypeError


def expose_floats(value):
    """Like `convert`, but keeps the NaN that Pydantic's JSON form can replace with null."""
    if hasattr(type(value), "model_dump"):
        return value.model_dump()
    with suppress(TypeError):
        return list(value) if isinstance(value, (set, frozenset)) else convert(value)


def encode(value):
    """Raises TypeError or ValueError for a value that JSON cannot represent."""
    text = dumps(value, convert, PASSTHROUGH)
    # orjson writes infinity and NaN as null. The comparison is faster than the standard encoder.
    if text.find(b"null") >= 0:
        try:
            if orjson.loads(text) == value:
                return text
        except (TypeError, ValueError):  # NumPy compares each element.
            pass
        json.dumps(value, allow_nan=False, skipkeys=True, default=expose_floats)
    return text


def decode(text):
    """Raises ValueError or RecursionError if `text` is not JSON."""
    # orjson rounds long integers, and rejects lone surrogates and numbers beyond a float's range.
    try:
        value = orjson.loads(text)
        # The first test is faster for a short text, and usually suffices.
        if len(text) < 1024 and dumps(value) == text:
            return value
        if not may_have_long_integer(text):
            return value
    except (TypeError, ValueError):
        pass
    return json.loads(text.decode(), parse_int=parse_number, parse_float=parse_number, parse_constant=orjson.loads)


def may_have_long_integer(text):
    return text.translate(DIGITS_TO_ZERO).find(LONG_INTEGER) >= 0


def parse_number(text):
    if isinf(number := float(text)):
        return Decimal(text, Context(traps=[]))
    return int(text) if text.lstrip("-").isdigit() else number


def encode_body(payload, headers, flags=0):
    if not headers:
        headers = b""
    elif all(isinstance(value, str) for value in headers.values()):
        headers = dumps(dict(headers))
    else:
        raise TypeError("header values must be strings")
    if type(payload) is not dict and isinstance(payload, BYTES_TYPES):
        return flags, headers, bytes(payload)  # Copies only the mutable types.
    return flags | JSON, headers, encode(payload)


def decode_headers(text):
    headers = orjson.loads(text)
    if type(headers) is dict and all(type(value) is str for value in headers.values()):
        return headers
    raise ValueError("the headers are not an object of strings")


def error_body(message, data=None):
    return JSON, b"", encode({"error": message.encode(errors="replace").decode(), "data": data})


def decode_outcome(kind, status, name, body):
    """Returns the payload, or a QueenError, and the headers of a reply, error or failure."""
    flags, headers, payload = body
    try:
        if kind == REPLY:
            payload = decode(payload) if flags & JSON else payload
            return payload, decode_headers(headers) if headers else {}
        details, code = decode(payload), name.decode()
        message = str(details["error"])
        if kind == FAILURE:
            return QueenError(code, message, status), {}
        return QueenError("handler_error", message, None, code or None, details.get("data")), {}
    except (KeyError, TypeError, ValueError, RecursionError) as error:
        return QueenError("invalid_reply", f"cannot decode the reply: {error!r}"), {}
