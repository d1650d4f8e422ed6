"""Locks. The drivers' `hold_lock` runs a block until `end_block`, or until the lock is lost, and returns the token."""

import asyncio
import signal
import threading

import pytest
from harness import wait_until
from queen_rpc import Client, QueenError, SyncClient
from remote import RemoteError, Writes
from servers import LONG

TTL_S = 3600
# The shortest with which a busy machine still renews a lock in time.
SHORT_TTL_S = 6


def holders(broker, name):
    return broker.api("POST", "locks", {"operations": [{"op": "get", "name": name}]})["results"][0]["holders"]


def acquire(broker, name):
    operation = {"op": "acquire", "name": name, "owner": "other", "ttlSeconds": TTL_S}
    return broker.api("POST", "locks", {"operations": [operation]})["results"][0]["acquired"]


def delete(broker, name):
    broker.api("DELETE", f"kv/queen-locks/{name}%230")


def hold(client, name, **options):
    client.logs.clear()
    block = client.hold_lock.begin(name, **{"ttl": TTL_S} | options)
    wait_until(lambda: f"holding {name}" in client.logs or block.done())
    return block


def end(client, name, block, error=None):
    client.end_block(name, error)
    return block.result(LONG)


def fails(block, code):
    return str(block.exception(LONG)).startswith(code)


def test_lock_has_one_holder_until_its_block_ends(connect, broker, proxy, name):
    first, second = connect(), connect()
    block = hold(first, name)
    assert fails(hold(second, name), "lock_held")
    assert fails(hold(second, name, wait=0.1), "lock_held")
    requests = proxy.count("/locks")
    waiting = second.hold_lock.begin(name, ttl=TTL_S, wait=LONG)
    wait_until(lambda: proxy.count("/locks") > requests + 1)
    assert not second.logs
    token = end(first, name, block)
    second.wait_for_log("holding")
    assert end(second, name, waiting) > token
    assert holders(broker, name) == []


def test_block_that_raises_releases_its_lock(client, broker, name):
    with pytest.raises(RemoteError, match="out of stock"):
        end(client, name, hold(client, name), "out of stock")
    assert holders(broker, name) == []


def test_semaphore_releases_its_own_slot(client, broker, name):
    assert acquire(broker, name)
    block = hold(client, name, limit=2)
    assert len(holders(broker, name)) == 2
    end(client, name, block)
    assert [holder["owner"] for holder in holders(broker, name)] == ["other"]


def test_invalid_lock_is_rejected(client, name):
    assert fails(hold(client, name, ttl=0), "invalid")
    assert fails(hold(client, "a#b"), "locks_bad_request")


def test_lost_response_of_acquire_or_release_changes_no_outcome(client, broker, proxy, name):
    proxy.lose_response("/locks")
    block = hold(client, name, limit=2)
    [holder] = holders(broker, name)
    proxy.lose_response("/locks", then=lambda: acquire(broker, name))
    assert end(client, name, block) == holder["token"]
    assert [holder["owner"] for holder in holders(broker, name)] == ["other"]


def test_acquire_whose_every_response_is_lost_is_released(client, broker, proxy, name):
    client.kv.get(name, "key")
    proxy.held_response = b'"acquired":true'
    block = client.hold_lock.begin(name, ttl=TTL_S, timeout=SHORT_TTL_S)
    assert fails(block, "outcome_unknown") and holders(broker, name)
    proxy.held_response = b""
    wait_until(lambda: not holders(broker, name))
    assert client.logs == []


def test_wait_outlasts_an_outage(client, broker, proxy, name):
    client.kv.get(name, "key")
    proxy.blocked = "/locks"
    block = client.hold_lock.begin(name, ttl=TTL_S, wait=LONG, timeout=1)
    # With its backoff, one request cannot make this many attempts within its timeout.
    wait_until(lambda: proxy.count("/locks") > 12 or block.done())
    proxy.blocked = None
    wait_until(lambda: f"holding {name}" in client.logs or block.done())
    assert not block.done()
    end(client, name, block)
    assert holders(broker, name) == []


def test_lock_is_renewed_despite_a_lost_response(client, broker, proxy, name):
    proxy.lose_response("/locks", b'"renewed"')
    block = hold(client, name, ttl=SHORT_TTL_S)
    wait_until(lambda: proxy.count("/locks") >= 6 or block.done())
    assert not acquire(broker, name)
    end(client, name, block)
    assert holders(broker, name) == []


def test_token_from_a_lost_response_is_recovered_for_commit_and_release(client, broker, name):
    block = hold(client, name)
    [holder] = holders(broker, name)
    # The client cannot tell this from a renewal of its own that arrives late.
    broker.api(
        "POST", "locks", {"operations": [{"op": "renew", "name": name, "token": holder["token"], "ttlSeconds": TTL_S}]}
    )
    assert client.commit_in_block(name, Writes().incr(name, "key", ttl=TTL_S).push(name, 1)) is True
    end(client, name, block)
    assert (holders(broker, name), broker.value(name, "key")) == ([], 1)


