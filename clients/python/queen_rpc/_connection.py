"""HTTP connections that fail over between brokers."""

import asyncio
import json
import ssl
from time import monotonic
from urllib.parse import urlsplit

import httptools
import orjson

CONNECT_TIMEOUT_S = 2
# The limit on silence during a request. A broker needs up to 5 s to report a frozen peer.
RESPONSE_TIMEOUT_S = 6
# A large request may still be in transit.
LARGE_REQUEST_BYTES, LARGE_REQUEST_TIMEOUT_S = 64 * 1024, 15
# Closes idle connections before the broker's idle timeout can race with a request.
IDLE_TIMEOUT_S = 15


class QueenError(Exception):
    """A failed call.

    `code` is "handler_error", "timeout", "outcome_unknown", "unavailable", "closed" or an error
    code of the broker. `status` is the HTTP status of a broker error, and otherwise None.
    """

    def __init__(self, code: str, message: str, status: int | None = None):
        super().__init__(code, message)
        self.code, self.message, self.status = code, message, status

    def __str__(self):
        return f"{self.code}: {self.message}"


class Brokers:
    """The addresses and credentials that a client's connections share."""

    def __init__(self, urls, tenant, tls):
        self.urls = [urlsplit(url) for url in ([urls] if isinstance(urls, str) else urls)]
        if not self.urls or any(
            url.scheme not in ("http", "https") or not url.hostname or url.port == 0
            for url in self.urls
        ):
            raise ValueError(f"expected URLs such as http://127.0.0.1:6632, got {urls!r}")
        if tls is None and any(url.scheme == "https" for url in self.urls):
            tls = ssl.create_default_context()
        self.tenant, self.tls = tenant, tls
        self.current = 0
        self.headers = b""

    def set_token(self, token):
        lines = [f"authorization: Bearer {token}"] if token else []
        lines += [f"x-queen-tenant: {self.tenant}"] if self.tenant else []
        if not "".join(lines).isprintable():
            raise ValueError("the token and tenant must not contain control characters")
        self.headers = "".join(line + "\r\n" for line in lines).encode()

    def skip(self, index):
        if self.current == index:
            self.current = (index + 1) % len(self.urls)

    async def connect(self):
        """Tries each broker once, starting with the last one that worked."""
        first = self.current
        for offset in range(len(self.urls)):
            index = (first + offset) % len(self.urls)
            url = self.urls[index]
            tls, port = (self.tls, 443) if url.scheme == "https" else (None, 80)
            connecting = asyncio.get_running_loop().create_connection(
                lambda: Connection(self, index), url.hostname, url.port or port, ssl=tls
            )
            try:
                return (await asyncio.wait_for(connecting, CONNECT_TIMEOUT_S))[1]
            except Exception as error:  # Includes UnicodeError for an invalid host name.
                reason = f"cannot connect to {url.netloc}: {error!r}"
                self.skip(index)
        raise QueenError("unavailable", reason)


def decode(body):
    try:
        return orjson.loads(body)
    except ValueError:
        # orjson rejects lone surrogates and huge numbers. One such payload must not lose its batch.
        return json.loads(body, parse_int=lambda text: int(text) if len(text) < 21 else float(text))


class Connection(asyncio.BufferedProtocol):
    """A keep-alive connection with at most one request in flight."""

    def __init__(self, brokers, index):
        url = brokers.urls[index]
        self.brokers, self.index = brokers, index
        self.host = url.netloc.encode()
        self.prefix = url.path.rstrip("/").encode()
        self.loop = asyncio.get_running_loop()
        self.buffer = memoryview(bytearray(64 * 1024))
        self.chunks = []
        self.on_body = self.chunks.append
        self.parser = httptools.HttpResponseParser(self)
        self.transport = self.response = self.parse = self.timer = None
        self.deadline = monotonic() + IDLE_TIMEOUT_S

    def is_usable(self):
        """Closes the connection if another one has given up on its broker."""
        if self.index != self.brokers.current:
            self.close()
        return self.transport is not None

    def request(self, method, path, body=b"", parse=lambda json: json):
        """Returns a future of the parsed response, which fails unless the status is 200."""
        self.response, self.parse = self.loop.create_future(), parse
        is_large = len(body) > LARGE_REQUEST_BYTES
        self.deadline = monotonic() + (LARGE_REQUEST_TIMEOUT_S if is_large else RESPONSE_TIMEOUT_S)
        self.transport.write(
            b"%b %b/api/v1/ephemeral/%b HTTP/1.1\r\nhost: %b\r\n%bcontent-length: %d\r\n\r\n%b"
            % (method, self.prefix, path, self.host, self.brokers.headers, len(body), body)
        )
        return self.response

    def close(self, reason=None):
        self.timer.cancel()
        if self.transport:
            self.transport.abort()
            self.transport = None
        if self.response and not self.response.done():
            self.brokers.skip(self.index)
            message = f"no response from {self.host.decode()}: {reason or 'connection closed'}"
            self.response.set_exception(QueenError("outcome_unknown", message))

    connection_lost = close

    def eof_received(self):
        self.close()

    def connection_made(self, transport):
        self.transport = transport
        self.timer = self.loop.call_later(RESPONSE_TIMEOUT_S, self.check_timeout)

    def check_timeout(self):
        remaining = self.deadline - monotonic()
        if remaining > 0:
            # The next request can set an earlier deadline.
            delay = min(remaining, RESPONSE_TIMEOUT_S)
            self.timer = self.loop.call_later(delay, self.check_timeout)
        else:
            self.close("timed out")

    def get_buffer(self, _size_hint):
        return self.buffer

    def buffer_updated(self, length):
        self.deadline = monotonic() + RESPONSE_TIMEOUT_S
        try:
            self.parser.feed_data(self.buffer[:length])
        except httptools.HttpParserError:
            # Includes exceptions from on_message_complete, such as a proxy's HTML error page.
            self.close(f"unexpected response with status {self.parser.get_status_code()}")

    def on_message_complete(self):
        status, body = self.parser.get_status_code(), decode(b"".join(self.chunks))
        self.chunks.clear()
        self.deadline = monotonic() + IDLE_TIMEOUT_S
        if status == 503:
            self.brokers.skip(self.index)
        if status == 200:
            self.response.set_result(self.parse(body))
        else:
            self.response.set_exception(QueenError(body["code"], body["error"], status))
        if status == 503 or not self.parser.should_keep_alive():
            self.close()
