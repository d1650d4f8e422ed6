"""A blocking HTTP client. It ignores the proxies of the environment, and repeats no request."""

import json
from collections.abc import Mapping
from http.client import HTTPConnection, HTTPException, HTTPMessage, HTTPSConnection
from ssl import SSLContext
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from .errors import StatusError
from .wait import TIMEOUT_S

Headers = Mapping[str, str]


class Response(NamedTuple):
    status: int
    headers: HTTPMessage
    body: bytes

    def json(self) -> Any:
        """Returns `None` for an empty body."""
        return json.loads(self.body or "null")


class Http:
    """A path is relative to /api/v1, unless it starts with a slash. A body is encoded as JSON, unless it is bytes.

    Each request has its own connection, so threads can share a client, and it outlives a restart of the broker.
    With `keep_alive`, all requests use one connection.
    """

    def __init__(
        self,
        url: str,
        headers: Headers | None = None,
        *,
        tls: SSLContext | None = None,
        timeout_s: float = TIMEOUT_S,
        keep_alive: bool = False,
    ) -> None:
        self.url = url
        self.headers = dict(headers or {})
        self._tls = tls
        self._timeout_s = timeout_s
        self._kept = self._connect() if keep_alive else None

    def _connect(self) -> HTTPConnection:
        url = urlsplit(self.url)
        if url.scheme == "https":
            return HTTPSConnection(url.netloc, timeout=self._timeout_s, context=self._tls)
        return HTTPConnection(url.netloc, timeout=self._timeout_s)

    def close(self) -> None:
        if self._kept:
            self._kept.close()

    def send(self, method: str, path: str, body: object = None, headers: Headers | None = None) -> HTTPConnection:
        """Does not wait for the response. The caller reads it from the returned connection, and closes that."""
        content = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        target = path if path.startswith("/") else f"/api/v1/{path}"
        connection = self._kept or self._connect()
        try:
            connection.request(method, target, content, {**self.headers, **(headers or {})})
        except BaseException:
            connection.close()
            raise
        return connection

    def request(self, method: str, path: str, body: object = None, headers: Headers | None = None) -> Response:
        """Returns the response, whatever its status."""
        connection = self.send(method, path, body, headers)
        is_reusable = False
        try:
            with connection.getresponse() as response:
                content = response.read()
            is_reusable = connection is self._kept
            return Response(response.status, response.headers, content)
        finally:
            if not is_reusable:
                connection.close()

    def fetch(self, method: str, path: str, body: object = None, headers: Headers | None = None) -> Response:
        """Returns the response. Raises `StatusError` unless its status is 2xx."""
        response = self.request(method, path, body, headers)
        if response.status >= 300:
            raise StatusError(response.status, f"{method} {path}: {response.status} {response.body[:500]!r}")
        return response

    def call(self, method: str, path: str, body: object = None, headers: Headers | None = None) -> Any:
        """Like `fetch`, but returns the decoded JSON."""
        return self.fetch(method, path, body, headers).json()

    def get(self, path: str) -> Any:
        return self.call("GET", path)

    def post(self, path: str, body: object) -> Any:
        return self.call("POST", path, body)

    def metrics(self) -> str:
        """Returns the page for Prometheus."""
        return self.fetch("GET", "/metrics/prometheus").body.decode()

    def probe(self, path: str) -> Response | None:
        """For polling. Returns `None` if the connection fails, or if the status is not 2xx."""
        try:
            return self.fetch("GET", path)
        except (OSError, HTTPException, StatusError):
            return None
