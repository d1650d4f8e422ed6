//! Ephemeral queues on several brokers.

use std::time::Duration;

use rustix::process::Signal;

use super::*;
use crate::support::data_dir::{signal, suspend};
use crate::support::pg_proxy::PgProxy;
use crate::support::poll::sleep;
use crate::support::queue::{Queue, name_with_owners, numbers};
use crate::support::wait_until_formed;

/// Returns the brokers, and a local and a remote queue as seen from the first.
fn start() -> (Pair, Queue, Queue) {
    with_queues(Pair::start_with(BrokerBuilder::any().set("QUEEN_SHARDS", 2)))
}

fn with_queues(pair: Pair) -> (Pair, Queue, Queue) {
    let [local, remote] = [(1, 2), (2, 1)]
        .map(|(owner, fallback)| pair.leader.queue_named(&name_with_owners(owner, fallback, 2)));
    (pair, local, remote)
}

pub(super) fn push_body(queue: &Queue, payload: impl Into<Value>) -> Value {
    json!({"queue": queue.name, "messages": [{"payload": payload.into()}]})
}

/// Sends a push without reading the response.
pub(super) fn send_push(client: &mut Client, body: &Value) {
    client.send("POST", "/api/v1/ephemeral/push", Some(body.to_string().as_bytes()));
}

#[test]
fn every_verb_reaches_the_owner() {
    let (pair, _, remote) = start();
    let at_owner = pair.follower.queue_named(&remote.name);
    remote.configure(json!({"maxLength": 2}));
    let mut parked = remote.park(pair.leader.client(), "group=g");
    at_owner.push(&numbers(0..1));
    remote.ack(Some("g"), &[parked.message()]);
    remote.push(&numbers(1..3));
    remote.try_push(None, &numbers(3..4)).assert_error(429, "queue_full");
    assert_eq!(at_owner.pop_one("group=g").payload, 1);
    assert_eq!((remote.reset(), remote.delete()), (2, (true, true)));
    assert!(pair.leader.sample("queen_ephemeral_forwarded_total") >= 7.0);
    assert_eq!(pair.follower.sample("queen_ephemeral_forwarded_total"), 0.0);
    let members = pair.follower.cluster_brokers();
    assert_eq!((&members[0]["leads"], &members[1]["self"]), (&json!([0]), &json!(true)));
}

#[test]
fn pipelined_pushes_keep_their_order() {
    let (pair, _, remote) = start();
    let payloads = [json!("x".repeat(2 << 20)), json!(1), json!("y".repeat(1 << 17)), json!(2)];
    let mut client = pair.leader.plain_client();
    for payload in &payloads {
        send_push(&mut client, &push_body(&remote, payload.clone()));
    }
    assert!(payloads.iter().all(|_| client.read().status == 201));
    assert!(remote.pop_payloads("batch=9") == payloads);
}

/// Each size takes another path through the offload thread, the links and the output buffer.
#[test]
fn large_pipelined_messages_arrive_intact() {
    let (pair, local, remote) = start();
    let mut client = pair.leader.plain_client();
    for bytes in [100 << 10, 1 << 20, 3 << 20] {
        let payload = "x".repeat(bytes);
        for queues in [[&local, &remote], [&remote, &local]] {
            for queue in queues {
                send_push(&mut client, &push_body(queue, &*payload));
            }
            for queue in queues {
                client.send("GET", &queue.pop_target("autoAck=true"), None);
            }
            assert_eq!(queues.map(|_| client.read().status), [201; 2]);
            for _ in queues {
                assert!(client.read().expect(200)["messages"][0]["payload"] == payload);
            }
        }
    }
}

#[test]
fn large_message_reaches_every_waiting_group() {
    let (pair, local, remote) = start();
    for queue in [local, remote] {
        let parked = Vec::from_iter(
            (0..8).map(|group| queue.park(pair.leader.client(), &format!("group={group}"))),
        );
        let payload = [json!("x".repeat(1 << 20))];
        queue.push(&payload);
        assert!(parked.into_iter().all(|mut pop| pop.message().payload == payload[0]));
    }
}

