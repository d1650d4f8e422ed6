"""Starts and drives brokers for the tests, the benchmarks and the training. Needs only the standard library.

Each directory of scripts has a symbolic link to this package, so `import harness` needs no installation or search path.
"""

from .broker import Broker
from .connection import Connection
from .errors import HarnessError, StatusError
from .host import HOST, free_port, is_listening, reserve_port, running, temporary_directory
from .http import Http, Response
from .postgres import Postgres
from .session import Session
from .tls import create_certificate
from .tokens import token
from .wait import TIMEOUT_S, wait_until

__all__ = [
    "HOST",
    "TIMEOUT_S",
    "Broker",
    "Connection",
    "HarnessError",
    "Http",
    "Postgres",
    "Response",
    "Session",
    "StatusError",
    "create_certificate",
    "free_port",
    "is_listening",
    "reserve_port",
    "running",
    "temporary_directory",
    "token",
    "wait_until",
]
