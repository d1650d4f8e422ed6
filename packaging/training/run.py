"""The state that the workloads of one broker share."""

import math
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from itertools import islice
from random import Random

from harness import Broker, HarnessError
from payloads import Payloads

from clients import EventStream, Http, Session

WORDS = "orders mail thumbnails events billing.invoices audit-log inbox search_index notifications tx".split()


@dataclass
class Run:
    broker: Broker
    random: Random
    payloads: Payloads
    scale: float
    serial: Iterator[int]
    # Closes the connections after each workload.
    connections: ExitStack = field(default_factory=ExitStack)

    def times(self, repeats: int) -> range:
        return range(math.ceil(repeats * self.scale))

    def connection_count(self, number: int) -> int:
        """With tiny counts, the handshakes would take most of the time."""
        return number if self.scale >= 0.01 else min(number, 2)

    def name(self) -> str:
        """Returns a new name for a queue, partition, group or key. Most are short, and some have a UUID's length."""
        suffix = f"-{self.random.getrandbits(128):032x}" if self.random.random() < 0.15 else ""
        return f"{self.random.choice(WORDS)}-{next(self.serial)}{suffix}"

    def clients(self, number: int) -> list[Http]:
        """Opens connections with different headers."""
        kinds = islice(self.serial, self.connection_count(number))
        return [self.connections.enter_context(closing(Http(self.broker, kind))) for kind in kinds]

    def event_stream(self, topic: str) -> EventStream:
        stream = self.connections.enter_context(closing(EventStream(self.broker, next(self.serial))))
        stream.subscribe(topic)
        return stream

    def session(self) -> Session:
        return self.connections.enter_context(closing(Session(self.broker)))


def expect(condition: bool, response: object) -> None:
    """For the failures that a response reports in its body."""
    if not condition:
        raise HarnessError(f"unexpected response: {str(response)[:500]}")
