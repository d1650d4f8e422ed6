"""Encodes the frames of docs/reference/sessions.md, and the WebSocket messages that carry them. Does no I/O."""

import json
import struct
from collections.abc import Iterable, Mapping
from typing import NamedTuple

# WebSocket opcodes, with the bit that marks the last fragment.
TEXT, BINARY, PING, PONG = 0x81, 0x82, 0x89, 0x8A
# Frame types.
CALL, REPLY, ERROR, END, CREDIT, PUBLISH, MESSAGE = 1, 2, 3, 5, 8, 9, 10
# Frame flags.
JSON, WAIT, PART, TTL, OPTIONS = 1, 2, 8, 16, 64

# It leaves the data unchanged, which saves time here and runs the same code in the broker.
ZERO_MASK = bytes(4)
_HEADER = struct.Struct("<BBHIIIII")


class Frame(NamedTuple):
    """A data frame."""

    kind: int
    flags: int = 0
    id: int = 0
    member: int = 0
    value: int = 0
    name: bytes = b""
    headers: bytes = b""
    payload: bytes = b""

    def encode(self) -> bytes:
        kind, flags, number, member, value, name, headers, payload = self
        header = _HEADER.pack(kind, flags, len(name), number, member, value, len(headers), len(payload))
        return header + name + headers + payload


def upgrade_request(host: str = "localhost", headers: Mapping[str, str] | None = None) -> bytes:
    """The HTTP request that opens a session. `headers` are added, or replace those with the same spelling."""
    fields = {"Host": host, "Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"}
    fields |= {"Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==", **(headers or {})}
    lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
    return f"GET /api/v1/ephemeral/session HTTP/1.1\r\n{lines}\r\n".encode()


def websocket_message(opcode: int, body: bytes = b"", mask: bytes = ZERO_MASK) -> bytes:
    length = len(body)
    if mask != ZERO_MASK:
        key = (mask * (length // 4 + 1))[:length]
        body = (int.from_bytes(body, "big") ^ int.from_bytes(key, "big")).to_bytes(length, "big")
    if length < 126:
        return struct.pack("!BB4s", opcode, 0x80 | length, mask) + body
    if length < 1 << 16:
        return struct.pack("!BBH4s", opcode, 0xFE, length, mask) + body
    return struct.pack("!BBQ4s", opcode, 0xFF, length, mask) + body


def encode_operations(*operations: Mapping[str, object]) -> bytes:
    """Returns one WebSocket message with these control frames."""
    return websocket_message(TEXT, json.dumps(operations).encode())


def encode_frames(frames: Iterable[Frame], mask: bytes = ZERO_MASK) -> bytes:
    """Returns one WebSocket message with these data frames."""
    return websocket_message(BINARY, b"".join(map(Frame.encode, frames)), mask)


def decode_frames(body: bytes) -> list[Frame]:
    """Splits the body of a binary message."""
    frames = []
    end = 0
    while end < len(body):
        kind, flags, name_bytes, number, member, value, headers_bytes, payload_bytes = _HEADER.unpack_from(body, end)
        name_start = end + _HEADER.size
        headers_start = name_start + name_bytes
        payload_start = headers_start + headers_bytes
        end = payload_start + payload_bytes
        name, headers = body[name_start:headers_start], body[headers_start:payload_start]
        frames.append(Frame(kind, flags, number, member, value, name, headers, body[payload_start:end]))
    return frames
