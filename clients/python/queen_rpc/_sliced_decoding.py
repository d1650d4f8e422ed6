"""Decodes the response to a large pop in slices, between which the event loop can serve calls."""

import asyncio
import re
from collections.abc import Generator
from time import monotonic
from typing import Any

import orjson

from ._protocol import LONG_INTEGER, decode, may_have_long_integer, resolve

# A smaller response takes a few milliseconds, and slices would slow down workers with large batches.
SLICED_BYTES_MIN = 1024 * 1024
SLICE_BYTES = 8 * 1024
# Slices get this share of the time that other work has just taken. A busy loop could otherwise outlast a lease.
TIME_SHARE = 0.25
# No string can contain these, because its quotes would be escaped.
LIST_START = b',"messages":['
NEXT_MESSAGE = re.compile(rb',\{"id":"[^"]*","(?:partition|transactionId)":')


def slices_of(text: bytes) -> Generator[None, None, Any]:
    """orjson has no incremental parser, so a message is never split. A cut within a payload raises ValueError."""
    head = text[: text.index(LIST_START) + len(LIST_START)]
    messages: list[Any] = []
    start, parse = len(head), orjson.loads
    for position in range(0, len(text), SLICE_BYTES):
        end = position + SLICE_BYTES
        if may_have_long_integer(text[position : end + len(LONG_INTEGER)]):
            parse = decode
        if cut := NEXT_MESSAGE.search(text, max(position, start), end):
            messages += parse(b"[%s]" % text[start : cut.start()])
            start = cut.start() + 1
        yield
    response = parse(head + text[start:] if messages else text)
    response["messages"][:0] = messages
    return response


async def decode_in_slices(text: bytes, connection: Any) -> Any:
    """Returns the result of `decode`, or None if the text must be decoded in one piece.

    It awaits only futures, and nothing once the client is closed, because its loop may then stop.
    """
    slices, pause_at = slices_of(text), 0.0
    while True:
        try:
            next(slices)
        except StopIteration as end:
            return end.value
        except (ValueError, RecursionError):
            return None
        if (paused_at := monotonic()) >= pause_at and not connection.closed_error:
            resumed: asyncio.Future[None] = connection.loop.create_future()
            connection.loop.call_soon(resolve, resumed)
            await resumed
            now = monotonic()
            pause_at = now + TIME_SHARE * (now - paused_at)
