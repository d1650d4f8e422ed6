"""Counters, versions and listings."""

import pytest
from remote import RemoteError, Writes

TTL_S = 3600


def test_counter_stays_within_its_bounds(client, name):
    assert [client.kv.incr(name, "key", ttl=TTL_S, max=2) for _ in range(3)] == [1, 2, None]
    assert [client.kv.incr(name, "key", delta=-2, ttl=None, min=0) for _ in range(2)] == [0, None]
    assert client.kv.incr(name, "key", delta=0.5, ttl=TTL_S, min=None) == 0.5


def test_counter_loses_no_concurrent_increment(client, name):
    sums = [client.kv.incr.begin(name, "key", ttl=TTL_S) for _ in range(50)]
    assert sorted(each.result() for each in sums) == list(range(1, 51))


def test_counter_needs_a_lifetime_and_a_number_that_fits(client, broker, name):
    with pytest.raises(RemoteError, match="^invalid"):
        client.kv.incr(name, "key")
    for value, bounds in ("text", {"max": 1}), (2**96 - 1, {}):
        broker.api("PUT", f"kv/{name}/key", {"value": value, "ttlSeconds": TTL_S})
        with pytest.raises(RemoteError, match="^kv_precondition"):
            client.kv.incr(name, "key", ttl=TTL_S, **bounds)
        assert broker.value(name, "key") == value


@pytest.mark.parametrize("connect", ["javascript"], indirect=True)
def test_javascript_stores_no_sum_that_it_cannot_read(client, broker, name):
    largest = client.kv.incr(name, "key", delta=2**53 - 1, ttl=TTL_S)
    with pytest.raises(RemoteError, match="^kv_precondition"):
        client.commit(Writes().incr(name, "key", ttl=TTL_S))
    assert broker.value(name, "key") == largest


def test_incr_whose_response_is_lost_counts_once(client, broker, proxy, name):
    proxy.lose_response("/kv")
    with pytest.raises(RemoteError, match="^outcome_unknown"):
        client.kv.incr(name, "key", ttl=TTL_S, max=1)
    assert (broker.value(name, "key"), proxy.count("/kv")) == (1, 1)
    proxy.lose_response("/transaction")
    assert client.commit(Writes().once(name, "marker", ttl=TTL_S).incr(name, "key", delta=2, ttl=TTL_S)) is True
    assert broker.value(name, "key") == 3


def test_put_needs_the_current_version(client, name):
    assert client.kv.get_with_version(name, "key") == [None, 0]
    assert [client.kv.put_if_version(name, "key", n, version=0, ttl=TTL_S) for n in (None, 2)] == [True, False]
    value, version = client.kv.get_with_version(name, "key")
    assert value is None and version > 0
    assert [client.kv.put_if_version(name, "key", n, version=version, ttl=None) for n in (3, 4)] == [True, False]
    with pytest.raises(RemoteError, match="^(invalid|kv_bad_request)"):
        client.kv.put_if_version(name, "key", 5, version=None, ttl=TTL_S)
    assert client.kv.get(name, "key") == 3


def test_conditional_put_whose_response_is_lost_reports_no_conflict(client, broker, proxy, name):
    proxy.lose_response("/kv")
    with pytest.raises(RemoteError, match="^outcome_unknown"):
        client.kv.put_if_version(name, "key", 1, version=0, ttl=TTL_S)
    proxy.lose_response("/kv")
    assert client.kv.get_with_version(name, "key")[0] == 1


def test_failed_condition_rolls_back_a_transaction(client, broker, name):
    writes = Writes().incr(name, "count", ttl=TTL_S, max=1).put_if_version(name, "key", 1, version=0, ttl=TTL_S)
    assert client.commit(writes) is True
    for write in writes:
        with pytest.raises(RemoteError, match="^kv_precondition"):
            client.commit([write, *Writes().put(name, "other", 1, ttl=TTL_S)])
        with pytest.raises(RemoteError, match="written twice"):
            client.commit([write, write])
    assert [broker.value(name, key) for key in ("count", "key", "other")] == [1, 1, None]


def test_listing_yields_each_key_once_across_pages_and_lost_responses(client, broker, proxy, name):
    keys = [f"a/{n:03}" for n in range(105)]
    operations = [
        {"op": "put", "ns": name, "key": key, "value": [key], "ttlSeconds": TTL_S} for key in ["a", *keys, "b"]
    ]
    versions = {row["key"]: row["version"] for row in broker.api("POST", "kv", {"operations": operations})["results"]}
    entries = [[key, [key], versions[key]] for key in keys]
    assert (client.kv.list(name, "a/"), proxy.count("/kv")) == (entries, 2)
    proxy.lose_response("/kv", b"a/020")
    assert client.kv.list(name, "a/", page_size=7) == entries
    assert client.kv.list(name, "a/", after="a/101") == entries[102:]
    assert client.kv.list(name, "c") == []
    with pytest.raises(RemoteError, match="^kv_bad_request"):
        client.kv.list(name, "")
    broker.api("POST", "kv", {"operations": [{"op": "delete", "ns": name, "key": key} for key in keys]})
