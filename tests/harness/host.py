"""Ports, directories and processes of this host."""

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import Popen, TimeoutExpired
from tempfile import TemporaryDirectory
from typing import Any

from .wait import TIMEOUT_S

HOST = "127.0.0.1"


def free_port() -> int:
    """Another process can take this port at any time, so prefer port 0 or `reserve_port`."""
    with socket.create_server((HOST, 0)) as probe:
        return int(probe.getsockname()[1])


def reserve_port() -> socket.socket:
    """Returns a socket that refuses connections. A server can bind its port, but the kernel assigns it to no other."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((HOST, 0))
    return reservation


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


@contextmanager
def temporary_directory(parent: Path | None = None) -> Iterator[Path]:
    """Other users may enter it, because under root PostgreSQL runs as one."""
    with TemporaryDirectory(dir=parent) as name:
        os.chmod(name, 0o711)
        yield Path(name)


def terminate(process: Popen[Any], timeout_s: float = TIMEOUT_S) -> int:
    """Sends SIGTERM, and SIGKILL after `timeout_s`. Returns the exit status."""
    process.terminate()
    try:
        with suppress(TimeoutExpired):
            process.wait(timeout_s)
    finally:
        process.kill()
    return process.wait()


@contextmanager
def running(command: Sequence[object], **options: Any) -> Iterator[Popen[str]]:
    """Runs a program other than the broker until the block ends. `options` are those of `Popen`."""
    with Popen([str(word) for word in command], text=True, **options) as process:
        try:
            yield process
        finally:
            terminate(process)
