"""What is measured. Each row returns the report of `queen bench`, and the rate that the other work reached."""

import os
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

from harness import HOST, TIMEOUT_S, HarnessError
from rig import HAS_REAL_TIME, OTHER_CPUS, interrupt

SESSIONS = 1000
SERVICES = 50
HANDSHAKES = 200
FAN_OUT = f"fan-out -t 1 -c 1 --queues 1 --subscribers {SESSIONS}"


def calls(broker, seconds):
    return broker.measure(f"request -t 1 -c 1 --queues 1 --payload-bytes 64 --in-flight 256 --rate 2000 -d {seconds}s")


def calls_beside(broker, seconds, action, interval_s):
    """Returns the report of the calls, and how often per second `action` ran meanwhile."""

    def repeat():
        os.sched_setaffinity(0, OTHER_CPUS)
        if not HAS_REAL_TIME:
            os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        start_s, count = time.monotonic(), 0
        while count == 0 or not caller.done():
            action()
            count += 1
            time.sleep(max(0, start_s + count * interval_s - time.monotonic()))
        return count / (time.monotonic() - start_s)

    with ThreadPoolExecutor() as pool:
        caller = pool.submit(calls, broker, seconds)
        rate = pool.submit(repeat).result()
        return caller.result(), rate


def alone(broker, seconds):
    return calls(broker, seconds), 0


def beside_bench(arguments, connections, broker, seconds):
    with broker.background(f"{arguments} -d 1h", connections) as load:
        return calls(broker, seconds), interrupt(load)["messagesPerSecond"]


def beside_scrapes(path, broker, seconds):
    def scrape():
        broker.server.http.fetch("GET", path)

    # The calls give each service its series. A scrape affects p99 only if it is this frequent.
    with broker.background(f"request -t 1 -c {SERVICES} --queues 1 --rate 100 -d 1h", 2 * SERVICES):
        time.sleep(0.5)
        return calls_beside(broker, seconds, scrape, 0.05) if path else alone(broker, seconds)


def beside_handshakes(broker, seconds):
    context = ssl.create_default_context(cafile=broker.certificate)

    def burst():
        with ExitStack() as stack:
            clients = []
            for _ in range(HANDSHAKES):
                incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
                tls = context.wrap_bio(incoming, outgoing, server_hostname=HOST)
                with suppress(ssl.SSLWantReadError):
                    tls.do_handshake()
                connection = stack.enter_context(socket.create_connection((HOST, broker.server.port), TIMEOUT_S))
                clients.append((connection, outgoing.read()))
            # Prepared hellos arrive faster than the broker can sign its responses, the costly step.
            for connection, hello in clients:
                connection.sendall(hello)
            if not all(connection.recv(1 << 16).startswith(b"\x16") for connection, _ in clients):
                raise HarnessError("the broker rejected a TLS handshake")

    report, rate = calls_beside(broker, seconds, burst, 1)
    return report, rate * HANDSHAKES


def beside_disconnects(broker, seconds):
    """Kills one process per second, each with its own workers."""
    seconds = min(seconds, 5)
    workers = f"request -t 1 -c 1 --queues 1 --workers {SESSIONS} --rate 1 -d 1h"
    with ExitStack() as stack:
        processes = [stack.enter_context(broker.background(workers, SESSIONS)) for _ in range(seconds)]

        def disconnect():
            if processes:
                time.sleep(0.5)
                processes.pop().kill()

        report, _ = calls_beside(broker, seconds, disconnect, 1)
        return report, (seconds - len(processes)) * SESSIONS / seconds


def fan_out_rate(in_flight, broker, seconds):
    """The subscribers can be slower than the shard, so the second result does not depend on their speed."""
    before_s = broker.shard_cpu_s()
    report = broker.measure(f"{FAN_OUT} --in-flight {in_flight} -d {seconds}s", is_urgent=False)
    return report, report["messages"] / (broker.shard_cpu_s() - before_s)


MANY_SHARDS = {"QUEEN_SHARDS": "24", "QUEEN_PIN": "off"}
TLS = {"QUEEN_TLS_CERT": "cert.pem", "QUEEN_TLS_KEY": "key.pem"}
NO_POLLING = {"QUEEN_SPIN_US": "0"}
DURABLE_LOAD = "push-pop -c 4 --queues 1 --rate 33000"

# The function, the broker's settings, and the unit of the function's second result.
ROWS = {
    "alone": (alone, {}, ""),
    "fan-out": (partial(beside_bench, f"{FAN_OUT} --rate 20", SESSIONS), {}, "publishes/s"),
    "durable": (partial(beside_bench, DURABLE_LOAD, 8), {"QUEEN_DURABLE": "on"}, "messages/s"),
    "disconnect": (beside_disconnects, {}, "disconnects/s"),
    "scrape-alone": (partial(beside_scrapes, None), MANY_SHARDS, ""),
    "scrape": (partial(beside_scrapes, "/metrics/prometheus"), MANY_SHARDS, "scrapes/s"),
    "tls-alone": (alone, TLS, ""),
    "tls": (beside_handshakes, TLS, "handshakes/s"),
    "publish-rate-1": (partial(fan_out_rate, 1), NO_POLLING, "publishes per shard CPU second"),
    "publish-rate-16": (partial(fan_out_rate, 16), NO_POLLING, "publishes per shard CPU second"),
}
