"""One WebSocket to one broker: batched writes, incoming frames and the heartbeat.

A session is *retired* once it takes no new work, because its broker is stopping or its connection
has failed. It closes when the calls and handlers that use it have ended.
"""

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from orjson import dumps
from picows import WSCloseCode, WSListener, WSMsgType, ws_connect

from ._calls import is_own_call_id
from ._protocol import QueenError, ReplyTarget, decode, error_of, fail, log

HANDSHAKE_TIMEOUT_S = 2
# Also covers name resolution, TCP and TLS.
CONNECT_TIMEOUT_S = 3
PING_INTERVAL_S = 2
# Counting pings instead of seconds keeps a blocked event loop from being taken for a frozen broker.
UNANSWERED_PINGS_MAX = 3
# Short batches let the broker work on one while the client prepares the next.
BATCH_FRAMES = 32
LARGE_FRAME_BYTES = 32 * 1024
MESSAGE_FRAMES_MAX = 1000
CREDIT_MAX = 1_000_000
CREDIT_FRAME = b'{"op":"credit","subscription":%d,"credit":%d}'
DATA_TYPES = WSMsgType.TEXT, WSMsgType.BINARY, WSMsgType.CONTINUATION


@dataclass(slots=True, eq=False)
class SessionSubscription:
    session: "Session"
    id: int
    # Returns the number of messages that the consumer can take now.
    capacity: Callable
    on_messages: Callable
    # Resolves to the broker's error, or to None if the session was retired.
    ended: asyncio.Future
    credit: int = 0

    def take_credit(self):
        """Raises the credit to the consumer's capacity, and returns the increase."""
        added = max(0, min(self.capacity(), CREDIT_MAX) - self.credit)
        self.credit += added
        return added

    def end(self, error=None):
        if not self.ended.done():
            self.ended.set_result(error)


