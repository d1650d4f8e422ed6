"""Streamed replies, and their flow control. See "Streams" in docs/reference/sessions.md."""

import asyncio
import concurrent.futures
from contextlib import aclosing, closing
from functools import partial
from types import AsyncGeneratorType, GeneratorType

from ._calls import Call, request_body
from ._handler import call_in_thread
from ._protocol import (
    CREDIT,
    EMPTY_BODY,
    END,
    PART,
    REPLY,
    WAIT,
    ApplicationError,
    QueenError,
    decode_outcome,
    encode_body,
    fail,
)

STREAM_TIMEOUT_S = 60
WINDOW_BYTES = 256 * 1024
PART_BYTES = 256
CREDIT_BYTES_MIN = WINDOW_BYTES // 4
GENERATOR_TYPES = frozenset([AsyncGeneratorType, GeneratorType])
LOOP_CHECK_INTERVAL_S = 1


def window_bytes(body):
    return PART_BYTES + len(body[1]) + len(body[2])


class Bodies(asyncio.Queue):
    def peek(self):
        return self._queue[0] if self._queue else None


class StreamRequest(Call):
    """Its `result` is set at the end of the stream, whether or not the application has read it."""

    __slots__ = ("bodies", "has_parts", "consumed_bytes")
    DEFAULT_TIMEOUT_S = STREAM_TIMEOUT_S

    def __init__(self, service, payload, timeout, headers, wait_for_responder, options):
        body = request_body(payload, headers, PART | (WAIT if wait_for_responder else 0))
        super().__init__(service, body, timeout, options)
        self.bodies = Bodies()  # Those of the parts, and then None.
        self.has_parts = False
        self.consumed_bytes = 0  # Since the last credit.

    def on_data(self, kind, id, value, name, body):
        if self.result.done():
            return
        if kind == REPLY:
            self.has_parts = True
            self.bodies.put_nowait(body)
            if not body[0] & PART:
                self.finish(None)
        elif kind == END:
            self.finish(None)
        elif body[0] & PART:  # A part was lost. The handler is still running.
            fail(self.result, decode_outcome(kind, value, name, body)[0])
        else:
            super().on_data(kind, id, value, name, body)

    def can_retry(self):
        return not self.has_parts

    def on_done(self, _result):
        self.caller.remove(self)
        self.bodies.put_nowait(None)

    def timeout_error(self):
        if not self.has_parts:
            return super().timeout_error()
        return QueenError("timeout", f"the reply from {self.name.decode()!r} did not end in time")

    def can_read_ahead(self):
        """Whether the next part has arrived, and taking it would not give credit for unread parts."""
        body = self.bodies.peek()
        return bool(body) and self.consumed_bytes + window_bytes(body) < CREDIT_BYTES_MIN

    async def items(self, get_connection):
        get_connection().caller.start(self)
        # The call ends even if the application keeps the iterator and stops reading it.
        self.result.add_done_callback(self.on_done)
        try:
            while body := await self.bodies.get():
                part, _headers = decode_outcome(REPLY, 0, b"", body)
                if type(part) is QueenError:
                    raise part
                self.consumed_bytes += window_bytes(body)
                if self.consumed_bytes >= CREDIT_BYTES_MIN:
                    if self.session:
                        self.session.send_data(CREDIT, self.id, 0, self.consumed_bytes, b"", EMPTY_BODY)
                        self.session.flush()
                    self.consumed_bytes = 0
                yield part
            await self.result
        finally:
            self.result.cancel()


def raise_returned_error(generator):
    if isinstance(result := (yield from generator), ApplicationError):
        raise result


class PartSender:
    """Runs the generator of a handler, and pauses it while the caller is a window behind."""

    def __init__(self, request):
        self.request = request
        self.used_bytes = 0
        self.is_first = True
        self.changed = asyncio.Event()  # Set by credit and by the cancellation.

    def add_credit(self, size):
        self.used_bytes -= size
        self.changed.set()

    async def run(self, generator, threads):
        """Returns once the generator has ended, including its `finally` blocks."""
        if not self.request._body[0] & PART:
            message = "the handler streams its reply; request it as a stream"
            raise ApplicationError("stream_required", message)
        if self.request.cancelled:
            return
        if type(generator) is AsyncGeneratorType:
            async with aclosing(generator):
                async for part in generator:
                    if not await self.send(self.encode(part)):
                        break
        elif threads:
            loop = asyncio.get_running_loop()
            await threads.run(partial(call_in_thread, self.run_in_thread, generator, loop))
        else:
            with closing(raise_returned_error(generator)) as parts:
                for part in parts:
                    if not await self.send(self.encode(part)):
                        break

    def run_in_thread(self, generator, loop):
        """One thread runs all of it, because it may use a database connection of that thread."""
        with closing(raise_returned_error(generator)) as parts:
            for part in parts:
                if self.request.cancelled:  # The loop may have closed.
                    break
                sent = asyncio.run_coroutine_threadsafe(self.send(self.encode(part)), loop)
                while not (sent.done() or loop.is_closed()):
                    concurrent.futures.wait([sent], LOOP_CHECK_INTERVAL_S)
                if not (sent.done() and sent.result()):
                    break

    def encode(self, part):
        headers = self.request.reply_headers if self.is_first else None
        self.is_first = False
        return encode_body(part, headers, PART)

    async def send(self, body):
        """Waits until the window has room for another part. Returns False after a cancellation."""
        request, worker = self.request, self.request._worker
        if request.cancelled:
            return False
        worker.session.send_data(REPLY, request._id, worker.id, 0, b"", body)
        worker.session.flush_soon()
        self.used_bytes += window_bytes(body)
        # A generator that never waits would otherwise delay its own parts, and other calls.
        await asyncio.sleep(0)
        while self.used_bytes >= WINDOW_BYTES and not request.cancelled:
            self.changed.clear()
            await self.changed.wait()
        return not request.cancelled