def test_commit_follows_the_rules_for_lost_responses(client, broker, proxy, name):
    block = hold(client, name)
    counting = Writes().incr(name, "key", ttl=TTL_S)
    proxy.lose_response("/transaction")
    with pytest.raises(RemoteError, match="^outcome_unknown"):
        client.commit_in_block(name, counting)
    with pytest.raises(RemoteError, match="^kv_precondition"):
        client.commit_in_block(name, Writes().incr(name, "key", ttl=TTL_S, max=1))
    proxy.lose_response("/transaction", then=lambda: delete(broker, name))
    assert client.commit_in_block(name, counting.once(name, "marker", ttl=TTL_S)) is True
    assert broker.value(name, "key") == 2
    client.end_block(name, None)
    assert fails(block, "lock_lost")


def test_commit_needs_the_lock(client, broker, name):
    hold(client, name)
    delete(broker, name)
    assert acquire(broker, name)
    with pytest.raises(RemoteError, match="^lock_lost"):
        client.commit_in_block(
            name, Writes().once(name, "marker", ttl=TTL_S).push(name, 1).put(name, "key", 1, ttl=TTL_S)
        )
    assert (broker.value(name, "key"), broker.stored(name)) == (None, [])


def test_lock_that_cannot_be_renewed_ends_its_block(client, broker, proxy, name):
    block = hold(client, name, ttl=SHORT_TTL_S, timeout=2)
    proxy.blocked = "/locks"
    assert fails(block, "lock_lost")
    wait_until(lambda: acquire(broker, name))


def test_lock_that_expires_while_its_process_is_paused_is_reported(client, broker, name):
    block = hold(client, name, ttl=2)
    client.process.send_signal(signal.SIGSTOP)
    wait_until(lambda: acquire(broker, name))
    client.process.send_signal(signal.SIGCONT)
    assert fails(block, "lock_lost")
    assert [holder["owner"] for holder in holders(broker, name)] == ["other"]


@pytest.mark.parametrize("connect", ["asyncio", "javascript"], indirect=True)
def test_cancellation_releases_the_lock(client, broker, proxy, name):
    block = hold(client, name)
    client.cancel_lock(name)
    assert "cancelled" in str(block.exception(LONG))
    assert holders(broker, name) == []

    client.logs.clear()
    proxy.held_response = b'"acquired":true'
    block = client.hold_lock.begin(name, ttl=TTL_S, timeout=LONG)
    wait_until(lambda: proxy.has_held_response)
    client.cancel_lock(name)
    assert fails(block, "cancelled")
    client.process.terminate()
    proxy.held_response = b""
    assert (client.process.wait(LONG), holders(broker, name), client.logs) == (0, [], [])


def test_python_block_that_stalls_its_event_loop_learns_of_the_loss(broker, name):
    async def main():
        async with Client(broker.url) as client:
            for awaits in True, False:
                with pytest.raises(QueenError, match="^lock_lost"):
                    async with client.kv.lock(name, ttl=1, wait=LONG) as lock:
                        wait_until(lambda: not holders(broker, name))
                        assert lock.lost
                        if awaits:
                            await asyncio.Event().wait()
                # No cancellation is left over.
                assert getattr(asyncio.current_task(), "cancelling", int)() == 0
                await asyncio.sleep(0)
            with pytest.raises(RuntimeError, match="one block"):
                await lock.__aenter__()

    asyncio.run(main())


@pytest.mark.parametrize("state", ["acquiring", "holding", "releasing"])
def test_end_of_the_python_event_loop_releases_the_lock(broker, proxy, name, state, monkeypatch):
    for module in "_connection", "_locks":
        monkeypatch.setattr(f"queen_rpc.{module}.LOCK_EXIT_TIMEOUT_S", LONG)

    async def hold_in_background(started):
        async with Client(proxy.url).kv.lock(name, ttl=TTL_S, timeout=LONG):
            started.set()
            await asyncio.Event().wait()

    async def main():
        started = asyncio.Event()
        proxy.held_response = b'"acquired":true' if state == "acquiring" else b""
        task = asyncio.create_task(hold_in_background(started))
        await asyncio.to_thread(wait_until, lambda: started.is_set() or proxy.has_held_response)
        proxy.held_response = b""
        if state == "releasing":
            task.cancel()
            await asyncio.sleep(0)

    asyncio.run(main())
    assert holders(broker, name) == []


def test_interrupted_python_thread_releases_the_lock(broker, proxy, name):
    def interrupt():
        wait_until(lambda: proxy.has_held_response)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with SyncClient(proxy.url) as client:
        proxy.held_response = b'"acquired":true'
        threading.Thread(target=interrupt).start()
        with pytest.raises(KeyboardInterrupt), client.kv.lock(name, ttl=TTL_S, timeout=LONG):
            pytest.fail("the block has started")
        proxy.held_response = b""
    signal.signal(signal.SIGINT, previous)
    assert holders(broker, name) == []
