"""Measures one row: warm-ups and two sizes, on one broker and in one client process."""

from contextlib import ExitStack
from dataclasses import dataclass, replace

from broker import BrokerMeter, Template
from client_process import ClientProcess, Command
from features import FEATURES
from harness import Broker, HarnessError
from job import Job, Outcome, generate_items, keys
from usage import Usage

from api import Api

GROWTH = 10
SIZE_MIN = 2
# The small size of a row that runs a command for each item.
COMMANDS = 10


@dataclass
class Sample:
    size: int
    client: Usage
    broker: Usage
    postgres: Usage

    @property
    def cpu_ns(self) -> int:
        return max(1, self.client.cpu_ns + self.broker.cpu_ns + self.postgres.cpu_ns)

    @property
    def item_us(self) -> float:
        return self.cpu_ns / 1000 / self.size


@dataclass
class Result:
    feature: str
    interface: str
    has_command_per_item: bool
    small: Sample
    large: Sample

    @property
    def growth(self) -> float:
        return self.large.cpu_ns / self.small.cpu_ns


def check(job: Job, outcome: Outcome) -> None:
    """Each item must have been handled exactly once."""
    if isinstance(outcome, list):
        if sorted(outcome) != sorted(keys(job.items)):
            missing = len(set(keys(job.items)) - set(outcome))
            raise HarnessError(f"got {len(outcome)} keys for {len(job.items)} items, and {missing} are missing")
    elif outcome != len(job.items):
        raise HarnessError(f"counted {outcome} of {len(job.items)} items")


def warm_ups(size: int) -> list[int]:
    """The broker's three query workers take turns, and each must connect and prepare its statements."""
    return [SIZE_MIN, SIZE_MIN, size] if size > SIZE_MIN else []


@dataclass
class Bench:
    template: Template
    commands: dict[str, Command]
    seed: int
    factor: float

    def measure(self, name: str, interface: str) -> Result:
        feature = FEATURES[name]
        has_command_per_item = interface == "cli" and feature.has_command_per_item
        size = max(SIZE_MIN, round((COMMANDS if has_command_per_item else feature.size) * self.factor))
        with ExitStack() as stack:
            broker = stack.enter_context(self.template.start(feature.settings))
            client = stack.enter_context(ClientProcess(self.commands[interface]))
            peer = stack.enter_context(ClientProcess(self.commands["peer"])) if feature.peer else None
            samples = []
            for phase, count in enumerate([*warm_ups(size), size, size * GROWTH]):
                job = Job(name, broker.url, f"{name}-{phase}", generate_items(self.seed, count))
                if peer and feature.peer:
                    peer.load(replace(job, feature=feature.peer))
                    peer.run()
                    peer.outcome()
                samples.append(sample(broker, client, job))
        return Result(name, interface, has_command_per_item, *samples[-2:])


def sample(broker: Broker, client: ClientProcess, job: Job) -> Sample:
    feature = FEATURES[job.feature]
    api = Api(broker.url)
    if feature.prepare:
        feature.prepare(api, job)
    client.load(job)
    BrokerMeter(broker).wait_until_idle()

    meter = BrokerMeter(broker)
    client_usage = client.run()
    meter.wait_until_idle()
    result = Sample(len(job.items), client_usage, meter.broker(), meter.postgres())

    outcome = client.outcome()
    if outcome is not None or not feature.read_back:
        check(job, outcome)
    if feature.read_back:
        check(job, feature.read_back(Api(broker.url), job))
    return result
