"""Pushes, keys, timers, transactions and ephemeral queues, and the settings that they share with calls."""

import itertools

import pytest
from harness import HOST, reserve_port, token, wait_until
from remote import RemoteError, Writes
from servers import LONG, Broker

REQUESTS_MAX = 128
SECRET = "a secret that only this test uses"
VALUES = [None, False, 0, "", [], {"text": "é\U0001f41d\n", "numbers": [1.5, -(2**53) + 1]}]


def fails_with(code):
    return pytest.raises(RemoteError, match=f"^{code}: ")


def assert_unavailable(client):
    def is_unavailable():
        with pytest.raises(RemoteError) as failure:
            client.http("GET", "/livez", None, timeout=0.3)
        # On a busy machine, the time can end before the first attempt has.
        return str(failure.value).startswith("unavailable: ")

    wait_until(is_unavailable)


def test_pushes_have_a_partition_key_and_ttl(client, broker, name):
    assert client.push(name, 1, partition="a", key="first")["status"] == "queued"
    items = [{"payload": 2, "partition": "a", "key": "first"}, {"payload": 3, "partition": "a", "ttl": 3600}]
    duplicate, queued = client.push_many(name, items)
    assert (duplicate["status"], queued["status"]) == ("duplicate", "queued")
    assert queued["expiresAt"]
    assert broker.stored(name, "a") == [1, 3]
    assert client.push_many(name, []) == []
    client.push(name, "expires", ttl=0.05)
    wait_until(lambda: broker.depth(name)["pending"] == 2)


def test_values_and_names_arrive_unchanged(client, name):
    odd = f"{name}/a b?c#%2F+é"
    client.work(odd, concurrency=1, group="a&b=c")
    for value in VALUES:
        client.kv.put(name, "..", value, ttl=3600)
        assert client.kv.get(name, "..") == value
        client.push(odd, value, partition=odd)
        job = client.expect_job(value)
        assert job.partition == odd
        job.finish()
    client.schedule(odd, 1, key=odd, delay=3600)
    assert client.cancel_timer(odd, odd) is True


def test_queue_options_apply_and_errors_have_codes(client, name):
    client.configure(name, {"maxSize": 1})
    client.push(name, 1)
    with fails_with("queue_full"):
        client.push(name, 2)
    with fails_with("kv_quota_exceeded"):
        client.kv.put(name, "key", "x" * 60_000, ttl=3600)


def test_second_write_of_a_key_or_timer_is_rejected_at_the_call(client):
    writes, operation = Writes(), {"ns": "a", "key": "b"}
    keys = [writes.put("a", "b", 1, ttl=1), writes.put_if_absent("a", "b", 1, ttl=1), writes.delete("a", "b")]
    keys += [writes.once("a", "b", ttl=1)]
    keys += [writes.kv({"op": op, **operation}) for op in ("put", "putIfAbsent", "delete", "incr")]
    timers = [writes.schedule("a", 1, key="b", delay=1), writes.cancel_timer("a", "b")]
    for kind, same in ("key", keys), ("timer", timers):
        for first in same:
            for second in same:
                with pytest.raises(RemoteError, match=f"^invalid: .*the {kind} .*b.* of .*a.* is written twice"):
                    client.build_job(None, first + second)

    others = writes.kv({"op": "get", **operation}).kv({"op": "check", **operation}).delete("b", "a").delete("a", "c")
    others = others.cancel_timer("b", "a").push("a", 1, key="b")
    assert len(client.build_job(None, keys[0] + timers[0] + others)["writes"]) == 8


