"""Errors and JSON. docs/sessions.md specifies the frames, docs/request-reply.md the envelope."""

import json
import logging
from time import monotonic

import orjson
from orjson import dumps

DURATION_MAX_S = 86_400
DEFAULT_TIMEOUT_MS = 30_000
# The broker rounds expiry times down to 100 ms.
TTL_MARGIN_MS = 100

log = logging.getLogger("queen_rpc")


class QueenError(Exception):
    """A failed call.

    `code` is "handler_error", "timeout", "outcome_unknown", "unavailable", "closed" or an error
    code of the broker. `status` is the HTTP status of a broker error, and otherwise None.
    """

    def __init__(self, code: str, message: str, status: int | None = None):
        super().__init__(code, message)
        self.code, self.message, self.status = code, message, status

    def __str__(self):
        return f"{self.code}: {self.message}"


def closed_error():
    return QueenError("closed", "the client is closed")


def error_of(frame):
    code = "outcome_unknown" if frame["code"] == "ephemeral_forward_failed" else frame["code"]
    return QueenError(code, frame["error"], frame["status"])


def fail(future, error):
    """Sets a copy of the error, so that each future has its own traceback."""
    if not future.done():
        future.set_exception(QueenError(error.code, error.message, error.status))


def clamp(seconds):
    return seconds if 0 <= seconds <= DURATION_MAX_S else min(max(0, seconds), DURATION_MAX_S)


def ttl_ms(expires_at):
    remaining_s = expires_at - monotonic()
    return remaining_s * 1000 + TTL_MARGIN_MS if remaining_s > 0 else TTL_MARGIN_MS


class ReplyTarget:
    """The destination of a reply. Raises KeyError or TypeError if the envelope is malformed."""

    __slots__ = ("call_id", "queue", "expires_at", "id_field")

    def __init__(self, envelope):
        call_id = envelope["id"]
        self.call_id = dumps(call_id)
        self.queue = dumps(envelope["replyTo"])
        self.expires_at = monotonic() + clamp(envelope.get("timeoutMs", DEFAULT_TIMEOUT_MS) / 1000)
        # The envelope allows more ids than a frame does.
        if type(call_id) is str:
            is_frame_id = len(self.call_id) <= 130
        else:
            is_frame_id = type(call_id) is int and 0 <= call_id < 2**53
        self.id_field = b'"id":%b,' % self.call_id if is_frame_id else b""

    def encode(self, field, value):
        """Returns the frame of a reply whose `field` is the JSON `value`."""
        return (
            b'{"op":"push",%b"quiet":true,"queue":%b,"ttlMs":%d,"payload":{"id":%b,"%b":%b}}'
            % (self.id_field, self.queue, ttl_ms(self.expires_at), self.call_id, field, value)
        )

    def encode_rejection(self, error):
        """Returns a short error to replace a rejected reply, which spares the caller its timeout.

        The frame has no id, so it is not replaced in turn.
        """
        self.id_field = b""
        return self.encode(b"error", dumps(f"reply rejected: {error}"))


def decode(message):
    try:
        return orjson.loads(message)
    except ValueError:
        # orjson rejects lone surrogates and huge numbers, which must not cost the other frames.
        return json.loads(message, parse_int=lambda n: int(n) if len(n) < 21 else float(n))
