"""The Python library decodes a large pop in slices."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from types import SimpleNamespace
from typing import Any

import orjson
import pytest
from harness import wait_until
from queen_rpc import Client, QueenError, SyncClient, _sliced_decoding
from queen_rpc._protocol import decode, encode
from queen_rpc._sliced_decoding import SLICE_BYTES, decode_in_slices
from servers import LONG, Broker

Patch = pytest.MonkeyPatch
RECORDS = [{"id": str(number), "name": "é" * 100} for number in range(10)]
PAYLOADS = [{"number": number, "records": RECORDS} for number in range(500)]
# Its loop stays in the first slice until the interpreter has begun to exit, and a little longer.
INTERRUPTED_PROGRAM = """
import atexit, os, signal, sys, threading, time
from queen_rpc import SyncClient, _loop_thread, _sliced_decoding

def interrupting(text):
    os.kill(os.getpid(), signal.SIGINT)
    exiting.wait()
    time.sleep(0.5)
    return slices_of(text)

signal.signal(signal.SIGINT, signal.default_int_handler)
atexit.register((exiting := threading.Event()).set)
slices_of, _sliced_decoding.slices_of = _sliced_decoding.slices_of, interrupting
_loop_thread.EXIT_TIMEOUT_S = 60
try:
    SyncClient(sys.argv[1]).ephemeral.pop(sys.argv[2], batch=1000, auto_ack=True, timeout=60)
except KeyboardInterrupt:
    pass