def test_name_of_a_wrong_type_is_rejected_at_the_call(client, proxy):
    def job_with(writes):
        return client.build_job(None, writes, key="key")

    ephemeral, writes, timer = client.ephemeral, Writes(), {"key": "key", "delay": 1}
    calls = {
        "queue": [
            lambda name: client.push(name, 1),
            lambda name: client.configure(name, {}),
            lambda name: client.schedule(name, 1, **timer),
            lambda name: client.cancel_timer(name, "key"),
            lambda name: client.work(name, concurrency=1),
            lambda name: ephemeral.push(name, 1),
            lambda _: ephemeral.pop(None),
            lambda name: ephemeral.ack(name, []),
            lambda name: ephemeral.configure(name, {}),
            lambda name: ephemeral.work(name, concurrency=1),
            ephemeral.reset,
            ephemeral.delete,
            ephemeral.depth,
            lambda name: job_with(writes.push(name, 1)),
            lambda name: job_with(writes.schedule(name, 1, **timer)),
            lambda name: job_with(writes.cancel_timer(name, "key")),
        ],
        "namespace": [
            lambda name: client.kv.get(name, "key"),
            lambda name: client.kv.put(name, "key", 1, ttl=1),
            lambda name: client.kv.delete(name, "key"),
            lambda name: job_with(writes.put_if_absent(name, "key", 1, ttl=1)),
        ],
        "key": [
            lambda _: client.push_many("queue", [{"payload": 1, "key": 7}]),
            lambda key: client.schedule("queue", 1, key=key, delay=1),
            lambda key: client.cancel_timer("queue", key),
            lambda key: client.kv.get("orders", key),
            lambda key: client.kv.put_if_absent("orders", key, 1, ttl=1),
            lambda key: job_with(writes.put("orders", key, "paid", ttl=60)),
            lambda key: job_with(writes.delete("orders", key)),
            lambda key: job_with(writes.once("orders", key, ttl=1)),
            lambda key: job_with(writes.schedule("queue", 1, key=key, delay=1)),
            lambda key: job_with(writes.kv({"op": "delete", "ns": "orders", "key": key})),
        ],
        "partition": [
            lambda _: client.push("queue", 1, partition=7),
            lambda _: client.schedule("queue", 1, partition=7, **timer),
            lambda _: ephemeral.push("queue", 1, partition=7),
            lambda _: job_with(writes.push("queue", 1, partition=7)),
        ],
        "group": [
            lambda _: ephemeral.ack("queue", [], group=7),
            lambda _: ephemeral.work("queue", concurrency=1, group=7),
        ],
    }
    for argument in calls:
        for call, value in itertools.product(calls[argument], (7, None)):
            with pytest.raises(RemoteError, match=f"^invalid: TypeError.{{2}}{argument} must be a string"):
                call(value)
    assert proxy.connections == 0


def test_keys(client, broker, name):
    assert client.kv.get(name, "key") is None
    assert [client.kv.put_if_absent(name, "key", value, ttl=None) for value in (1, 2)] == [True, False]
    assert client.kv.get(name, "key") == 1
    client.kv.put(name, "key", 3, ttl=3600)
    assert broker.value(name, "key") == 3
    assert [client.kv.delete(name, "key") for _ in range(2)] == [True, False]
    with fails_with("invalid"):
        client.kv.put(name, "key", "has no lifetime")
    client.kv.put(name, "key", 4, ttl=0.5)
    wait_until(lambda: client.kv.get(name, "key") is None)


def test_timers(client, broker, name):
    client.schedule(name, "cancelled", key="late", delay=3600, partition="a")
    # The second use of a key must not count as a duplicate.
    for count in (1, 2):
        client.schedule(name, VALUES, key="soon", delay=0.05, partition="a")
        wait_until(lambda count=count: broker.stored(name, "a") == [VALUES] * count)
    assert [client.cancel_timer(name, "late") for _ in range(2)] == [True, False]


def test_transaction_applies_all_writes_or_none(client, broker, name):
    writes = Writes().push(name, 1).put(name, "key", 2, ttl=3600).schedule(name, 3, key="timer", delay=3600)
    writes = writes.once(name, "marker", ttl=3600)
    with fails_with("kv_precondition"):
        client.commit(writes.kv({"op": "delete", "ns": name, "key": "absent", "expect": 1, "required": True}))
    assert (broker.stored(name), broker.value(name, "key"), broker.has_timer(name, "timer")) == ([], None, False)
    assert [client.commit(writes) for _ in range(2)] == [True, False]
    assert (broker.stored(name), broker.value(name, "key"), broker.has_timer(name, "timer")) == ([1], 2, True)


def test_one_method_reaches_other_routes(client, broker, name):
    broker.push(name, 1)
    partitions = client.http("GET", "/api/v1/resources/partitions", None, query={"queue": name})["partitions"]
    assert [each["queue"] for each in partitions] == [name]
    client.http("PUT", f"/api/v1/kv/{name}/key", {"value": 1, "ttlSeconds": 3600})
    assert broker.value(name, "key") == 1
    with fails_with(broker.http.request("GET", "absent").json()["code"]):
        client.http("GET", "/api/v1/absent")


def test_ephemeral_operations(client, name):
    ephemeral = client.ephemeral
    ephemeral.configure(name, {"maxLength": 3})
    ephemeral.push(name, 1, partition="a", ttl=3600)
    ephemeral.push_many(name, [2, 3], partition="a")
    with fails_with("queue_full"):
        ephemeral.push(name, 4)
    first, second = ephemeral.pop(name, group="g", batch=2)
    assert (first["payload"], second["payload"], first["partition"]) == (1, 2, "a")
    assert ephemeral.ack(name, [first], group="g")[0]["outcome"] == "acked"
    assert ephemeral.ack(name, [second], group="g", status="failed")[0]["outcome"] == "redelivered"
    assert ephemeral.depth(name, group="g")["pending"] == 2
    ephemeral.reset(name)
    assert ephemeral.pop(name, group="g") == []
    waiting = ephemeral.pop.begin(name, group="g", wait=LONG, auto_ack=True)
    wait_until(lambda: ephemeral.depth(name)["waiting"])
    ephemeral.push(name, 5)
    assert waiting.result(LONG)[0]["payload"] == 5
    assert len(ephemeral.queues(prefix=name)["queues"]) == 1
    ephemeral.delete(name)
    assert ephemeral.queues(prefix=name)["queues"] == []


