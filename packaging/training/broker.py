"""The setups of the broker that is trained."""

import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness import Broker, token


@dataclass
class Setup:
    shards: int
    # `auto` is io_uring where the kernel allows it.
    io: str = "auto"
    has_tokens: bool = False
    has_tls: bool = False
    is_durable: bool = False
    # That of another broker, whose cluster this one then joins.
    database_url: str = ""
    # The counts of busy polling grow with time instead of work, and would outweigh the others.
    spin_us: int = 0

    def __str__(self) -> str:
        features = {"tokens": self.has_tokens, "TLS": self.has_tls, "busy polling": self.spin_us}
        return ", ".join([f"shards={self.shards}", f"io={self.io}", *(name for name in features if features[name])])


def new_token(broker: Broker) -> str | None:
    if not (secret := broker.env.get("JWT_SECRET")):
        return None
    return token(secret, sub=f"service-{secrets.token_hex(3)}", role="read-write", exp=int(time.time()) + 86_400)


@contextmanager
def running(program: Path, setup: Setup) -> Iterator[Broker]:
    """Fails unless the broker exits normally, because only then does it write its profile."""
    settings = {"QUEEN_SHARDS": setup.shards, "QUEEN_IO": setup.io, "QUEEN_SPIN_US": setup.spin_us}
    if setup.is_durable:
        settings["QUEEN_DURABLE"] = "on"
    if setup.database_url:
        settings["DATABASE_URL"] = setup.database_url
    if setup.has_tokens:
        settings |= {"JWT_ENABLED": "on", "JWT_SECRET": secrets.token_hex(32)}
    with Broker(program, settings, has_tls=setup.has_tls) as broker:
        yield broker
        broker.stop()
