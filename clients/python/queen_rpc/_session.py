"""One WebSocket to one broker: batched writes, incoming frames and the heartbeat.

A session is *retired* once it takes no new work, because its broker is stopping or its connection
has failed. It closes when the calls, subscriptions and handlers that use it have ended.
"""

import asyncio
import os

from orjson import dumps
from picows import WSCloseCode, WSListener, WSMsgType, ws_connect

from ._protocol import QueenError, decode, error_of, fail, log, ttl_ms

HANDSHAKE_TIMEOUT_S = 2
# Also covers name resolution, TCP and TLS.
CONNECT_TIMEOUT_S = 3
AUTHENTICATION_TIMEOUT_S = 8
PING_INTERVAL_S = 2
# Counting pings instead of seconds keeps a blocked event loop from being taken for a frozen broker.
UNANSWERED_PINGS_MAX = 3
# The broker handles a batch in a tenth of the time that Python needs, so shorter ones gain little
# overlap, and each costs a system call and an iteration of the event loop on both sides.
BATCH_FRAMES = 128
LARGE_FRAME_BYTES = 32 * 1024
MESSAGE_FRAMES_MAX = 1000
CREDIT_MAX = 1_000_000
# A reply gets no result unless it fails, so recent ones are kept in case they must be sent again.
# They form two generations. Each ends at this size, or with a ping.
REPLY_GENERATION_BYTES = 1024 * 1024
REPLY_OVERHEAD_BYTES = 256
CREDIT_FRAME = b'{"op":"credit","subscription":%d,"credit":%d}'
DATA_TYPES = WSMsgType.TEXT, WSMsgType.BINARY, WSMsgType.CONTINUATION


def encode_reply(frame_id, reply, quiet):
    """A reply consists of the fields that address it, its deadline and its body."""
    target, deadline, body = reply
    frame = b'{"op":"push","id":%d,"quiet":%b,"ttlMs":%d,%b,%b}}'
    return frame % (frame_id, quiet, ttl_ms(deadline), target, body)


class SessionSubscription:
    def __init__(self, session, consumer):
        self.session = session
        self.consumer = consumer
        self.id = next(session.ids)
        self.credit = 0
        # Resolves to the broker's error, or to None if the session was retired.
        self.ended = session.loop.create_future()

    def take_credit(self):
        """Raises the credit to the consumer's capacity, and returns the increase."""
        added = max(0, min(self.consumer._capacity(), CREDIT_MAX) - self.credit)
        self.credit += added
        return added

    def end(self, error=None):
        if not self.ended.done():
            self.ended.set_result(error)


