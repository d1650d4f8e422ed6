"""Starts and stops the broker that is trained."""

import base64
import hmac
import json
import os
import secrets
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

HOST = "127.0.0.1"
TIMEOUT_S = 120


class TrainingError(Exception):
    """The broker or a request failed."""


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


@dataclass
class Broker:
    port: int
    secret: str | None
    tls: ssl.SSLContext | None
    directory: Path

    def log(self) -> str:
        return (self.directory / "log").read_text()

    def database_url(self) -> str:
        """Of its embedded PostgreSQL."""
        sockets = (self.directory / "data/socket-dir").read_text().strip()
        return f"postgres://queen@{quote(sockets, safe='')}/postgres"

    def connect(self) -> socket.socket:
        connection = socket.create_connection((HOST, self.port), TIMEOUT_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self.tls.wrap_socket(connection, server_hostname=HOST) if self.tls else connection

    def new_token(self) -> str | None:
        def encode(data: bytes) -> bytes:
            return base64.urlsafe_b64encode(data).rstrip(b"=")

        if not self.secret:
            return None
        claims = {"sub": f"service-{secrets.token_hex(3)}", "role": "read-write", "exp": int(time.time()) + 86_400}
        signed = encode(b'{"alg":"HS256","typ":"JWT"}') + b"." + encode(json.dumps(claims).encode())
        return (signed + b"." + encode(hmac.digest(self.secret.encode(), signed, "sha256"))).decode()


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TrainingError(f"timed out waiting for {what}")
        time.sleep(0.01)


def create_certificate(directory: Path) -> ssl.SSLContext:
    """Writes cert.pem and key.pem, and returns a context that trusts them."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem"
    names = f" -subj /CN=queen -addext subjectAltName=IP:{HOST}"
    subprocess.run((command + names).split(), cwd=directory, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(directory / "cert.pem")
    return context


def environment(setup: Setup, directory: Path, secret: str | None) -> dict[str, str]:
    env = {name: os.environ[name] for name in ("PATH", "QUEEN_PG_BIN", "LLVM_PROFILE_FILE") if name in os.environ}
    env |= {"QUEEN_BIND_ADDR": HOST, "PORT": "0", "QUEEN_READY_FILE": f"{directory}/url"}
    env |= {"QUEEN_SHARDS": str(setup.shards), "QUEEN_IO": setup.io, "QUEEN_DATA_DIR": f"{directory}/data"}
    env |= {"QUEEN_PIN": "off", "QUEEN_SPIN_US": str(setup.spin_us)}
    if not setup.is_durable:
        env["QUEEN_DURABLE"] = "off"
    if setup.database_url:
        env["DATABASE_URL"] = setup.database_url
    if secret:
        env |= {"JWT_ENABLED": "on", "JWT_SECRET": secret}
    if setup.has_tls:
        env |= {"QUEEN_TLS_CERT": f"{directory}/cert.pem", "QUEEN_TLS_KEY": f"{directory}/key.pem"}
    return env


@contextmanager
def running(program: Path, setup: Setup) -> Iterator[Broker]:
    """Fails unless the broker exits normally, because only then does it write its profile."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        # Under root, PostgreSQL runs as another user.
        directory.chmod(0o711)
        log, url = directory / "log", directory / "url"
        secret = secrets.token_hex(32) if setup.has_tokens else None
        tls = create_certificate(directory) if setup.has_tls else None
        with log.open("w") as output:
            env = environment(setup, directory, secret)
            process = subprocess.Popen([program], env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        try:
            wait_until("the broker", lambda: process.poll() is not None or url.exists() and bool(url.read_text()))
            if process.poll() is not None:
                raise TrainingError("the broker did not start")
            yield Broker(int(url.read_text().rpartition(":")[2]), secret, tls, directory)
            process.terminate()
            if status := process.wait(TIMEOUT_S):
                raise TrainingError(f"the broker exited with status {status}")
        except (TrainingError, OSError) as error:
            raise TrainingError(f"{error}\nThe log of the broker ends with:\n{log.read_text()[-2000:]}") from error
        finally:
            # A killed broker would leave its PostgreSQL running.
            process.terminate()
            try:
                process.wait(TIMEOUT_S)
            finally:
                process.kill()
