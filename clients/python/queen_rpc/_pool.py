"""HTTP connections. Imported at the first request, so that only a program with `Client.http` loads aiohttp."""

import asyncio
import socket
import weakref
from math import inf

import aiohttp
from yarl import URL

from ._protocol import QueenError
from ._transport import resolve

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


class Pool:
    def __init__(self, settings):
        self.proxies = settings.proxies
        self.sockets = weakref.WeakSet()
        # `Http` limits the requests itself.
        connector = Connector(limit=0, ssl=settings.tls or True, resolver=Resolver(), socket_factory=self.new_socket)
        self.session = aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar())
        self.detach_at_exit = weakref.finalize(self, self.session.detach)
        assert hasattr(self.session, "_retry_connection"), f"cannot disable retries in aiohttp {aiohttp.__version__}"
        self.session._retry_connection = False  # It would resend any GET, including a pop.

    def new_socket(self, address):
        created = socket.socket(*address[:3])
        self.sockets.add(created)
        return created

    async def exchange(self, url, request, headers, connect_timeout, timeout):
        """Returns the response and its body. Raises "unavailable" if nothing was sent, or else "outcome_unknown"."""
        host = url.netloc.rpartition("@")[2]
        try:
            async with self.session.request(
                request.method,
                URL(f"{url.scheme}://{host}{url.path.rstrip('/')}{request.target}", encoded=True),
                data=request.body or None,
                headers=headers,
                proxy=self.proxies[url],
                allow_redirects=False,  # The token must not be sent to another host.
                timeout=aiohttp.ClientTimeout(total=timeout, connect=connect_timeout, ceil_threshold=inf),
            ) as response:
                return response, await response.read()
        except (*CONNECT_ERRORS, UnicodeError) as error:
            # The full text of a proxy's error has its URL, which may have a password.
            raise QueenError("unavailable", f"cannot connect to {host}: {getattr(error, 'message', error)}") from None
        except (aiohttp.ClientError, asyncio.TimeoutError, OSError) as error:
            raise QueenError("outcome_unknown", f"no response from {host}: {str(error) or 'timed out'}") from None

    async def close(self):
        self.detach_at_exit.detach()
        await self.session.close()
