"""The URL of a broker: `http://`, `https://` or `unix://`."""

import os
import re
import socket
from dataclasses import dataclass
from urllib.parse import unquote_to_bytes, urlsplit

from ._transport import select_proxy

UNIX_URL = re.compile(r"unix://(/[^?#]*)", re.IGNORECASE)
EXPECTED = "expected a URL such as http://127.0.0.1:6632 or unix:///run/queen/queen.sock"


@dataclass(frozen=True)
class BrokerUrl:
    text: str
    # Names the broker in messages, so it has no password.
    host: str
    # The `http` or `https` URL to which the path of a route is appended.
    base: str
    proxy: str | None = None
    socket_path: str | None = None

    @property
    def is_secure(self) -> bool:
        return self.base.startswith("https:")


def parse_url(text: str) -> BrokerUrl:
    """Raises ValueError for an invalid URL, or an unsupported proxy in the environment."""
    if text.lower().startswith("unix:"):
        return parse_unix_url(text)
    url = urlsplit(text)
    if url.scheme not in ("http", "https") or not url.hostname or url.port == 0:
        raise ValueError(f"{EXPECTED}, got {text!r}")
    host = url.netloc.rpartition("@")[2]
    return BrokerUrl(url.geturl(), host, f"{url.scheme}://{host}{url.path.rstrip('/')}", select_proxy(url))


def parse_unix_url(text: str) -> BrokerUrl:
    match = UNIX_URL.fullmatch(text)
    if not match or "\0" in (path := os.fsdecode(unquote_to_bytes(match[1]))):
        form = "unix:// and an absolute path without a query or fragment, such as unix:///run/queen/queen.sock"
        raise ValueError(f"expected {form}, got {text!r}")
    if not hasattr(socket, "AF_UNIX"):
        raise ValueError(f"Python has no Unix sockets on this platform; use an http:// URL instead of {text!r}")
    return BrokerUrl(text, path, "http://localhost", socket_path=path)