class Session(WSListener):
    def __init__(self, connection, url):
        self.connection = connection
        self.loop = connection.loop
        self.url = url
        self.token = connection.settings.token
        self.transport = self.reply_to = None
        self.max_message_bytes = 16 * 1024
        self.is_open = self.is_paused = self.is_retired = self.is_closed = False

        self.ids = connection.ids
        self.operations = {}  # Futures of results, by id.
        self.calls = {}  # Calls that have been written, by id.
        self.subscriptions = {}
        self.users = 0  # Handlers and replies in progress.
        self.replies = {}
        self.older_replies = {}
        self.reply_bytes = 0

        self.frames = []
        self.credit_due = set()  # Subscriptions whose credit the next flush raises.
        self.is_flush_scheduled = False

        self.fragments = []
        self.unanswered_pings = self.unread_space = self.unsent_bytes = 0

    async def open(self, settings):
        is_secure = self.url.scheme == "https"
        path = self.url.path.rstrip("/") + "/api/v1/ephemeral/session"
        connecting = ws_connect(
            lambda: self,
            f"{'wss' if is_secure else 'ws'}://{self.url.netloc}{path}",
            ssl_context=settings.tls if is_secure else None,
            websocket_handshake_timeout=HANDSHAKE_TIMEOUT_S,
            max_frame_size=2**31 - 1,
            # The token must not be sent to another host.
            max_redirects=0,
            # The alternative transports are no faster here, and replace the TLS code of asyncio.
            use_aiofastnet=False,
        )
        await asyncio.wait_for(connecting, CONNECT_TIMEOUT_S)
        frame = {"op": "connect", "token": self.token, "tenant": settings.tenant}
        frame = {key: text for key, text in frame.items() if text}
        result = await asyncio.wait_for(self.execute(frame), AUTHENTICATION_TIMEOUT_S)
        self.reply_to = dumps(result["replyTo"])
        self.max_message_bytes = result["maxMessageBytes"]

    # Sending

    def execute(self, frame):
        """Sends a frame, and returns a future of its result."""
        frame_id = frame.setdefault("id", next(self.ids))
        return self.execute_encoded(frame_id, dumps(frame))

    def execute_encoded(self, frame_id, frame):
        result = self.loop.create_future()
        try:
            if not self.is_open:
                raise QueenError("unavailable", f"{self.url.netloc} closed the connection")
            self.send(frame)
        except QueenError as error:
            result.set_exception(error)
        else:
            self.operations[frame_id] = result
            self.flush_soon()
        return result

    def subscribe(self, consumer):
        """Returns the subscription, and a future of the broker's confirmation."""
        subscription = SessionSubscription(self, consumer)
        self.subscriptions[subscription.id] = subscription
        frame = {"op": "subscribe", "id": subscription.id, "credit": subscription.take_credit()}
        return subscription, self.execute({**frame, **consumer._fields, "autoAck": True})

    def unsubscribe(self, subscription):
        """Returns a future of the result. Until then, messages can still arrive."""

        def remove(result):
            result.exception()  # It fails only if the session has ended.
            self.subscriptions.pop(subscription.id, None)
            self.close_if_drained()

        self.credit_due.discard(subscription)
        result = self.execute({"op": "unsubscribe", "subscription": subscription.id})
        result.add_done_callback(remove)
        return result

    def confirm_reply(self, reply):
        frame_id = next(self.ids)
        return self.execute_encoded(frame_id, encode_reply(frame_id, reply, b"false"))

    def send_reply(self, reply):
        """Buffers a reply, which the caller must flush."""
        frame_id = next(self.ids)
        try:
            self.send(frame := encode_reply(frame_id, reply, b"true"))
        except QueenError as error:
            return self.connection.deliver_reply(self, reply, error)
        self.replies[frame_id] = reply
        self.reply_bytes += len(frame) + REPLY_OVERHEAD_BYTES
        if self.reply_bytes > REPLY_GENERATION_BYTES:
            self.age_replies()

    def age_replies(self):
        self.older_replies = self.replies
        self.replies = {}
        self.reply_bytes = 0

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
        self.connection.flush()

    # Receiving

    def on_ws_connected(self, transport):
        self.transport = transport
        if self.is_retired:
            transport.disconnect(graceful=False)
        else:
            self.is_open = True
            self.loop.call_later(PING_INTERVAL_S, self.ping)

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
                        subscription.consumer._on_messages(subscription, frame["messages"])
                case "result":
                    self.on_result(frame)
                case "gap":
                    if subscription := self.subscriptions.get(frame["subscription"]):
                        subscription.consumer._on_gap(subscription)
                case "ended":
                    if subscription := self.subscriptions.get(frame["subscription"]):
                        subscription.end(error_of(frame))
                case "reconnect":
                    self.retire("the broker is stopping")
        self.close_if_drained()

    def on_result(self, frame):
        frame_id = frame.get("id")
        error = error_of(frame) if frame["status"] >= 400 else None
        if call := self.calls.get(frame_id):
            if error:
                call.caller.on_rejected(call, error)
            else:
                call.on_accepted(frame)
        elif result := self.operations.pop(frame_id, None):
            if error:
                fail(result, error)
            elif not result.done():
                result.set_result(frame)
        # A string is the id of a call that has ended.
        elif error and not isinstance(frame_id, str):
            if reply := self.replies.pop(frame_id, None) or self.older_replies.pop(frame_id, None):
                self.connection.deliver_reply(self, reply, error)
            else:
                log.warning("cannot send a reply: %s", error)

    # Failure detection and closing

    def ping(self):
        if self.is_closed:
            return
        if not self.unanswered_pings:
            self.age_replies()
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
        self.loop.call_later(PING_INTERVAL_S, self.ping)

    def retire(self, reason):
        if not self.is_retired:
            self.is_retired = True
            self.connection.on_retired(self, reason)
            for subscription in self.subscriptions.values():
                subscription.end()

    def close_if_drained(self):
        is_in_use = self.calls or self.operations or self.subscriptions or self.users
        if self.is_retired and not is_in_use:
            self.close()

    def close(self):
        """Starts the closing handshake, which ends once the broker has read all earlier frames."""
        self.retire("the client is closed")
        if self.is_open:
            self.flush()
            self.is_open = False
            self.transport.send_close(WSCloseCode.OK)

    def on_ws_disconnected(self, _transport):
        self.abort("connection closed")

    def release_socket(self):
        """Replaces the socket in a forked process, whose event loop shares the parent's state."""
        if self.transport and not (self.is_closed or self.is_failing()):
            socket = self.transport.underlying_transport.get_extra_info("socket")
            with open(os.devnull) as null:
                os.dup2(null.fileno(), socket.fileno(), inheritable=False)
        self.is_open = False
        self.is_closed = True

    def abort(self, reason):
        if self.is_closed:
            return
        if self.reply_to and not (self.is_retired or self.connection.closed_error):
            log.warning("lost the session with %s: %s", self.url.netloc, reason)
        self.is_closed = True
        self.is_open = False
        self.retire(reason)
        if self.transport:
            self.transport.disconnect(graceful=False)
        error = QueenError("outcome_unknown", f"no response from {self.url.netloc}: {reason}")
        for result in [*self.operations.values(), *(call.result for call in self.calls.values())]:
            fail(result, error)
