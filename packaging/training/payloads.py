"""Random JSON of many shapes and sizes. The benchmarks have payloads of their own, which must not be used here."""

import json
import string
from random import Random

KEYS = (
    "id type at user email total currency items sku quantity status url ok note lat lon meta version v x y text"
    " createdAt customer_id trace_id retries labels amount description"
).split()
LETTERS = string.ascii_letters + string.digits + "    -_./:"
RARE = ['"', "\\", "\n", "\t", "é", "ü", "€", "東京", "😀"]


class Payloads:
    """Pools of encoded payloads, because generating one takes longer than the broker takes to store it."""

    def __init__(self, random: Random, pool_length: int) -> None:
        self._random = random
        self._letters = "".join(random.choices(LETTERS, k=1 << 16))
        self._small = [self._payload(20, 700) for _ in range(pool_length)]
        self._large = [self._payload(1000, 40_000) for _ in range(pool_length // 20 + 1)]

    def choose(self, count: int, large_share: float = 0.003) -> list[bytes]:
        random = self._random
        return [random.choice(self._large if random.random() < large_share else self._small) for _ in range(count)]

    def encode(self, value: object) -> bytes:
        """Encodes like JavaScript, Go and Rust, or less often like Python's default."""
        if self._random.random() < 0.2:
            return json.dumps(value).encode()
        return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()

    def _payload(self, bytes_min: int, bytes_max: int) -> bytes:
        size = int(bytes_min * (bytes_max / bytes_min) ** self._random.random())
        shape = self._random.random()
        if shape < 0.05:
            return self.encode(self._text(size))
        if shape < 0.15:
            return self.encode({"type": self._text(6), "data": self._text(size)})
        if shape < 0.2:
            return self.encode([self._number() for _ in range(size // 8)])
        if shape < 0.6 and size < 1000:
            return self.encode(self._object(size // 28 + 1, depth=2))
        return self.encode(self._object(2, depth=0) | {"rows": [self._object(4, depth=1) for _ in range(size // 90)]})

    def _object(self, fields: int, depth: int) -> dict[str, object]:
        return {key: self._value(depth) for key in self._random.sample(KEYS, min(fields, len(KEYS)))}

    def _value(self, depth: int) -> object:
        kind = self._random.random()
        if kind < 0.4:
            return self._text(int(self._random.expovariate(1 / 12)))
        if kind < 0.7:
            return self._number()
        if kind < 0.85 or depth == 0:
            return self._random.choice([True, False, None])
        if kind < 0.94:
            return [self._value(depth - 1) for _ in range(self._random.randrange(4))]
        return self._object(self._random.randrange(4), depth - 1)

    def _number(self) -> float:
        if self._random.random() < 0.7:
            return self._random.randrange(10 ** self._random.randrange(1, 14))
        return round(self._random.uniform(-100, 1000), self._random.randrange(1, 7))

    def _text(self, length: int) -> str:
        start = self._random.randrange(len(self._letters) - length)
        text = self._letters[start : start + length]
        if self._random.random() < 0.05:
            return text[: length // 2] + self._random.choice(RARE) + text[length // 2 :]
        return text
