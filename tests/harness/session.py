"""A blocking client for docs/reference/sessions.md."""

import json
from collections.abc import Iterable, Mapping

from .connection import Connection
from .errors import HarnessError, StatusError
from .frames import (
    BINARY,
    CREDIT,
    PING,
    PONG,
    TEXT,
    ZERO_MASK,
    Frame,
    decode_frames,
    encode_frames,
    upgrade_request,
    websocket_message,
)


class Session(Connection):
    """Call `upgrade`, and then `execute("connect", version=2)`. Pings are answered only while a method receives."""

    # A subclass can change these two, to send the same bytes as a library.
    mask = ZERO_MASK
    separators = (", ", ": ")

    def upgrade(self, headers: Mapping[str, str] | None = None) -> None:
        """Raises `StatusError` if the handshake is rejected."""
        self.write(upgrade_request(self.address.netloc, headers))
        self.read_response(101)

    def execute(self, op: str, **fields: object) -> None:
        """Sends a control frame, whose id is 1 unless `fields` has another. Raises `StatusError` if it fails."""
        self.send_message(TEXT, json.dumps([{"op": op, "id": 1} | fields], separators=self.separators).encode())
        for result in json.loads(self._receive_message(TEXT)):
            if result.get("status", 200) != 200:
                raise StatusError(result["status"], f"{op} failed: {result}")

    def send(self, frames: Iterable[Frame]) -> None:
        """Sends the frames in one message."""
        self.write(encode_frames(frames, self.mask))

    def receive(self, count: int, *kinds: int) -> list[Frame]:
        """Reads whole messages until it has at least `count` frames. Skips credit, and fails at any other kind."""
        frames: list[Frame] = []
        while len(frames) < count:
            for frame in decode_frames(self._receive_message(BINARY)):
                if frame.kind in kinds:
                    frames.append(frame)
                elif frame.kind != CREDIT:
                    raise HarnessError(f"a session received a frame of type {frame.kind}: {frame.payload[:200]!r}")
        return frames

    def send_message(self, opcode: int, body: bytes) -> None:
        self.write(websocket_message(opcode, body, self.mask))

    def read_message(self) -> tuple[int, bytes]:
        """Returns the opcode and the body of the next WebSocket message, which can be a ping."""
        if len(header := self.input.read(2)) < 2:
            raise HarnessError("the broker closed a session")
        opcode, length = header
        if length >= 126:
            length = int.from_bytes(self.input.read(2 if length == 126 else 8), "big")
        return opcode, self.input.read(length)

    def _receive_message(self, expected: int) -> bytes:
        while True:
            opcode, body = self.read_message()
            if opcode == PING:
                self.send_message(PONG, body)
            elif opcode == TEXT and all(frame["op"] == "ping" for frame in json.loads(body)):
                continue
            elif opcode == expected:
                return body
            else:
                raise HarnessError(f"a session received the message {opcode:#x} {body[:200]!r}")
