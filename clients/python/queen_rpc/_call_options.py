"""The routing key and the wait limit of a call. See "Options of a call" in docs/reference/sessions.md."""

from asyncio import TimerHandle
from math import ceil, inf
from struct import Struct
from time import monotonic

from ._protocol import clamp
from ._request import name_text

ROUTING_KEY_BYTES_MAX = 255
# The wait limit, and the length of the key.
PREFIX = Struct("<IB")


class CallOptions:
    """The wait limit counts from the start of the call, so it includes the library's own waits and retries."""

    def __init__(self, routing_key: str | None, max_wait: float | None):
        self.key = b"" if routing_key is None else name_text("routing_key", routing_key).encode()
        if routing_key is not None and not 0 < len(self.key) <= ROUTING_KEY_BYTES_MAX:
            raise ValueError(f"routing_key must have 1 to {ROUTING_KEY_BYTES_MAX} bytes; hash a longer one")
        if max_wait is not None and not max_wait > 0:
            raise ValueError("max_wait must be positive")
        self.max_wait = inf if max_wait is None else clamp(max_wait)
        self.start_by = inf
        self.timer: TimerHandle | None = None

    def is_late(self) -> bool:
        return monotonic() >= self.start_by

    def encode(self) -> bytes:
        """Returns the bytes that precede the name of the service."""
        max_wait_ms = 0 if self.start_by == inf else max(ceil((self.start_by - monotonic()) * 1000), 1)
        return PREFIX.pack(max_wait_ms, len(self.key)) + self.key


def call_options(routing_key: str | None, max_wait: float | None) -> CallOptions | None:
    return None if routing_key is None and max_wait is None else CallOptions(routing_key, max_wait)
