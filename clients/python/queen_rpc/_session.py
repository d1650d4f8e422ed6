"""One WebSocket to one broker: batched writes, incoming frames and the heartbeat.

A session is *retired* once it takes no new work, because its broker is stopping or its connection
has failed. It closes when its calls and members have ended.
"""

from itertools import chain, repeat
from time import time

from orjson import dumps
from picows import WSCloseCode, WSHandshakeError, WSInvalidStatusError, WSListener, WSMsgType, ws_connect

from ._broker_clock import BrokerClock
from ._protocol import HEADER, LIBRARY, SESSION_PATH, VERSION, QueenError, decode, error_of, fail
from ._refusal import WEBSOCKET_ADVICE, refusal_of
from ._transport import open_socket, release_descriptor
from ._unix_socket import connect_unix_socket

# Pings are also sent while input arrives, because those of the broker are behind that input.
PING_INTERVAL_S = 2
# A longer time between two pings means that the event loop has paused.
PAUSE_MIN_S = PING_INTERVAL_S + 2
# Counting pings instead of seconds keeps a blocked event loop from being taken for a frozen broker.
UNANSWERED_PINGS_MAX = 3
UNRESPONSIVE = "the broker does not answer pings"
# Data frames that are ready together share a message of up to this size.
BATCH_BYTES = 64 * 1024
NAME_BYTES_MAX = 2**16 - 1
DATA_TYPES = WSMsgType.TEXT, WSMsgType.BINARY, WSMsgType.CONTINUATION
HEADER_BYTES, pack_header, unpack_header = HEADER.size, HEADER.pack, HEADER.unpack_from


