"""A signal handler can raise at any point as the block of a lock ends."""

import asyncio
import gc
import sys
from contextlib import ExitStack, contextmanager

import pytest
from harness import wait_until
from queen_rpc import Client, SyncClient
from servers import LONG
from test_locks import SHORT_TTL_S, holders

# The functions that the end of a block calls before it reaches the client's thread.
POINTS = "__exit__", "_end", "run_close"


class Interrupt(Exception):
    pass


@contextmanager
def interrupted_at(function):
    """Raises as a function of the library starts, which is where Python runs signal handlers."""

    def trace(frame, _event, _argument):
        if frame.f_code.co_name == function and "queen_rpc" in frame.f_code.co_filename:
            raise Interrupt

    sys.settrace(trace)
    try:
        with pytest.raises(Interrupt) as raised:
            yield raised
    finally:
        sys.settrace(None)


def test_interrupted_block_frees_its_lock(broker, name, recwarn):
    names, kept = [], []
    with SyncClient(broker.url) as client:

        def new_lock(limit=1):
            names.append(f"{name}-{len(names)}")
            return client.kv.lock(names[-1], ttl=SHORT_TTL_S, limit=limit, timeout=LONG)

        with client.kv.lock(name, ttl=SHORT_TTL_S, timeout=LONG) as outer:
            for function in POINTS:
                for limit in 1, 3:
                    with interrupted_at(function) as raised, new_lock(limit) as lock:
                        pass
                    kept.append((lock, raised))  # As a variable and a traceback do.
                with interrupted_at(function), ExitStack() as stack:
                    stack.enter_context(new_lock())
            gc.collect()
            wait_until(lambda: not any(holders(broker, name) for name in names))
            assert holders(broker, name) and not outer.lost
    del kept, raised
    gc.collect()
    assert not [it for it in recwarn if "_leave' was never awaited" in str(it.message)]


def test_interrupted_async_block_frees_its_lock(broker, name):
    async def main():
        async with Client(broker.url) as client:
            with interrupted_at("__aexit__"):
                async with client.kv.lock(name, ttl=SHORT_TTL_S, timeout=LONG):
                    pass
            await asyncio.to_thread(wait_until, lambda: not holders(broker, name))

    asyncio.run(main())
