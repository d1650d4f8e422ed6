"""Measures pushes and acks with one shard and one load generator on each CPU.

A placement is a function that returns the shard which owns a connection's queue. Its arguments are the connection's
shard, the connection's number in the broker, and the shard count.
"""

import time
from itertools import count
from statistics import mean

from harness import HOST, HarnessError

CONNECTIONS_PER_CPU = 32
# Short enough for the warm-up to fill the queues.
QUEUE_LENGTH = 100
# The request and the response.
FRAMES_PER_CROSSING = 2


def own_shard(shard, _connection, _shards):
    return shard


def any_shard(_shard, connection, shards):
    return connection % shards


def other_shard(shard, connection, shards):
    return (shard + 1 + connection % (shards - 1)) % shards if shards > 1 else shard


def owner(queue, shards):
    """Repeats `owner` of src/ephemeral/routing.rs, for the default tenant and partition."""
    digest = 0xCBF29CE484222325
    for byte in (1).to_bytes(16, "little") + len(queue).to_bytes(8, "little") + f"{queue}Default".encode():
        digest = (digest ^ byte) * 0x100000001B3 % 2**64
    digest = (digest ^ (digest >> 32)) * 0x9E3779B97F4A7C15 % 2**64
    return digest * shards >> 64


def prepare_generators(server, cpus, placement, connections):
    """Declares a queue for each connection, and yields the generator of each shard."""
    names = (f"jobs-{number:06}" for number in count())
    for shard, cpu in enumerate(cpus):
        queues = []
        for connection in range(shard * connections, (shard + 1) * connections):
            wanted = placement(shard, connection, len(cpus))
            queues.append(next(name for name in names if owner(name, len(cpus)) == wanted))
            server.declare_drop_oldest(queues[-1], QUEUE_LENGTH)
        yield {"cpu": cpu, "address": f"{HOST}:{server.port}", "shard": shard, "queues": queues}


def rates(servers, duration_s):
    """Returns the requests, frames between cores and CPU ns of all servers, each per second."""

    def sample(server):
        return *server.core_totals("requests", "hops"), server.cpu_ns(), time.monotonic()

    starts = list(map(sample, servers))
    time.sleep(duration_s)
    by_server = []
    for server, start in zip(servers, starts):
        *growths, elapsed_s = (after - before for before, after in zip(start, sample(server)))
        by_server.append([growth / elapsed_s for growth in growths])
    return list(map(sum, zip(*by_server)))


def measure(run, placement, pipeline, acked_batch):
    """Returns the requests per second, and the brokers' CPU time per request in us."""
    with run.system.start() as servers:
        generators = []
        for server, cpus in zip(servers, run.system.cpu_lists):
            generators += prepare_generators(server, cpus, placement, run.scaled(CONNECTIONS_PER_CPU))
        generators = [each | {"pipeline": pipeline, "acked_batch": acked_batch} for each in generators]
        with run.waiting("push-on-each-cpu", servers[0].url(), len(generators), generators=generators):
            time.sleep(0.2 * run.duration_s)
            requests, frames, cpu_ns = rates(servers, run.duration_s)
    shards = len(generators) // len(servers)
    expected = mean(owner(queue, shards) != each["shard"] for each in generators for queue in each["queues"])
    crossed = frames / FRAMES_PER_CROSSING / requests
    # In a tiny round, the scrapes and the pushes in progress are a larger share of the requests.
    tolerance = 0.2 if run.is_tiny else 0.02
    # The pushes of a pipeline may share their frames.
    if not (expected - tolerance) / pipeline <= crossed <= expected + tolerance:
        raise HarnessError(f"{crossed:.0%} of the requests crossed shards instead of {expected:.0%}")
    return requests, cpu_ns / requests / 1000
