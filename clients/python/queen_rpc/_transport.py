"""Opens sockets, and selects a proxy from the environment by curl's rules."""

import asyncio
import os
import socket
from contextlib import suppress
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit

from aiohappyeyeballs import start_connection

# The time after which the next address is also tried (RFC 8305, section 5).
ADDRESS_DELAY_S = 0.25
PROXY_PORTS = {"http": 1080, "https": 443}
PROXY_VARIABLES = {
    # Not HTTP_PROXY, which a request header can set in a CGI program.
    "http": ["http_proxy", "all_proxy", "ALL_PROXY"],
    "https": ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"],
}


def as_address(host):
    with suppress(ValueError):
        return ip_address(host)


async def open_socket(url):
    """Returns None for an IP address, which asyncio connects to without a thread for the lookup."""
    if as_address(url.host):
        return None
    return await start_connection(await resolve(url.host, url.port), happy_eyeballs_delay=ADDRESS_DELAY_S)


async def resolve(host, port):
    try:
        return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except RuntimeError:  # Executors take no work once the main thread has ended, as in `atexit`.
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)


def release_descriptor(socket):
    """Replaces the socket in a forked process, whose event loop shares the parent's state."""
    if socket.fileno() >= 0:
        with open(os.devnull) as null:
            os.dup2(null.fileno(), socket.fileno(), inheritable=False)


def select_proxy(url):
    """Returns the URL of the proxy, or None. Raises ValueError if it is not supported."""
    variable = next(filter(os.getenv, PROXY_VARIABLES[url.scheme]), None)
    exemptions = os.getenv("no_proxy") or os.getenv("NO_PROXY") or ""
    entries = exemptions.replace(",", " ").split()
    if not variable or exemptions == "*" or any(covers(entry, url.hostname) for entry in entries):
        return None
    value = os.environ[variable]
    try:
        proxy = urlsplit(value if "://" in value else f"http://{value}")
        if proxy.scheme in PROXY_PORTS and proxy.hostname:
            port = "" if proxy.port else f":{PROXY_PORTS[proxy.scheme]}"
            return f"{proxy.scheme}://{proxy.netloc}{port}"
    except ValueError:  # Its text may quote a password.
        pass
    raise ValueError(f"{variable} must be an http:// or https:// proxy; change it, or set no_proxy")


def covers(entry, host):
    """`entry` is a domain, an address or a CIDR block."""
    if not (address := as_address(host)):
        return f".{host.strip('.')}".endswith(f".{entry.strip('.').lower()}")
    try:
        return address in ip_network(entry, strict=False)
    except ValueError:
        return False
