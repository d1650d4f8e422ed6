"""Runs a broker of any release on a data directory, and sends requests to it."""

import base64
import hmac
import json
import os
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request

JWT_SECRET = "s" * 32
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_for(description, condition):
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.05)
    return result


def has_fields(actual, expected):
    """Tests for equality, except that objects may have additional fields."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        return all(key in actual and has_fields(actual[key], value) for key, value in expected.items())
    if isinstance(expected, list) and isinstance(actual, list):
        return len(actual) == len(expected) and all(map(has_fields, actual, expected))
    return actual == expected


def admin_token(tenant):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    claims = {"sub": "producer", "role": "admin", "exp": int(time.time()) + 3600}
    parts = [{"alg": "HS256", "typ": "JWT"}, claims | ({"tenant": tenant} if tenant else {})]
    signed = b".".join(encode(json.dumps(part).encode()) for part in parts)
    return (signed + b"." + encode(hmac.digest(JWT_SECRET.encode(), signed, "sha256"))).decode()


class Broker:
    """A broker process with embedded PostgreSQL. It requires tokens, so that it stores a producer."""

    def __init__(self, executable, directory, settings):
        # Under root, PostgreSQL runs as another user.
        directory.chmod(0o755)
        self.executable = executable
        self.data_dir = directory / "data"
        self.spool_dir = self.data_dir / "spool"
        self.log = directory / "log"
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        self.url = f"http://127.0.0.1:{port}"
        self.env = settings | {
            "PATH": os.environ["PATH"],
            "PORT": str(port),
            "QUEEN_BIND_ADDR": "127.0.0.1",
            "QUEEN_PIN": "off",
            "QUEEN_SHARDS": "2",
            "QUEEN_DATA_DIR": str(self.data_dir),
            "JWT_ENABLED": "true",
            "JWT_SECRET": JWT_SECRET,
        }

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, error, *_):
        self.stop()
        if error:
            sys.stderr.write(self.log.read_text())

    def start(self):
        with self.log.open("w") as log:
            self.process = subprocess.Popen([self.executable], env=self.env, stdout=log, stderr=log)

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def wait_until_ready(self):
        def is_ready():
            try:
                return Client(self, None).send("GET", "/health")[1].get("database") == "connected"
            except urllib.error.URLError:
                return False

        wait_for("the database", is_ready)

    def run_tool(self, tool, *arguments):
        """Returns the output of a PostgreSQL client program for the embedded database."""
        socket_dir = (self.data_dir / "cluster/postmaster.pid").read_text().splitlines()[4]
        return subprocess.check_output([tool, "-h", socket_dir, "-U", "queen", "-d", "postgres", *arguments], text=True)

    def query(self, sql):
        return self.run_tool("psql", "-XAt", "-c", sql).strip()

    def schema_version(self):
        """Returns 0 for the prototype, which came before 0.1.0."""
        if self.query("SELECT to_regclass('queen.migration')"):
            return 0
        return int(self.query("SELECT max(version) FROM queen.schema_version"))


class Client:
    """Acts for a tenant. `None` is the default tenant, or the operator."""

    def __init__(self, broker, tenant):
        self.url = broker.url
        self.tenant = tenant
        self.has_wildcard_claim = not tenant
        self.headers = {"authorization": f"Bearer {admin_token(tenant or '*')}"}
        if tenant:
            self.headers["x-queen-tenant"] = tenant

    def send(self, method, path, body=None):
        url = self.url + (path if path.startswith("/") else f"/api/v1/{path}")
        data = None if body is None else json.dumps(body).encode()
        try:
            response = OPENER.open(urllib.request.Request(url, data, self.headers, method=method), timeout=60)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            # A release that rejects the claim "*" gives all tenants to an admin without a claim.
            if response.status == 401 and self.has_wildcard_claim:
                self.has_wildcard_claim = False
                self.headers["authorization"] = f"Bearer {admin_token(None)}"
                return self.send(method, path, body)
            return response.status, json.loads(response.read() or "null")

    def call(self, method, path, body=None):
        status, response = self.send(method, path, body)
        assert status < 300, f"{method} {path}: {status} {response}"
        return response
