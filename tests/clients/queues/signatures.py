"""tests/lint.sh checks this with `mypy --strict`, which reports each `type: ignore` that hides no error. It is not run."""

from typing import Any

from queen_rpc import Client, ErrorCode, Job, QueenError, Subscription, SyncClient, SyncSubscription, __version__
from typing_extensions import assert_type


def pay(job: Job[int]) -> None:
    job.put("orders", job.partition, job.payload, ttl=None)


def blocking() -> None:
    SyncClient(tokn="secret")  # type: ignore[call-arg]
    client = SyncClient(token="secret")
    client.serve("q", print, concurrency=1, broadcast=True).close()
    client.serve("q", print)  # type: ignore[call-arg]
    client.serve("q", print, concurrency=1, broadcats=True)  # type: ignore[call-arg]
    client.work("q", pay, concurrency=1).close()
    client.work("q", pay)  # type: ignore[call-arg]
    client.ephemeral.work("q", print)  # type: ignore[call-arg]
    client.request("q", 1, timeout=3, headers={"a": "b"})
    client.request("q", 1, timeuot=3)  # type: ignore[call-arg]
    client.request_with_headers("q", 1, timeuot=3)  # type: ignore[call-arg]
    client.request_stream("q", 1, timeuot=3)  # type: ignore[call-arg]
    client.request_many("q", 1, wait_for_responder=True)  # type: ignore[call-arg]
    client.push("q", 1, timeuot=3)  # type: ignore[call-arg]
    client.push_many("q", [], timeuot=3)  # type: ignore[call-arg]
    client.ephemeral.push_many("q", [], timeuot=3)  # type: ignore[call-arg]
    client.kv.put("orders", "ada", 1)  # type: ignore[call-arg]
    client.kv.incr("logins", "ada")  # type: ignore[call-arg]
    value, version = client.kv.get_with_version("orders", "ada", 0)
    assert_type(client.kv.put_if_version("orders", "ada", value, version=version, ttl=None), bool)
    assert_type([entry.key for entry in client.kv.list("orders", "a")], list[str])
    with client.kv.lock("report", wait=5) as lock:
        assert_type(lock.token, int)
    client.request_stream("q", 1, routing_key="ada", max_wait=0.5)
    client.request_many("q", 1, routing_key="ada")  # type: ignore[call-arg]
    client.subscribe("news", lable=1)  # type: ignore[call-arg]
    client.listen("news", print, on_gap=print, lable=1)  # type: ignore[call-arg]
    with client.subscribe("news") as news:
        assert_type(news, SyncSubscription)
        for payload in news:
            assert_type(payload, Any)
    with client.watch_members("news") as watch:
        assert_type(watch.next(1).type == "list", bool)
        for event in watch:
            print(event.memebr)  # type: ignore[attr-defined]
            if event.type == "list":
                print([member.id for member in event.members])
            else:
                print(event.member.label)
                print(event.member.lable)  # type: ignore[union-attr]
    client.run(timeout=600)


async def asynchronous(client: Client) -> None:
    await client.serve("q", print, concurrency=1)
    await client.serve("q", print)  # type: ignore[call-arg]
    await client.work("q", pay)  # type: ignore[call-arg]
    await client.ephemeral.work("q", print)  # type: ignore[call-arg]
    async with await client.subscribe("news") as news:
        assert_type(news, Subscription)
    async with client.kv.lock("report") as lock:
        assert_type(lock.lost, bool)
    assert_type([entry.version async for entry in client.kv.list("orders", "a")], list[int])
    await client.run(timeout=600)


def errors(error: QueenError) -> None:
    assert_type(error.code, ErrorCode)
    assert_type(error.status, int | None)
    print(error.code == "no_responders")
    print(error.code == "no_responder")  # type: ignore[comparison-overlap]


assert_type(__version__, str)
