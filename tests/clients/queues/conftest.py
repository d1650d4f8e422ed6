import uuid
from contextlib import ExitStack, closing

import pytest
from remote import LIBRARIES, RemoteClient
from servers import Proxy, cluster


@pytest.fixture(scope="session")
def servers():
    with cluster(1, QUEEN_KV_MAX_BYTES="50000") as (postgres, [broker]):
        yield postgres, broker


@pytest.fixture
def postgres(servers):
    return servers[0]


@pytest.fixture
def broker(servers):
    servers[1].wait_until_healthy()
    return servers[1]


@pytest.fixture
def proxy(broker):
    with closing(Proxy(broker)) as proxy:
        yield proxy
        assert not proxy.pending_loss, "the response that was to be lost never came"


@pytest.fixture(params=LIBRARIES)
def connect(request, proxy):
    """Starts a client, which takes its settings from the environment."""
    with ExitStack() as stack:

        def connect(**env):
            client = RemoteClient(request.param, {"QUEEN_URL": proxy.url} | env)
            stack.callback(client.kill)
            return client

        yield connect


@pytest.fixture
def client(connect):
    return connect()


@pytest.fixture
def name():
    """An unused name for a queue or namespace."""
    return uuid.uuid4().hex


@pytest.fixture
def queue(broker, name):
    """A durable queue without retries, where a retry that is spent by mistake leaves a dead letter."""
    broker.configure(f"{name}-jobs", retryLimit=0, retryDelay=0)
    return f"{name}-jobs"
