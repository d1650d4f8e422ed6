import os
import subprocess
import tempfile
from contextlib import contextmanager

import pytest
from queen_rpc import SyncClient


@contextmanager
def start_broker(**settings):
    reader, writer = os.pipe()
    settings |= {"PORT": "0", "QUEEN_READY_FILE": f"/dev/fd/{writer}"}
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
def queen_url():
    """Starts an empty broker without a database for one test."""
    with start_broker(QUEEN_DURABLE="off") as url:
        yield url


@pytest.fixture
def client(queen_url):
    with SyncClient(queen_url) as client:
        yield client


@pytest.fixture(scope="session")
def durable_url():
    """Starts one broker with an embedded PostgreSQL server for all tests."""
    # Under root, PostgreSQL runs as another user, which cannot enter pytest's tmp_path.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        os.chmod(directory, 0o701)
        with start_broker(QUEEN_DURABLE="on", QUEEN_DATA_DIR=directory) as url:
            yield url