#[test]
fn disconnect_loses_no_message() {
    let (pair, _, remote) = start();
    remote.park(pair.leader.client(), "autoAck=true").into_client().reset();
    eventually_within(WAIT_TIMEOUT, "the pop is cancelled", || remote.waiting() == 0);
    remote.push(&[json!("x".repeat(12 << 20))]);
    let mut client = pair.leader.plain_client();
    client.send("GET", &remote.pop_target("autoAck=true"), None);
    client.wait_for_response();
    client.reset();
    assert_eq!(remote.pop_one("wait=true&timeout=20000").attempts, 1);
}

#[test]
fn half_closed_client_gets_a_ready_message_but_does_not_wait() {
    let (pair, local, remote) = start();
    let send = |target: &str| {
        let mut client = pair.leader.plain_client();
        client.send("GET", target, None);
        client.shutdown_write();
        client
    };
    let push_and_pop = |push: Value, queue: &Queue| {
        let mut client = pair.leader.plain_client();
        send_push(&mut client, &push);
        client.send("GET", &queue.pop_target("partition=Default&wait=true&timeout=60000"), None);
        client.shutdown_write();
        client
    };
    // The partitions are on both shards of the owner.
    for partition in ["a", "b", "c", "d", "e", "f"] {
        for selector in [format!("&partition={partition}"), String::new()] {
            let target =
                remote.pop_target(&format!("wait=true&timeout=60000&autoAck=true{selector}"));
            assert!(send(&target).is_closed());
            remote.push_to(partition, &numbers(0..1));
            assert_eq!(send(&target).read().expect(200)["messages"][0]["payload"], 0);
        }
    }
    let mut client = push_and_pop(push_body(&remote, 1), &remote);
    client.read().expect(201);
    assert_eq!(client.read().expect(200)["messages"][0]["payload"], 1);

    // With a pop that is parked on the client's core, this is a disconnect. The push is still stored.
    let mut client = push_and_pop(push_body(&remote, 2), &local);
    assert!(client.is_closed() || (client.read().status == 201 && client.is_closed()));
    assert_eq!(remote.pop_payloads("wait=true&timeout=20000"), [2]);

    // The owner is still decoding the push when it learns of the half-close.
    let mut large = push_body(&remote, "x".repeat(1 << 20));
    large["partition"] = json!("other");
    let mut client = push_and_pop(large, &remote);
    client.read().expect(201);
    assert!(client.is_closed());
}

#[test]
fn queue_that_moves_right_after_configure_keeps_its_options() {
    let (pair, _, remote) = start();
    remote.configure(json!({"maxLength": 1}));
    pair.follower.send_sigterm();
    eventually_within(WAIT_TIMEOUT, "the queue has moved", || {
        pair.leader.cluster_brokers().get(1).is_none_or(|member| member["stopping"] == true)
    });
    remote.push(&numbers(0..1));
    remote.try_push(None, &numbers(1..2)).assert_error(429, "queue_full");
}

#[test]
fn listing_is_merged_and_paged() {
    let (pair, local, remote) = start();
    let mut names = Vec::from_iter((0..4_500).map(|number| format!("a{number:04}")));
    let client = &mut pair.follower.plain_client();
    let push = |name| json!({"queue": name, "messages": [{"payload": 1}]});
    client.push_all(&Vec::from_iter(names.iter().map(push)));
    for queue in [local, remote] {
        queue.configure(json!({}));
        queue.push(&numbers(0..1));
        names.push(queue.name.clone());
    }
    names.sort();
    for limit in [700, 100_000] {
        let (mut rows, mut after) = (Vec::new(), json!(""));
        while let Some(name) = after.as_str() {
            let mut page = client
                .get(&format!("/api/v1/ephemeral/queues?limit={limit}&after={name}"))
                .expect(200);
            assert!(page["count"].as_u64().unwrap() <= limit);
            rows.append(page["queues"].as_array_mut().unwrap());
            after = page["nextAfter"].take();
        }
        assert!(rows.iter().map(|row| &row["queue"]).eq(&names));
        assert!(rows.iter().all(|row| row["depth"] == 1));
    }
}