class Session(WSListener):
    # Python does not optimize access to the dictionary of an extension type's instance.
    __slots__ = ("calls", "members", "ids", "data_parts", "buffered_bytes", "batch_bytes")
    __slots__ += ("is_flush_scheduled", "is_retired", "running_at", "probe", "__dict__")

    def __init__(self, channel, url):
        self.channel = channel
        self.loop = channel.loop
        self.url = url
        self.host = url.host
        self.token = channel.settings.token
        self.transport = self.unix_socket = None
        self.max_message_bytes = self.batch_bytes = 16 * 1024
        self.is_open = self.is_authenticated = self.is_paused = False
        self.is_retired = self.is_closed = False
        self.is_detached = False  # The broker is not a member of its cluster.
        self.takes_requests = False
        self.has_all_responses = False  # The broker has not executed the requests that have no response.
        self.keeps_polls = False  # Its long polls stay after it is retired.
        self.is_overloaded = False  # The broker has closed the session for lack of memory.

        self.operations = {}  # Futures of results, by id.
        self.calls = calls = {}  # Calls that have been written, by id.
        self.members = members = {}  # By id.
        ids = chain.from_iterable(repeat(range(1, 2**32)))
        self.ids = (id for id in ids if id not in calls and id not in members)

        self.data_parts = []
        self.buffered_bytes = 0
        self.is_flush_scheduled = False

        self.clock = BrokerClock()
        self.fragments = []
        self.is_text = False
        self.unanswered_pings = self.unread_space = 0
        # By the wall clock, because the monotonic one stops while the machine is suspended.
        self.running_at = time()
        self.probe = None  # The future of the operation that holds back calls, until it has succeeded.

    def open_unix_socket(self, _url):
        self.unix_socket = connect_unix_socket(self.url.socket_path)
        return self.unix_socket

    async def upgrade(self, settings):
        url = self.url
        await ws_connect(
            lambda: self,
            f"ws{url.base.removeprefix('http')}{SESSION_PATH}",
            ssl_context=settings.tls if url.is_secure else None,
            # Send no `Authorization`: a broker that trusts `x-queen-tenant` could then reject `renew`.
            extra_headers={"x-queen-tenant": str(settings.tenant)} if settings.tenant else None,
            proxy=url.proxy,
            socket_factory=self.open_unix_socket if url.socket_path else open_socket,
            websocket_handshake_timeout=None,
            max_frame_size=2**31 - 1,
            # The token must not be sent to another host.
            max_redirects=0,
            # The alternative transports are no faster here, and replace the TLS code of asyncio.
            # But those of uvloop would bypass the methods of `UnixSocket`.
            use_aiofastnet=bool(url.socket_path),
        )

    async def open(self, settings):
        try:
            await self.upgrade(settings)
        except WSHandshakeError as error:
            http = self.channel.connection.http
            refusal = isinstance(error, WSInvalidStatusError) and await refusal_of(http, self.url, error)
            raise refusal or ConnectionError(f"{error}; {WEBSOCKET_ADVICE}") from None
        frame = {"version": VERSION, "token": self.token, "tenant": settings.tenant}
        frame |= LIBRARY | {"name": settings.name}
        frame = {"op": "connect"} | {key: value for key, value in frame.items() if value}
        try:
            result = await self.execute(frame)
        except QueenError as error:
            if error.code == "unsupported_version":
                message = (
                    f"{self.host} does not support version {VERSION} of the session protocol; "
                    "use the same release of the broker and this library"
                )
                raise QueenError("unsupported_version", message, error.status) from None
            raise
        self.is_authenticated = True
        self.is_detached = result.get("detached", False)
        self.takes_requests = "clockMs" in result  # Both came with the release after 0.8.0.
        self.max_message_bytes = result["maxMessageBytes"]
        self.batch_bytes = min(self.max_message_bytes, BATCH_BYTES)

    # Sending

    def execute(self, frame):
        """Sends a control frame, and returns a future of its result."""
        frame = {"id": next(self.ids), **frame}
        result = self.loop.create_future()
        try:
            if not self.is_open:
                raise QueenError("unavailable", f"{self.host} closed the connection")
            self.send_control(frame)
        except QueenError as error:
            result.set_exception(error)
        else:
            self.operations[frame["id"]] = result
        return result

    def send_control(self, frame):
        """Sends a frame after all earlier frames. Raises QueenError if it is too large."""
        text = dumps(frame)
        self.make_room(len(text))
        if self.is_open:
            if frame["op"] in ("connect", "ping"):
                self.clock.on_request(frame["id"])
            self.transport.send(WSMsgType.TEXT, text)

    def send_data(self, kind, id, member, value, name, body):
        """Like `send_control`, but buffers the frame. The caller must flush it."""
        flags, headers, payload = body
        size = HEADER_BYTES + len(name) + len(headers) + len(payload)
        if self.buffered_bytes + size > self.batch_bytes:
            self.make_room(size, len(name))
        header = pack_header(kind, flags, len(name), id, member, value, len(headers), len(payload))
        self.data_parts += header, name, headers, payload
        self.buffered_bytes += size

    def make_room(self, size, name_bytes=0):
        # The broker would close the session, which would fail the other calls too.
        if size > self.max_message_bytes:
            message = f"the message exceeds the broker's limit of {self.max_message_bytes} bytes"
            raise QueenError("body_too_large", message, 413)
        if name_bytes > NAME_BYTES_MAX:
            raise QueenError("body_too_large", "the name or the error code is too long", 413)
        self.flush()

    def flush_soon(self):
        """Flushes after the tasks that are ready have run, so that they share a write."""
        if not self.is_flush_scheduled:
            self.is_flush_scheduled = True
            self.loop.call_soon(self.flush)

    def flush(self):
        self.is_flush_scheduled = False
        self.buffered_bytes = 0
        if parts := self.data_parts:
            self.data_parts = []
            if self.is_open:
                self.transport.send(WSMsgType.BINARY, b"".join(parts))

    def is_failing(self):
        """The transport knows of a failure one iteration of the event loop before the session."""
        return self.transport.underlying_transport.is_closing()

    def is_writable(self):
        if time() - self.running_at > PAUSE_MIN_S:
            self.start_probe()
        return not (self.is_paused or self.probe or self.is_failing())

    def pause_writing(self):
        self.is_paused = True

    def resume_writing(self):
        self.is_paused = False
        self.channel.flush()

    # Receiving

    def on_ws_connected(self, transport):
        self.transport = transport
        if self.is_retired:
            transport.disconnect(graceful=False)
        else:
            self.is_open = True
            self.running_at = time()
            self.loop.call_later(PING_INTERVAL_S, self.ping)

    def on_ws_frame(self, transport, fragment):
        self.unanswered_pings = 0
        try:
            if fragment.msg_type == WSMsgType.BINARY and fragment.fin:
                self.on_data(fragment.get_payload_as_memoryview())
            elif fragment.msg_type in DATA_TYPES:
                self.on_fragment(fragment)
            elif fragment.msg_type == WSMsgType.CLOSE:
                transport.send_close(WSCloseCode.OK)
                self.is_overloaded = fragment.get_close_code() == WSCloseCode.TRY_AGAIN_LATER
                self.abort(f"closed by the broker: {fragment.get_close_reason() or 'no reason'}")
        except Exception as error:
            self.abort(f"cannot process a message: {error!r}")

    def on_fragment(self, fragment):
        if not self.fragments:
            self.is_text = fragment.msg_type == WSMsgType.TEXT
        self.fragments.append(fragment.get_payload_as_bytes())
        if fragment.fin:
            message = b"".join(self.fragments)
            self.fragments.clear()
            if self.is_text:
                self.on_control(decode(message))
            else:
                self.on_data(memoryview(message))

    def on_data(self, message):
        """`message` is a view of a buffer that the next read overwrites."""
        end, size = 0, len(message)
        while end < size:
            header = unpack_header(message, end)
            kind, flags, name_bytes, id, member, value, headers_bytes, payload_bytes = header
            start = end + HEADER_BYTES
            name = headers = b""
            if name_bytes or headers_bytes:
                name = message[start : start + name_bytes].tobytes()
                start += name_bytes + headers_bytes
                headers = message[start - headers_bytes : start].tobytes()
            if (end := start + payload_bytes) > size:
                raise ValueError("a data frame is cut short")
            if target := self.members.get(member) if member else self.calls.get(id):
                body = flags, headers, message[start:end].tobytes()
                target.on_data(kind, id, value, name, body)

    def on_control(self, frames):
        for frame in frames:
            match frame["op"]:
                case "result":
                    self.on_result(frame)
                case "ended":
                    if member := self.members.get(frame["member"]):
                        member.end(error_of(frame))
                        member.leave()
                case "drained":
                    self.has_all_responses = True
                case "reconnect":
                    self.retire("the broker is stopping or is cut off from its cluster")
        self.close_if_drained()

    def on_result(self, frame):
        if "clockMs" in frame:
            self.clock.on_result(frame["id"], frame["clockMs"])
        error = error_of(frame) if frame["status"] >= 400 else None
        if call := self.calls.get(frame["id"]):
            if error:
                call.on_failure(error)
            else:
                call.finish(frame)
        elif result := self.operations.pop(frame["id"], None):
            if error:
                fail(result, error)
            elif not result.done():
                result.set_result(frame)

    # Failure detection and closing

    def ping(self):
        if self.is_closed:
            return
        if time() - self.running_at > PAUSE_MIN_S:
            self.start_probe()
        self.running_at = time()
        # A large message delays the answers, so its progress counts as one.
        unread_space = len(self.transport.underlying_transport.get_protocol().get_buffer(-1))
        if unread_space != self.unread_space:
            self.unanswered_pings = 0
        if self.unanswered_pings >= UNANSWERED_PINGS_MAX:
            self.channel.on_unresponsive(self)
            if self.is_closed:
                return
        self.unanswered_pings += 1
        self.send_control({"op": "ping", "id": next(self.ids)})
        self.unread_space = unread_space
        self.loop.call_later(PING_INTERVAL_S, self.ping)

    def is_unresponsive(self):
        return self.unanswered_pings > UNANSWERED_PINGS_MAX

    def start_probe(self):
        """Holds back calls until the session is known to have outlasted a pause. If the broker has
        closed it, they would have an unknown outcome, instead of going to the next session."""
        self.running_at = time()
        self.hold_calls_until(self.execute({"op": "ping"}))

    def hold_calls_until(self, result):
        def on_result(probe):
            if not probe.exception() and probe is self.probe:
                self.probe = None
                self.channel.flush()

        self.probe = result
        result.add_done_callback(on_result)

    def retire(self, reason):
        if not self.is_retired:
            self.is_retired = True
            self.channel.on_retired(self, reason)
            for member in self.members.values():
                member.on_retired()

    def close_if_drained(self):
        if self.is_retired and not (self.calls or self.operations or self.members):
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
        if self.unix_socket:  # Its transport rejects calls from the thread that has forked.
            release_descriptor(self.unix_socket)
        elif self.transport and not (self.is_closed or self.is_failing()):
            release_descriptor(self.transport.underlying_transport.get_extra_info("socket"))
        self.is_open = False
        self.is_closed = True

    def abort(self, reason):
        if self.is_closed:
            return
        if self.is_authenticated and not (self.is_retired or self.channel.connection.closed_error):
            self.channel.on_lost(self, reason)
        self.is_closed = True
        self.is_open = False
        self.retire(reason)
        if self.transport:
            self.transport.disconnect(graceful=False)
        error = QueenError("outcome_unknown", f"no response from {self.host}: {reason}")
        for result in self.operations.values():
            fail(result, error)
        for call in list(self.calls.values()):
            call.on_lost(error)
        for member in list(self.members.values()):
            member.on_lost()
