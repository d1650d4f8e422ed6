"""A network on which the links between brokers can be cut.

Each broker has a network namespace. The private namespace in which run.sh starts this process
routes between them, so a rule here drops packets without telling either broker. The clients still
reach every broker. The brokers reach PostgreSQL through its Unix socket, two of them by a relay
that can be frozen.
"""

import os
import signal
import subprocess
from pathlib import Path


def ip(arguments):
    subprocess.run(["ip", *arguments.split()], check=True)


class Loopback:
    """For a run without link faults, which needs no namespaces."""

    def address(self, index):
        return "127.0.0.1"

    def command_prefix(self, index):
        return []

    def database_directory(self, index):
        return os.environ["PG_HOST"]

    def close(self):
        pass


class RoutedNetwork:
    def __init__(self):
        # Keeps the names of the namespaces private.
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        for index in range(3):
            host, gateway = f"host{index}", f"10.0.{index}.1"
            ip(f"netns add {host}")
            ip(f"link add name {host} up type veth peer name eth0 netns {host}")
            ip(f"address add {gateway}/24 dev {host}")
            for device in ["lo", "eth0"]:
                ip(f"-n {host} link set {device} up")
            ip(f"-n {host} address add {self.address(index)}/24 dev eth0")
            ip(f"-n {host} route add default via {gateway}")
        self.rules = []
        self.relays = {index: self.start_relay(index) for index in [1, 2]}

    def start_relay(self, index):
        Path(self.database_directory(index)).mkdir()
        listener, server = (f"{self.database_directory(each)}/.s.PGSQL.5432" for each in [index, 0])
        return subprocess.Popen(
            ["socat", "-lf", os.devnull, f"UNIX-LISTEN:{listener},fork", f"UNIX-CONNECT:{server}"],
            start_new_session=True,
        )

    def database_directory(self, index):
        return f"/run/relay{index}" if index else os.environ["PG_HOST"]

    def cut_database(self, index):
        os.killpg(self.relays[index].pid, signal.SIGSTOP)

    def close(self):
        for relay in self.relays.values():
            os.killpg(relay.pid, signal.SIGKILL)

    def address(self, index):
        return f"10.0.{index}.2"

    def command_prefix(self, index):
        return ["nsenter", f"--net=/run/netns/host{index}"]

    def cut(self, first, second):
        for source, target in [(first, second), (second, first)]:
            self.rules.append(f"from {self.address(source)} to {self.address(target)} blackhole")
            ip(f"rule add {self.rules[-1]}")

    def heal(self):
        for relay in self.relays.values():
            os.killpg(relay.pid, signal.SIGCONT)
        while self.rules:
            ip(f"rule delete {self.rules.pop()}")
