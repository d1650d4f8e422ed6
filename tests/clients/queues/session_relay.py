"""Applies the faults of `servers.Proxy` to the requests and responses in one session."""

import select
import socket
import threading
import time
from contextlib import suppress

from harness.frames import (
    BINARY,
    CANCEL_REQUEST,
    CLOSE,
    JSON,
    RECEIPT,
    REQUEST,
    RESPONSE,
    Frame,
    decode_frames,
    encode_frames,
    take_websocket_frame,
    websocket_message,
)

LAST_FRAGMENT = 0x80
POLL_INTERVAL_S = 0.02


class MessageReader:
    def __init__(self, source):
        self.source = source
        self.received = bytearray()
        self.fragments = []

    def read(self):
        """Yields the opcode and body of each message that one read completes."""
        if not (data := self.source.recv(1 << 20)):
            raise ConnectionResetError
        self.received += data
        while fragment := take_websocket_frame(self.received):
            if fragment[0] >= CLOSE:  # A control frame can come between fragments.
                yield fragment
                continue
            self.fragments.append(fragment)
            if fragment[0] & LAST_FRAGMENT:
                fragments, self.fragments = self.fragments, []
                yield fragments[0][0] | LAST_FRAGMENT, b"".join(body for _, body in fragments)


class SessionRelay:
    def __init__(self, proxy, client, broker):
        self.proxy, self.client, self.broker = proxy, client, broker
        self.client_lock = threading.Lock()
        self.requests = {}  # `METHOD /path?query`, by id.
        self.unanswered = set()  # The ids of the requests whose response has not been forwarded.
        self.held_requests, self.held_responses = [], []

    def run(self):
        with suppress(OSError):
            self.relay()
        self.disconnect()
        while self.held_requests:
            time.sleep(POLL_INTERVAL_S)
            self.forward_requests([])
        # Closing a socket with unread input would reset it, and discard the last frames.
        self.broker.shutdown(socket.SHUT_WR)
        while self.broker.recv(1 << 16):
            pass

    def abort(self):
        """Ends the session. It cancels the other pops, so that a fault loses only the messages of one response."""
        pops = [id for id in self.unanswered if "/pop" in self.requests[id]]
        self.forward_requests([Frame(CANCEL_REQUEST, id=id) for id in pops])
        raise ConnectionAbortedError

    def relay(self):
        readers = {side: MessageReader(side) for side in (self.client, self.broker)}
        while True:
            timeout = POLL_INTERVAL_S if self.held_requests or self.held_responses else None
            for source in select.select(list(readers), [], [], timeout)[0]:
                for message in readers[source].read():
                    (self.on_client_message if source is self.client else self.on_broker_message)(*message)
            self.forward_requests([])
            self.forward_responses([])

    def on_client_message(self, opcode, body):
        if opcode == CLOSE and self.held_requests:
            raise ConnectionAbortedError
        if opcode != BINARY:
            return self.broker.sendall(websocket_message(opcode, body))
        frames = []
        for frame in decode_frames(body):
            if frame.kind == REQUEST:
                self.requests[frame.id] = frame.name.decode()
                if not self.proxy.admits(self.requests[frame.id]):
                    self.forward_requests(frames)
                    self.abort()
                if rejection := self.proxy.rejection_of(self.requests[frame.id]):
                    status, body = rejection
                    self.send_to_client(BINARY, Frame(RESPONSE, JSON, frame.id, value=status, payload=body).encode())
                    continue
                self.unanswered.add(frame.id)
                frame = frame._replace(payload=self.proxy.with_unknown_fields(frame.payload))
            elif frame.kind in (RECEIPT, CANCEL_REQUEST):
                record = self.proxy.receipts if frame.kind == RECEIPT else self.proxy.cancellations
                record.append(self.requests[frame.id])
            frames.append(frame)
        self.forward_requests(frames)

    def forward_requests(self, frames):
        """Also forwards the frames that are no longer held, before the new ones."""
        frames, self.held_requests, ready = self.held_requests + frames, [], []
        # The test can release the requests during this loop, which must not change their order.
        held = set()
        for frame in frames:
            if frame.kind == REQUEST and (self.requests[frame.id] in held or self.is_held(frame)):
                held.add(self.requests[frame.id])
                self.held_requests.append(frame)
            elif frame.kind == CANCEL_REQUEST and any(it.id == frame.id for it in self.held_requests):
                self.held_requests.append(frame)
            else:
                ready.append(frame)
        if ready:
            self.broker.sendall(encode_frames(ready))

    def is_held(self, request):
        return self.proxy.holds_request(self.requests[request.id])

    def on_broker_message(self, opcode, body):
        if opcode == BINARY:
            self.forward_responses(decode_frames(body))
        else:
            self.send_to_client(opcode, body)

    def forward_responses(self, frames):
        frames, self.held_responses, ready = self.held_responses + frames, [], []
        try:
            for frame in frames:
                if frame.kind == RESPONSE and self.proxy.holds_response(frame.payload):
                    self.held_responses.append(frame)
                elif frame.kind == RESPONSE and self.proxy.loses_response(self.requests[frame.id], frame.payload):
                    self.unanswered.discard(frame.id)
                    self.abort()
                else:
                    self.unanswered.discard(frame.id)
                    ready.append(frame)
        finally:
            if ready:
                self.send_to_client(BINARY, b"".join(map(Frame.encode, ready)))

    def send_to_client(self, opcode, body):
        with self.client_lock:
            self.client.sendall(websocket_message(opcode, body, mask=b""))

    def disconnect(self):
        with suppress(OSError):
            self.client.shutdown(socket.SHUT_RDWR)