class Session(WSListener):
    def __init__(self, url, on_writable, on_retired):
        self.url = url
        self.on_writable = on_writable
        self.on_retired = on_retired
        self.loop = asyncio.get_running_loop()
        self.transport = self.heartbeat = self.reply_to = None
        self.max_message_bytes = 16 * 1024
        self.is_open = self.is_paused = self.is_retired = False
        self.closed = asyncio.Event()

        self.ids = itertools.count(1)
        self.operations = {}  # Futures of the results of frames other than pushes, by id.
        self.calls = {}  # Requests and publishes that have been written, by id.
        self.subscriptions = {}
        self.running_handlers = 0

        self.frames = []
        self.credit_due = set()  # Subscriptions whose credit the next flush raises.
        self.is_flush_scheduled = False

        self.fragments = []
        self.unanswered_pings = self.unread_space = self.unsent_bytes = 0

    async def open(self, tls, credentials):
        is_secure = self.url.scheme == "https"
        path = self.url.path.rstrip("/") + "/api/v1/ephemeral/session"
        connecting = ws_connect(
            lambda: self,
            f"{'wss' if is_secure else 'ws'}://{self.url.netloc}{path}",
            ssl_context=tls if is_secure else None,
            websocket_handshake_timeout=HANDSHAKE_TIMEOUT_S,
            max_frame_size=2**31 - 1,
            # The token must not be sent to another host.
            max_redirects=0,
            # The alternative transports are no faster here, and replace the TLS code of asyncio.
            use_aiofastnet=False,
        )
        await asyncio.wait_for(connecting, CONNECT_TIMEOUT_S)
        result = await self.execute({"op": "connect", **credentials})
        self.reply_to = dumps(result["replyTo"])
        self.max_message_bytes = result["maxMessageBytes"]

    # Sending

    def execute(self, frame):
        """Sends a frame, and returns a future of its result."""
        result = self.loop.create_future()
        frame_id = frame.setdefault("id", next(self.ids))
        try:
            if not self.is_open:
                raise QueenError("unavailable", f"{self.url.netloc} closed the connection")
            self.send(dumps(frame))
        except QueenError as error:
            result.set_exception(error)
        else:
            self.operations[frame_id] = result
            self.flush_soon()
        return result

    def subscribe(self, fields, capacity, on_messages):
        """Returns the subscription, and a future of the broker's confirmation."""
        ended = self.loop.create_future()
        subscription = SessionSubscription(self, next(self.ids), capacity, on_messages, ended)
        self.subscriptions[subscription.id] = subscription
        frame = {"op": "subscribe", "id": subscription.id, "credit": subscription.take_credit()}
        return subscription, self.execute({**frame, **fields, "autoAck": True})

    def send(self, frame):
        """Buffers a frame, which the caller must flush. Raises QueenError if it is too large."""
        size = len(frame)
        if size > self.max_message_bytes:
            message = f"the message exceeds the broker's limit of {self.max_message_bytes} bytes"
            raise QueenError("body_too_large", message, 413)
        self.frames.append(frame)
        if size > LARGE_FRAME_BYTES or len(self.frames) >= BATCH_FRAMES:
            self.flush()

    def flush_soon(self):
        """Flushes after the tasks that are ready have run, so that they share a write."""
        if not self.is_flush_scheduled:
            self.is_flush_scheduled = True
            self.loop.call_soon(self.flush)

    def flush(self):
        self.is_flush_scheduled = False
        frames, self.frames = self.frames, []
        while self.credit_due:
            subscription = self.credit_due.pop()
            if credit := subscription.take_credit():
                frames.append(CREDIT_FRAME % (subscription.id, credit))
        if not (frames and self.is_open):
            return
        message = b"[%b]" % b",".join(frames)
        if len(message) <= self.max_message_bytes and len(frames) <= MESSAGE_FRAMES_MAX:
            self.transport.send(WSMsgType.BINARY, message)
        else:
            for frame in frames:
                self.transport.send(WSMsgType.BINARY, frame)

    def is_failing(self):
        """The transport knows of a failure one iteration of the event loop before the session."""
        return self.transport.underlying_transport.is_closing()

    def pause_writing(self):
        self.is_paused = True

    def resume_writing(self):
        self.is_paused = False
        self.on_writable()

    # Receiving

    def on_ws_connected(self, transport):
        self.transport = transport
        if self.is_retired:
            transport.disconnect(graceful=False)
        else:
            self.is_open = True
            self.heartbeat = self.loop.call_later(PING_INTERVAL_S, self.ping)

    def on_ws_frame(self, transport, fragment):
        self.unanswered_pings = 0
        try:
            if fragment.msg_type in DATA_TYPES:
                self.fragments.append(fragment.get_payload_as_bytes())
                if fragment.fin:
                    message = b"".join(self.fragments)
                    self.fragments.clear()
                    self.dispatch(decode(message))
            elif fragment.msg_type == WSMsgType.CLOSE:
                transport.send_close(WSCloseCode.OK)
                self.abort(f"closed by the broker: {fragment.get_close_reason() or 'no reason'}")
        except Exception as error:
            self.abort(f"cannot process a message: {error!r}")

    def dispatch(self, frames):
        for frame in frames:
            match frame["op"]:
                case "reply":
                    try:
                        call = self.calls[frame["payload"]["id"]]
                    except (KeyError, TypeError):
                        continue  # Late or malformed.
                    call.on_reply(frame["payload"])
                case "messages":
                    if subscription := self.subscriptions.get(frame["subscription"]):
                        subscription.credit -= len(frame["messages"])
                        subscription.on_messages(self, frame["messages"])
                case "result":
                    self.on_result(frame)
                case "ended":
                    if subscription := self.subscriptions.pop(frame["subscription"], None):
                        subscription.end(error_of(frame))
                case "reconnect":
                    self.retire()
        self.close_if_drained()

    def on_result(self, frame):
        frame_id = frame.get("id")
        call = self.calls.get(frame_id)
        error = error_of(frame) if frame["status"] >= 400 else None
        # A reply has the id of its request, or any id that another client chose.
        if error and "queue" in frame and not (call and call.queue == frame["queue"]):
            self.on_push_failed(frame_id, frame["queue"], error)
        elif call:
            call.on_result(error)
        elif result := self.operations.pop(frame_id, None):
            if error:
                fail(result, error)
            elif not result.done():
                result.set_result(frame)

    def on_push_failed(self, call_id, queue, error):
        """Handles the failure of a reply, or of a call that has already ended."""
        is_address = str(queue).startswith("_reply.")
        if not is_address and is_own_call_id(call_id) and call_id not in self.calls:
            return
        if call_id is None or error.code == "outcome_unknown":
            log.warning("cannot reply to %r: %s", queue, error)
        else:
            self.on_reply_rejected(ReplyTarget({"id": call_id, "replyTo": queue}), error)

    def on_reply_rejected(self, target, error):
        log.warning("cannot reply to %s: %s", target.queue.decode(), error)
        with suppress(QueenError):
            self.send(target.encode_rejection(error))
            self.flush_soon()

    # Failure detection and closing

    def ping(self):
        # A large message delays the answers, so its progress in either direction counts as one.
        stream = self.transport.underlying_transport
        unread_space = len(stream.get_protocol().get_buffer(-1))
        if unread_space != self.unread_space or stream.get_write_buffer_size() < self.unsent_bytes:
            self.unanswered_pings = 0
        if self.unanswered_pings == UNANSWERED_PINGS_MAX:
            return self.abort("the broker does not answer pings")
        self.unanswered_pings += 1
        self.send(b'{"op":"ping","id":%d}' % next(self.ids))
        self.flush()
        self.unread_space = unread_space
        self.unsent_bytes = stream.get_write_buffer_size()
        self.heartbeat = self.loop.call_later(PING_INTERVAL_S, self.ping)

    def retire(self):
        if not self.is_retired:
            self.is_retired = True
            self.on_retired(self)
            for subscription in self.subscriptions.values():
                subscription.end()

    def close_if_drained(self):
        if self.is_retired and not (self.calls or self.running_handlers):
            self.close()

    def close(self):
        """Starts the closing handshake, which ends once the broker has read all earlier frames."""
        self.retire()
        if self.is_open:
            self.flush()
            self.is_open = False
            self.transport.send_close(WSCloseCode.OK)

    def on_ws_disconnected(self, _transport):
        self.abort("connection closed")

    def abort(self, reason):
        if self.closed.is_set():
            return
        if self.reply_to and not self.is_retired:
            log.warning("lost the session with %s: %s", self.url.netloc, reason)
        self.closed.set()
        self.is_open = False
        self.retire()
        if self.transport:
            self.heartbeat.cancel()
            self.transport.disconnect(graceful=False)
        error = QueenError("outcome_unknown", f"no response from {self.url.netloc}: {reason}")
        for result in [*self.operations.values(), *(call.result for call in self.calls.values())]:
            fail(result, error)
