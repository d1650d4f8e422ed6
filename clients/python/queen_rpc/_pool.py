"""HTTP connections. Imported at the first request, so that only a program with `Client.http` loads aiohttp."""

import asyncio
import socket
import weakref
from math import inf

import aiohttp
from yarl import URL

from ._protocol import QueenError
from ._transport import resolve
from ._unix_socket import UnixSocketError, connect_unix_socket

CONNECT_ERRORS = aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, aiohttp.ClientHttpProxyError


class Resolver(aiohttp.ThreadedResolver):
    async def resolve(self, host, port=0, family=0):
        return [
            {"hostname": host, "host": address[0], "port": port, "family": family, "proto": protocol, "flags": 0}
            for family, _, protocol, _, address in await resolve(host, port)
        ]


class Connector(aiohttp.TCPConnector):
    def __del__(self):
        """Does not warn, because a client need not be closed, and a forked process must not close its parent's."""


class UnixConnector(aiohttp.UnixConnector):
    """Adds each of its sockets to `sockets`."""

    __del__ = Connector.__del__

    def __init__(self, path, sockets):
        super().__init__(path, limit=0)
        self.sockets = sockets

    async def _create_connection(self, *_arguments):
        self.sockets.add(created := connect_unix_socket(self.path))
        _, protocol = await asyncio.get_running_loop().create_unix_connection(self._factory, sock=created)
        return protocol


class Pool:
    def __init__(self, settings):
        self.sockets = weakref.WeakSet()
        self.finalizers = []
        # `Http` limits the requests itself.
        connector = Connector(limit=0, ssl=settings.tls or True, resolver=Resolver(), socket_factory=self.new_socket)
        self.sessions = {None: self.new_session(connector)}  # By the path of the Unix socket.
        for path in {url.socket_path for url in settings.urls} - {None}:
            self.sessions[path] = self.new_session(UnixConnector(path, self.sockets))

    def new_session(self, connector):
        session = aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar())
        self.finalizers.append(weakref.finalize(self, session.detach))
        assert hasattr(session, "_retry_connection"), f"cannot disable retries in aiohttp {aiohttp.__version__}"
        session._retry_connection = False  # It would resend any GET, including a pop.
        return session

    def new_socket(self, address):
        created = socket.socket(*address[:3])
        self.sockets.add(created)
        return created

    async def exchange(self, url, request, headers, connect_timeout, timeout):
        """Returns the response and its body. Raises "unavailable" if nothing was sent, or else "outcome_unknown"."""
        host = url.host
        try:
            async with self.sessions[url.socket_path].request(
                request.method,
                URL(url.base + request.target, encoded=True),
                data=request.body or None,
                headers=headers,
                proxy=url.proxy,
                allow_redirects=False,  # The token must not be sent to another host.
                timeout=aiohttp.ClientTimeout(total=timeout, connect=connect_timeout, ceil_threshold=inf),
            ) as response:
                return response, await response.read()
        except (*CONNECT_ERRORS, UnicodeError, UnixSocketError) as error:
            # The full text of a proxy's error has its URL, which may have a password.
            raise QueenError("unavailable", f"cannot connect to {host}: {getattr(error, 'message', error)}") from None
        except (aiohttp.ClientError, asyncio.TimeoutError, OSError) as error:
            raise QueenError("outcome_unknown", f"no response from {host}: {str(error) or 'timed out'}") from None

    async def close(self):
        for finalizer in self.finalizers:
            finalizer.detach()
        for session in self.sessions.values():
            await session.close()