def test_safe_operations_are_repeated_after_a_lost_response(client, broker, proxy, name):
    proxy.lose_response("/push")
    client.push(name, 1)
    proxy.lose_response("/push")
    client.push_many(name, [{"payload": 2}, {"payload": 2, "key": ""}])
    proxy.lose_response("/transaction")
    assert client.commit(Writes().once(name, "marker", ttl=3600).push(name, 3).put(name, "key", 4, ttl=3600)) is True
    proxy.lose_response("/kv")
    assert client.kv.get(name, "key") == 4
    assert sorted(broker.stored(name)) == [1, 2, 2, 3]


def test_other_operations_have_an_unknown_outcome_after_a_lost_response(client, proxy, name):
    for operation in [
        lambda: client.kv.put_if_absent(name, "key", 1, ttl=3600),
        lambda: client.kv.delete(name, "key"),
        lambda: client.schedule(name, 1, key="timer", delay=3600),
        lambda: client.cancel_timer(name, "timer"),
        lambda: client.commit(Writes().push(name, 1)),
        lambda: client.ephemeral.push(name, 1),
        lambda: client.ephemeral.pop(name, auto_ack=True),
        lambda: client.http("PUT", f"/api/v1/kv/{name}/key", {"value": 1, "ttlSeconds": 3600}),
        lambda: client.http("GET", f"/api/v1/pop/queue/{name}?autoAck=true"),
    ]:
        # Some HTTP clients resend a request by themselves if a reused connection breaks.
        client.kv.get(name, "key")
        proxy.requests.clear()
        proxy.lose_response("")
        with fails_with("outcome_unknown"):
            operation()
        assert len(proxy.requests) == 1, proxy.requests


def test_failover_passes_stopped_and_frozen_brokers(connect, broker, name):
    with reserve_port() as stopped, reserve_port() as frozen:
        frozen.listen()
        urls = [f"http://{HOST}:{each.getsockname()[1]}" for each in (stopped, frozen)]
        assert_unavailable(connect(QUEEN_URL=urls[0]))
        connect(QUEEN_URL=",".join([*urls, broker.url])).push(name, 1, timeout=LONG)
    assert broker.stored(name) == [1]


def test_calls_need_one_connection(client, proxy, name):
    client.serve(name, concurrency=1)
    assert client.request(name, 1, timeout=LONG) == 1
    assert proxy.connections == proxy.count("/session") == 1


def test_queues_and_keys_need_one_connection(client, proxy, name):
    for number in range(10):
        client.push(name, number)
        client.ephemeral.push(name, number)
        client.kv.get(name, "key")
    assert proxy.connections == proxy.count("/session") == 1


def test_requests_beyond_the_limit_wait_except_those_of_workers(client, broker, proxy, queue, name):
    broker.push(queue, 1)
    client.work(queue, concurrency=1)
    job = client.next_job()
    proxy.held = "/push"
    pushes = [client.ephemeral.push.begin(name, number, timeout=LONG) for number in range(REQUESTS_MAX + 20)]
    wait_until(lambda: proxy.count("/push") == REQUESTS_MAX)
    with fails_with("unavailable"):
        client.kv.put(name, "key", 1, ttl=3600, timeout=0.5)
    assert client.ephemeral.pop(name, wait=0.01) == []
    job.finish()
    broker.wait_until_consumed(queue)
    proxy.held = None
    assert all(push.result(LONG)["pushed"] == 1 for push in pushes)


def test_tls_tenant_and_token_renewal(connect, tmp_path, name):
    settings = {
        "JWT_ENABLED": "on",
        "JWT_SECRET": SECRET,
        "JWT_TRUST_TENANT_HEADER": "on",
        "QUEEN_TENANCY_HEADER": "on",
    }
    token_file = tmp_path / "token"
    token_file.write_text(token(SECRET, sub="test", role="admin"))
    with Broker(has_tls=True, **settings) as broker:
        env = {"QUEEN_URL": broker.url, "QUEEN_TOKEN_FILE": token_file}
        env["QUEEN_TENANT"] = "00000000-0000-0000-0000-000000000001"
        # This client does not trust the certificate.
        assert_unavailable(connect(**env))
        client = connect(**env, CA_FILE=broker.env["QUEEN_TLS_CERT"])
        client.ephemeral.work(name, concurrency=1)

        broker.kill()
        broker.env["JWT_SECRET"] = SECRET.upper()
        token_file.write_text(token(SECRET.upper(), sub="test", role="admin"))
        broker.start()
        client.ephemeral.push(name, 1, timeout=LONG)
        client.expect_job(1)


def test_work_fails_if_durable_queues_are_off(connect, name):
    with Broker() as broker, fails_with("durable_unavailable"):
        connect(QUEEN_URL=broker.url).work(name, concurrency=1)
