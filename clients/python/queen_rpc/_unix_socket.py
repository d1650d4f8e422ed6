"""Connects to the Unix socket of a broker."""

import socket
from errno import EACCES, EAGAIN, ECONNREFUSED, ENAMETOOLONG, ENOENT
from typing import Any

CAUSES = {
    ENOENT: "no such file; check the broker's QUEEN_SOCKET",
    ECONNREFUSED: "nobody is listening",
    EACCES: "permission denied; check the group and mode of the socket and its directories",
    ENAMETOOLONG: "the path is too long for a Unix socket",
    EAGAIN: "the broker's listen backlog is full",
}


class UnixSocketError(Exception):
    """The message is the cause, without the path."""


class UnixSocket(socket.socket):
    """Ignores the options of TCP, which picows sets and reads on any socket."""

    def setsockopt(self, level: int, *arguments: Any) -> None:
        if level != socket.IPPROTO_TCP:
            super().setsockopt(level, *arguments)

    def getsockopt(self, level: int, *arguments: Any) -> Any:
        return 0 if level == socket.IPPROTO_TCP else super().getsockopt(level, *arguments)


def connect_unix_socket(path: str) -> UnixSocket:
    """Never waits, because such a connection succeeds or fails at once.

    asyncio would take a full backlog for a connection in progress, and then report a success.
    """
    created = None
    try:
        created = UnixSocket(socket.AF_UNIX)
        created.setblocking(False)
        created.connect(path)
    except OSError as error:
        if created:
            created.close()
        # Python checks the length itself, and then sets no number.
        raise UnixSocketError(CAUSES.get(error.errno or ENAMETOOLONG, error.strerror)) from None
    return created
