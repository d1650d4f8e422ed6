"""The broker's error in the response to a WebSocket handshake."""

from contextlib import suppress
from time import monotonic
from typing import Any

from picows import WSInvalidStatusError

from ._http import Http
from ._protocol import SESSION_PATH, QueenError, decode
from ._request import ATTEMPT_TIMEOUT_MIN_S, Request
from ._urls import BrokerUrl

WEBSOCKET_ADVICE = "calls, topics, queues and keys need WebSockets, so enable them in any proxy before the broker"


class HandshakeError(QueenError):
    """A handshake has no token, so this is no rejection of one."""


async def refusal_of(http: Http, url: BrokerUrl, error: WSInvalidStatusError) -> HandshakeError | None:
    """Returns None if the response is not from a broker."""
    response = error.response
    if not (response and response.status >= 400 and "application/json" in response.headers.get("content-type", "")):
        return None
    status = int(response.status)
    body = parse(error.raw_body or b"")
    # picows provides only the bytes that have arrived with the head, and a proxy may send them later or in chunks.
    if body is None:
        with suppress(QueenError):
            deadline = monotonic() + ATTEMPT_TIMEOUT_MIN_S
            repeated, content = await http.exchange(url, Request("GET", SESSION_PATH), None, deadline)
            body = parse(content) if repeated.status == status else None
    match body:
        case {"code": str(code), "error": str(message)}:
            if code == "websocket_required":  # A proxy has removed the headers for the upgrade.
                message += f"; {WEBSOCKET_ADVICE}"
            return HandshakeError(code, message, status)
    return None


def parse(content: bytes) -> Any:
    with suppress(ValueError, RecursionError):
        return decode(content)
