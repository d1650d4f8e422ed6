"""Encodes the frames of docs/reference/sessions.md, and the WebSocket messages that carry them. Does no I/O."""

import json
import struct
from collections.abc import Iterable, Mapping
from typing import NamedTuple

# WebSocket opcodes, with the bit that marks the last fragment.
TEXT, BINARY, CLOSE, PING, PONG = 0x81, 0x82, 0x88, 0x89, 0x8A
# Frame types.
CALL, REPLY, ERROR, END, CREDIT, PUBLISH, MESSAGE = 1, 2, 3, 5, 8, 9, 10
REQUEST, RESPONSE, RECEIPT, CANCEL_REQUEST = 12, 13, 14, 15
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


def apply_mask(body: bytes, mask: bytes) -> bytes:
    if not any(mask):
        return body
    key = (mask * (len(body) // 4 + 1))[: len(body)]
    return (int.from_bytes(body, "big") ^ int.from_bytes(key, "big")).to_bytes(len(body), "big")


def websocket_message(opcode: int, body: bytes = b"", mask: bytes = ZERO_MASK) -> bytes:
    """The messages of a server have an empty `mask`."""
    length, mask_bit = len(body), 0x80 if mask else 0
    if length < 126:
        header = struct.pack("!BB", opcode, mask_bit | length)
    elif length < 1 << 16:
        header = struct.pack("!BBH", opcode, mask_bit | 126, length)
    else:
        header = struct.pack("!BBQ", opcode, mask_bit | 127, length)
    return header + mask + apply_mask(body, mask)


def take_websocket_frame(received: bytearray) -> tuple[int, bytes] | None:
    """Removes the first frame, and returns its first byte and its unmasked body. Returns None if it is incomplete."""
    if len(received) < 2:
        return None
    opcode, length = received[0], received[1] & 0x7F
    mask_start = {126: 4, 127: 10}.get(length, 2)
    start = mask_start + (4 if received[1] & 0x80 else 0)
    end = start + (length if length < 126 else int.from_bytes(received[2:mask_start], "big"))
    if len(received) < end:
        return None
    body = apply_mask(bytes(received[start:end]), bytes(received[mask_start:start]))
    del received[:end]
    return opcode, body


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