#[test]
fn moved_queue_starts_empty_and_stays_empty_when_it_returns() {
    let (pair, ..) = start();
    let [moved, kept] = [(3, 1), (1, 3)]
        .map(|(owner, fallback)| pair.follower.queue_named(&name_with_owners(owner, fallback, 3)));
    moved.configure(json!({"maxLength": 2}));
    let [old, valid] = [&moved, &kept].map(|queue| {
        queue.push(&numbers(0..2));
        queue.pop_one("group=g")
    });
    let mut parked = moved.park(pair.follower.client(), "group=g&partition=other");
    let check = |members: &[&Broker]| {
        wait_until_formed(members);
        assert_eq!(moved.settle_one(Some("g"), &old.id, "completed"), "stale");
        assert_eq!(moved.pop("group=late"), []);
        moved.push(&numbers(0..2));
        moved.try_push(None, &numbers(0..1)).assert_error(429, "queue_full");
    };
    let third = start_as(&pair.plan, "follower");
    assert_eq!(parked.messages(), []);
    check(&[&pair.leader, &pair.follower, &third]);
    third.terminate();
    check(&[&pair.leader, &pair.follower]);
    kept.ack(Some("g"), &[valid]);
    assert!(pair.leader.sample("queen_ephemeral_wipes_total") >= 1.0);
}

#[test]
fn queue_is_served_again_after_its_owner_fails() {
    for failure in [Signal::TERM, Signal::KILL, Signal::STOP] {
        let (pair, local, remote) = start();
        local.push(&numbers(0..1));
        let mut parked = remote.park(pair.leader.client(), "group=g");
        signal(pair.follower.pid(), failure);
        if failure != Signal::STOP {
            pair.assert_departure_is_noticed(&pair.leader);
        }
        assert_eq!(parked.messages(), []);
        eventually_within(WAIT_TIMEOUT, "the queue is served", || {
            remote.try_push(None, &numbers(0..1)).status == 201
        });
        assert_eq!(local.pop_payloads(""), [0]);
    }
}

#[test]
fn frozen_owner_blocks_nothing_and_forgets_its_messages() {
    let (pair, local, remote) = start();
    remote.push_to("p", &numbers(0..1));
    let mut at_owner = pair.follower.plain_client();
    let [mut producer, mut consumer] = [(); 2].map(|()| pair.leader.plain_client());
    // Both must be sent before the link counts as stalled.
    suspend(pair.follower.pid());
    send_push(&mut producer, &push_body(&remote, 1));
    consumer.send("GET", &remote.pop_target("partition=none&wait=true&timeout=100"), None);
    local.push(&numbers(2..3));
    assert_eq!(consumer.read().expect(200)["messages"], json!([]));
    assert_eq!(pair.leader.cluster_brokers().len(), 2, "the long poll ended before the eviction");
    let response = producer.read();
    response.assert_error(503, "ephemeral_forward_failed");
    assert_eq!(response.json().get("reason"), None);
    pair.leader.wait_for_brokers(1);
    assert_eq!(remote.pop(""), [], "the push was not resent");
    at_owner.send("GET", &remote.pop_target("partition=p"), None);
    signal(pair.follower.pid(), Signal::CONT);
    assert_eq!(at_owner.read().json()["messages"][0], Value::Null);
}

#[test]
fn database_outage_moves_nothing() {
    let (pair, local, remote) = with_queues(Pair::start_on_dedicated_server());
    local.push(&numbers(0..1));
    pair.database.server().stop_immediately();
    sleep(Duration::from_secs(6));
    remote.push(&numbers(0..1));
    pair.database.server().restart();
    wait_for_health(&pair.leader, "status", "healthy");
    wait_for_health(&pair.follower, "status", "healthy");
    assert_eq!([local, remote].map(|queue| queue.pop_payloads("")), [[0], [0]]);
}

