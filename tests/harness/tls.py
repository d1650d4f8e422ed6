"""Self-signed certificates."""

import ssl
import subprocess
from pathlib import Path

from .host import HOST


def create_certificate(directory: Path, key: str = "ec -pkeyopt ec_paramgen_curve:P-256") -> ssl.SSLContext:
    """Writes cert.pem and key.pem for loopback, and returns a context that trusts them.

    `key` is the argument of `openssl req -newkey`, such as `rsa:2048`.
    """
    command = f"openssl req -x509 -newkey {key} -nodes -keyout key.pem -out cert.pem -subj /CN=queen"
    # rustls rejects a server certificate that is also that of an authority.
    command += f" -addext subjectAltName=IP:{HOST} -addext basicConstraints=critical,CA:FALSE"
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
    return ssl.create_default_context(cafile=directory / "cert.pem")
