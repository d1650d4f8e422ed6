"""The input of one measurement, which is the same for every interface."""

import random
import string
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypedDict, TypeVar

T = TypeVar("T")

# The operations that a client has in progress, and the slots of a worker.
CONCURRENCY = 16
BATCH = 500
# Outlasts every row. It is also the longest timeout of a call over HTTP.
LONG_S = 300
# Includes characters that JSON escapes, and each length of UTF-8.
TEXT = string.ascii_letters * 3 + string.digits + '    "\\\n/éß日本🙂'

# The keys of the items that a row has handled, their number, or None if the feature reads them back.
Outcome = list[str] | int | None


class Item(TypedDict):
    """Also the payload of a message, so that its key identifies it."""

    key: str
    partition: str
    amount: int
    tags: list[str]
    text: str


@dataclass
class Job:
    feature: str
    url: str
    # Of the queue, service, topic or namespace. Each job has its own.
    name: str
    items: list[Item]

    def name_of(self, item: Item) -> str:
        """For the features that have a queue, service or topic for each item."""
        return f"{self.name}.{item['key']}"

    def key_of(self, name: str) -> str:
        return name.removeprefix(f"{self.name}.")


def generate_items(seed: int, count: int) -> list[Item]:
    """Keys are unique and unordered. A few partitions are large, and most are small. So are the texts."""
    generator = random.Random(f"{seed} {count}")
    text = "".join(generator.choices(TEXT, k=8192))

    def item(index: int) -> Item:
        start = generator.randrange(4096)
        return {
            "key": f"{generator.getrandbits(generator.randint(16, 64)):x}-{index}",
            "partition": f"p{int(count / 20 * generator.random() ** 2)}",
            "amount": generator.randint(1, 10 ** generator.randint(1, 6)),
            "tags": generator.sample(["new", "gift", "bulk", "export"], generator.randint(0, 3)),
            "text": text[start : start + int(generator.lognormvariate(4, 1)) % 4096],
        }

    return [item(index) for index in range(count)]


def batches(values: Sequence[T], size: int = BATCH) -> Iterator[Sequence[T]]:
    return (values[start : start + size] for start in range(0, len(values), size))


def keys(payloads: Sequence[Any]) -> list[str]:
    return [payload["key"] for payload in payloads]
