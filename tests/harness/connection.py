"""A blocking connection, for scripts that choose every byte of their requests."""

import socket
from ssl import SSLContext
from urllib.parse import urlsplit

from .errors import HarnessError, StatusError
from .wait import TIMEOUT_S


class Connection:
    """Uses TLS if `tls` is given. `source` is the local address."""

    def __init__(self, url: str, *, tls: SSLContext | None = None, source: str = "") -> None:
        self.address = address = urlsplit(url)
        assert address.hostname and address.port, f"{url} lacks a host or a port"
        plain = socket.create_connection((address.hostname, address.port), TIMEOUT_S, (source, 0) if source else None)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = tls.wrap_socket(plain, server_hostname=address.hostname) if tls else plain
        self.input = self.socket.makefile("rb", 1 << 16)

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def fileno(self) -> int:
        return self.socket.fileno()

    def write(self, data: bytes) -> None:
        """All output passes through this method."""
        self.socket.sendall(data)

    def read_response(self, expected: int | None = None) -> bytes:
        """Returns the body of the next HTTP response. A chunked body is left in `input`.

        Raises `StatusError` unless the status is `expected`, or by default 2xx.
        """
        if not (status_line := self.input.readline()):
            raise HarnessError("the connection was closed without a response")
        length = 0
        while len(line := self.input.readline()) > 2:
            if line[:15].lower() == b"content-length:":
                length = int(line[15:])
        body = self.input.read(length)
        status = int(status_line[9:12])
        if status != expected and (expected or status // 100 != 2):
            raise StatusError(status, f"a request failed: {status} {body[:500]!r}")
        return body