#[test]
fn only_the_owner_expires_a_queue() {
    let (pair, local, remote) = start();
    let _parked = remote.park(pair.leader.client(), "group=g");
    remote.configure(json!({"queueExpiresMs": 1_000}));
    local.configure(json!({"queueExpiresMs": 3_000}));
    eventually_within(WAIT_TIMEOUT, "the unused queue expires", || local.row().is_none());
    assert_eq!(remote.row().unwrap()["tier"], "declared");
}

/// Two brokers exclude nobody, so the owner stays unreachable.
#[test]
fn unreachable_owner_shows_in_health_and_delays_only_its_own_requests() {
    let database = Database::create();
    let plan = BrokerBuilder::any().on_database(&database);
    let first = start_as(&plan, "leader");
    let _second = plan.set("QUEEN_ADVERTISE_ADDR", "127.0.0.1:1").start();
    eventually_within(WAIT_TIMEOUT, "health has advice", || {
        health(&first).to_string().contains("QUEEN_ADVERTISE_ADDR")
    });
    let [local, unreachable] = [(1, 2), (2, 1)]
        .map(|(owner, fallback)| first.queue_named(&name_with_owners(owner, fallback, 2)));
    let mut parked = local.park(first.client(), "");
    let mut client = first.plain_client();
    for queue in [&unreachable, &local] {
        send_push(&mut client, &push_body(queue, 1));
    }
    assert_eq!(parked.message().payload, 1);
    assert!(client.is_reusable(), "the first push is still waiting");
    let response = client.read();
    response.assert_error(503, "ephemeral_forward_failed");
    assert_eq!(response.json()["reason"], "not_executed");
    assert_eq!(client.read().status, 201);
}

#[test]
fn broker_without_a_database_learns_of_its_eviction_from_peers() {
    let (pair, ..) = start();
    let proxy = PgProxy::to(pair.database.port());
    let third = start_as(
        &pair.plan.clone().set("DATABASE_URL", pair.database.proxy_url(proxy.port())),
        "follower",
    );
    let queue = third.queue_named(&name_with_owners(3, 1, 3));
    wait_until_formed(&[&pair.leader, &pair.follower, &third]);
    queue.push(&numbers(0..1));
    drop(proxy);
    wait_until_formed(&[&pair.leader, &pair.follower]);
    third.wait_for_brokers(2);
    pair.leader.queue_named(&queue.name).push(&numbers(1..2));
    assert_eq!(queue.pop_payloads(""), [1]);
}

#[test]
fn stopping_broker_returns_a_delivery_that_crosses_its_cancellation() {
    let pair = Pair::start_with(BrokerBuilder::any().set("QUEEN_SHARDS", 1));
    let queue = pair.follower.queue_named(&name_with_owners(2, 1, 2));
    let (mut consumer, mut producer) = (pair.leader.plain_client(), pair.follower.plain_client());
    consumer.send("GET", &queue.pop_target("autoAck=true&wait=true&timeout=60000"), None);
    eventually_within(WAIT_TIMEOUT, "the pop is parked", || {
        pair.follower.sample(r#"queen_parked_long_polls{queue="eph:*"}"#) > 0.0
    });
    producer.get("/livez").expect(200);

    // The owner resumes with the push and then the cancellation in its sockets.
    suspend(pair.follower.pid());
    let body = push_body(&queue, 1).to_string();
    producer.send("POST", "/api/v1/ephemeral/push", Some(body.as_bytes()));
    signal(pair.leader.pid(), Signal::TERM);
    let was_delivered = consumer.read().expect(200)["messages"] != json!([]);
    signal(pair.follower.pid(), Signal::CONT);
    producer.read().expect(201);
    eventually_within(WAIT_TIMEOUT, "the message is available", || {
        was_delivered || queue.pop_payloads("") == [1]
    });
}
