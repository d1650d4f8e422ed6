import os
import subprocess

import pytest
from queen_rpc import SyncClient


@pytest.fixture
def queen_url():
    """Starts an empty broker for one test."""
    reader, writer = os.pipe()
    settings = {"PORT": "0", "QUEEN_DURABLE": "off", "QUEEN_READY_FILE": f"/dev/fd/{writer}"}
    settings |= {"QUEEN_SHARDS": "1", "QUEEN_PIN": "off", "PATH": os.environ["PATH"]}
    program = os.getenv("QUEEN_BROKER", "queen")
    with subprocess.Popen([program], env=settings, pass_fds=[writer]) as broker:
        os.close(writer)
        try:
            with open(reader) as ready:
                url = ready.readline().strip()
            assert url, "the broker did not start"
            yield url
        finally:
            # Unlike kill(), this lets the broker stop its embedded PostgreSQL server.
            broker.terminate()


@pytest.fixture
def client(queen_url):
    with SyncClient(queen_url) as client:
        yield client
