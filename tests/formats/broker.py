"""Runs a broker of any release on a data directory, and sends requests to it."""

import subprocess

import harness
from harness import Http, free_port, token

JWT_SECRET = "s" * 32


def has_fields(actual, expected):
    """Tests for equality, except that objects may have additional fields."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        return all(key in actual and has_fields(actual[key], value) for key, value in expected.items())
    if isinstance(expected, list) and isinstance(actual, list):
        return len(actual) == len(expected) and all(map(has_fields, actual, expected))
    return actual == expected


def admin_token(tenant):
    return token(JWT_SECRET, sub="producer", role="admin", **({"tenant": tenant} if tenant else {}))


class Broker(harness.Broker):
    """A broker with embedded PostgreSQL. It requires tokens, so that it stores a producer."""

    def __init__(self, program, directory, settings):
        self.data_dir = directory / "data"
        self.spool_dir = self.data_dir / "spool"
        # The oldest releases cannot report their port, and the others are durable by default.
        own = {"PORT": free_port(), "QUEEN_READY_FILE": None, "QUEEN_DURABLE": None, "QUEEN_DATA_DIR": self.data_dir}
        own |= {"QUEEN_SHARDS": 2, "JWT_ENABLED": "true", "JWT_SECRET": JWT_SECRET}
        super().__init__(program, settings | own)

    def start(self):
        """Does not wait, because a broker may be expected to refuse the database."""
        self.spawn()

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


class Client(Http):
    """Acts for a tenant. `None` is the default tenant, or the operator."""

    def __init__(self, broker, tenant):
        super().__init__(broker.url, {"authorization": f"Bearer {admin_token(tenant or '*')}"})
        self.tenant = tenant
        self.has_wildcard_claim = not tenant
        if tenant:
            self.headers["x-queen-tenant"] = tenant

    def request(self, *arguments):
        response = super().request(*arguments)
        # A release that rejects the claim "*" gives all tenants to an admin without a claim.
        if response.status == 401 and self.has_wildcard_claim:
            self.has_wildcard_claim = False
            self.headers["authorization"] = f"Bearer {admin_token(None)}"
            return self.request(*arguments)
        return response