"""


@pytest.fixture
def parsed_sizes(monkeypatch: Patch) -> list[int]:
    sizes, loads = [], orjson.loads
    monkeypatch.setattr(orjson, "loads", lambda text: (sizes.append(len(text)), loads(text))[1])
    return sizes


def response_of(payloads: list[Any]) -> bytes:
    messages = [{"id": "e:1", "partition": "p", "payload": payload} for payload in payloads]
    return json.dumps({"queue": "q", "messages": messages, "last": 1}, separators=(",", ":")).encode()


def decoded(text: bytes) -> Any:
    async def main() -> Any:
        return await decode_in_slices(text, SimpleNamespace(loop=asyncio.get_running_loop(), closed_error=None))

    return asyncio.run(main())


def test_pops_are_parsed_in_small_pieces(broker: Broker, queue: str, parsed_sizes: list[int]) -> None:
    jobs = []
    with SyncClient(broker.url) as client:
        client.ephemeral.push_many(queue, PAYLOADS, timeout=LONG)
        client.push_many(queue, [{"payload": it, "partition": str(it["number"])} for it in PAYLOADS], timeout=LONG)
        parsed_sizes.clear()
        assert [it["payload"] for it in client.ephemeral.pop(queue, batch=len(PAYLOADS), timeout=LONG)] == PAYLOADS
        client.work(queue, lambda job: jobs.append(job.payload), concurrency=256)
        wait_until(lambda: len(jobs) == len(PAYLOADS))
    assert sorted(jobs, key=lambda it: it["number"]) == PAYLOADS
    assert max(parsed_sizes) < _sliced_decoding.SLICED_BYTES_MIN


@pytest.mark.parametrize("auto_ack", [False, True])
def test_pop_that_is_cancelled_between_slices_delivers_nothing(
    broker: Broker, name: str, monkeypatch: Patch, auto_ack: bool
) -> None:
    async def main() -> list[Any]:
        slices_of = _sliced_decoding.slices_of

        def cancelling(text: bytes) -> Iterator[None]:
            asyncio.get_running_loop().call_soon(pop.cancel)
            return slices_of(text)

        monkeypatch.setattr(_sliced_decoding, "slices_of", cancelling)
        async with Client(broker.url) as client:
            await client.ephemeral.push_many(name, PAYLOADS, timeout=LONG)
            options = {"batch": len(PAYLOADS), "auto_ack": auto_ack, "wait": LONG}
            pop = asyncio.create_task(client.ephemeral.pop(name, **options))
            await asyncio.wait([pop])
            assert pop.cancelled()
            # A waiting pop can end with the first message that is back.
            messages = []
            while len(messages) < len(PAYLOADS) and (popped := await client.ephemeral.pop(name, **options)):
                messages += popped
            return messages

    assert [(it["payload"], it["attempts"]) for it in asyncio.run(main())] == [(it, 1) for it in PAYLOADS]


def fill(broker: Broker, queue: str) -> None:
    with SyncClient(broker.url) as client:
        client.ephemeral.push_many(queue, PAYLOADS, timeout=LONG)


def assert_given_back(broker: Broker, queue: str) -> None:
    messages: list[Any] = []
    with SyncClient(broker.url) as client:
        while len(messages) < len(PAYLOADS):
            assert (popped := client.ephemeral.pop(queue, batch=len(PAYLOADS), auto_ack=True, wait=LONG))
            messages += popped
    assert [(it["payload"], it["attempts"]) for it in messages] == [(it, 1) for it in PAYLOADS]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_pop_delivers_nothing_if_its_connection_ends_between_slices(
    broker: Broker, name: str, monkeypatch: Patch, is_cancelled: bool
) -> None:
    """The end of `asyncio.run` cancels the tasks in any order. Here, that of the connection is the first."""

    async def main() -> None:
        client, slices_of = Client(broker.url), _sliced_decoding.slices_of

        def ending(text: bytes) -> Iterator[None]:
            client._connection().task.cancel()
            if is_cancelled:
                asyncio.get_running_loop().call_soon(pop.cancel)
            return slices_of(text)

        with monkeypatch.context() as patch, pytest.raises(asyncio.CancelledError if is_cancelled else QueenError):
            patch.setattr(_sliced_decoding, "slices_of", ending)
            pop = asyncio.create_task(client.ephemeral.pop(name, batch=len(PAYLOADS), auto_ack=True, timeout=LONG))
            await pop

    fill(broker, name)
    asyncio.run(main())
    assert_given_back(broker, name)


def test_interrupted_pop_delivers_nothing_if_the_process_exits_without_close(broker: Broker, name: str) -> None:
    fill(broker, name)
    subprocess.run([sys.executable, "-c", INTERRUPTED_PROGRAM, broker.url, name], check=True, timeout=4 * LONG)
    assert_given_back(broker, name)


def test_payload_that_resembles_messages_arrives_intact(broker: Broker, name: str) -> None:
    payloads = [json.loads(response_of(PAYLOADS[:100]))] * 3
    with SyncClient(broker.url) as client:
        client.ephemeral.push_many(name, payloads, timeout=LONG)
        assert [it["payload"] for it in client.ephemeral.pop(name, batch=3, timeout=LONG)] == payloads


def test_results_of_acks_may_precede_the_messages() -> None:
    text = b'{"results":[{"id":"e:0","outcome":"acked"}],' + response_of(PAYLOADS)[1:]
    assert decoded(text) == decode(text)


def test_long_integer_is_exact_at_the_end_of_any_slice() -> None:
    for padding in range(SLICE_BYTES - 140, SLICE_BYTES - 50):
        text = response_of([["x" * padding, 2**64 + 1], *PAYLOADS[:20]])
        assert decoded(text) == decode(text)


def test_busy_loop_does_not_delay_each_slice(monkeypatch: Patch) -> None:
    """A slice takes one tick of this clock, and an iteration of the loop a thousand."""
    ticks, iterations = count(), []

    async def main() -> None:
        connection = SimpleNamespace(loop=asyncio.get_running_loop(), closed_error=None)
        decoding = asyncio.create_task(decode_in_slices(response_of(PAYLOADS), connection))
        while not decoding.done():
            iterations.append(None)
            await asyncio.sleep(0)

    monkeypatch.setattr(_sliced_decoding, "monotonic", lambda: next(ticks) + 1000 * len(iterations))
    asyncio.run(main())
    assert 1 < len(iterations) < 10


def test_large_value_is_checked_for_nan_without_the_slow_encoder(monkeypatch: Patch) -> None:
    with pytest.raises(ValueError, match="Out of range"):
        encode([*PAYLOADS, float("nan")])
    monkeypatch.delattr(json, "dumps")
    assert encode([*PAYLOADS, None]).endswith(b"null]")
