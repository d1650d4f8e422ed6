//! Durable requests sent to a follower behave as if they were sent to the leader.

use std::assert_matches;

use super::*;
use crate::support::broker::free_port;
use crate::support::each_builder;
use crate::support::token::{SECRET, bearer};
use crate::support::wait_until_formed;

#[test]
fn writes_are_visible_at_once_on_every_driver() {
    each_builder(|plan| {
        let pair = Pair::start_with(plan);
        for number in 0..10 {
            for (from, to) in [(&pair.leader, &pair.follower), (&pair.follower, &pair.leader)] {
                assert_eq!(push(from, number), "queued");
                assert_eq!(consume(to), [number]);
            }
        }
        let mut waiting = pair.start_long_poll();
        let large = "x".repeat(2 << 20);
        push(&pair.follower, large.as_str());
        assert!(payloads(&waiting.read()) == [large]);
    });
}

#[test]
fn queries_errors_and_http_framing_are_relayed() {
    const QUEUE: &str = "/api/v1/resources/queues/q";
    let pair = Pair::start();
    let mut client = pair.follower.plain_client();
    client.get(QUEUE).expect(404);
    client.post_raw(PUSH, b"{").expect(400);
    client.post("/api/v1/configure", &json!({"queue": "q", "options": {}})).expect(200);
    assert_eq!(client.request("HEAD", QUEUE, None).status, 200);
    assert_eq!(client.get(QUEUE).expect(200)["name"], "q");
    let mut closing = client.with_header("connection", "close");
    assert_eq!(closing.delete(QUEUE).header("connection"), Some("close"));
    pair.leader.plain_client().get(QUEUE).expect(404);
}

#[test]
fn tenant_and_principal_are_forwarded() {
    let plan = BrokerBuilder::any().set("QUEEN_TENANCY_HEADER", "on");
    let pair = Pair::start_with(plan.set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET));
    let client = |broker: &Broker, tenant: u128| {
        broker
            .plain_client()
            .with_header("authorization", &bearer("admin", "alice"))
            .with_header("x-queen-tenant", &uuid::Uuid::from_u128(tenant).to_string())
    };
    pair.follower.plain_client().post(PUSH, &push_body(0)).expect(401);
    client(&pair.follower, 7).post(PUSH, &push_body(1)).expect(201);
    assert_eq!(client(&pair.follower, 8).get(POP).status, 204);
    let popped = client(&pair.leader, 7).get(POP).expect(200);
    assert_eq!(popped["messages"][0]["producerSub"], "alice");
}

#[test]
fn pipelined_pushes_keep_their_order_across_a_handover() {
    let pair = Pair::start();
    let mut client = pair.follower.plain_client();
    for number in 0..60 {
        if number == 30 {
            pair.leader.send_sigterm();
        }
        let padding = "x".repeat(if number % 5 == 0 { 200_000 } else { 0 });
        let body = push_body(json!([number, padding])).to_string();
        client.send("POST", PUSH, Some(body.as_bytes()));
    }
    for _ in 0..60 {
        client.read().expect(201);
    }
    wait_until_drained(&pair.follower);
    let numbers: Vec<_> = consume(&pair.follower).iter().map(|data| data[0].clone()).collect();
    assert_eq!(numbers, Vec::from_iter(0..60));
}

#[test]
#[ignore = "slow"]
fn concurrent_pushes_at_both_brokers_are_never_rejected() {
    let pair = Pair::start();
    fill_partitions(&mut pair.leader.plain_client(), 0..100_000);
    std::thread::scope(|scope| {
        for (index, broker) in (0..64).zip([&pair.leader, &pair.follower].into_iter().cycle()) {
            scope.spawn(move || {
                let mut client = broker.plain_client();
                for shared in 0..25 {
                    let new = 100_000 + index * 25 + shared;
                    fill_partitions(&mut client, new..new + 1);
                    fill_partitions(&mut client, shared..shared + 1);
                }
            });
        }
    });
    let partitions = select_count(&pair.database, "SELECT count(*) FROM queen.durable_partition");
    assert_eq!(partitions, 100_000 + 64 * 25);
}

#[test]
fn long_poll_ends_with_its_client_or_follower() {
    let pair = Pair::start();
    drop(pair.start_long_poll());
    wait_for_long_polls(&pair.leader, 0);

    let mut waiting = pair.start_long_poll();
    pair.follower.terminate();
    assert_matches!(waiting.read().status, 204 | 429);
    wait_for_long_polls(&pair.leader, 0);

    let pair = Pair { follower: pair.follower.restart(), ..pair };
    wait_until_formed(&[&pair.leader, &pair.follower]);
    let _waiting = pair.start_long_poll();
    pair.follower.kill();
    wait_for_long_polls(&pair.leader, 0);
}

#[test]
fn undelivered_response_releases_its_lease() {
    let pair = Pair::start();
    let mut client = pair.follower.plain_client();
    // The response to the second pop cannot be written before the first.
    client.send("GET", "/api/v1/pop/queue/empty?wait=true&timeout=60000", None);
    client.send("GET", &format!("{LONG_POLL}&leaseSeconds=3600"), None);
    wait_for_long_polls(&pair.leader, 2);
    push(&pair.follower, 1);
    wait_for_long_polls(&pair.leader, 1);
    assert!(consume(&pair.follower).is_empty());
    client.reset();
    eventually_within(WAIT_TIMEOUT, "the message is redelivered", || consume(&pair.leader) == [1]);
}

#[test]
fn unreachable_leader_degrades_the_follower() {
    let database = Database::create();
    let plan = BrokerBuilder::any().on_database(&database);
    let nowhere = format!("localhost:{}", free_port());
    let leader = start_as(&plan.clone().set("QUEEN_ADVERTISE_ADDR", &nowhere), "leader");
    let follower = plan.start();
    eventually_within(WAIT_TIMEOUT, "the reason names the address", || {
        let health = health(&follower);
        health["status"] == "degraded" && health["reason"].to_string().contains(&nowhere)
    });
    assert_eq!(push(&follower, 1), "buffered");
    assert_eq!(follower.plain_client().get(POP).expect(503)["code"], "durable_unavailable");

    leader.terminate();
    wait_until_drained(&follower);
    assert_eq!(consume(&follower), [1]);
}

#[test]
fn public_routes_hide_addresses_with_authentication() {
    let database = Database::create();
    let plan = BrokerBuilder::any().on_database(&database);
    let plan = plan.set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET);
    let nowhere = format!("localhost:{}", free_port());
    let _leader = start_as(&plan.clone().set("QUEEN_ADVERTISE_ADDR", &nowhere), "leader");
    let follower = plan.start();
    eventually_within(WAIT_TIMEOUT, "the log names the address", || {
        for path in ["/health", "/status", "/readyz", "/metrics", "/metrics/prometheus"] {
            let response = follower.plain_client().get(path);
            assert!(!response.text().contains(&nowhere), "{path}: {}", response.text());
        }
        let log = follower.output();
        log.lines().any(|line| line.contains("a health check") && line.contains(&nowhere))
    });
    assert_eq!(health(&follower)["status"], "degraded");
}

#[test]
fn leader_is_degraded_while_no_peer_can_reach_it() {
    let link = crate::support::link::Link::start();
    let address = format!("127.0.0.1:{}", link.port);
    let cluster = Cluster::start_on(Database::create(), |index, plan| {
        if index == 0 { plan.start_behind(&link) } else { start_as(&plan, "follower") }
    });
    let [leader, follower] = cluster.brokers;
    assert_eq!(push(&follower, 1), "queued");

    link.set_blocked(true);
    link.cut();
    wait_for_health(&leader, "status", "degraded");
    let reason = health(&leader)["reason"].to_string();
    assert!(reason.contains(&format!("cannot reach the one at {address}")), "{reason}");

    link.set_blocked(false);
    wait_for_health(&leader, "status", "healthy");
}

#[test]
fn spool_is_replayed_through_a_leader_on_a_wildcard_address() {
    let pair = Pair::start_with(
        BrokerBuilder::any().set("QUEEN_BIND_ADDR", "0.0.0.0").set("JWT_ENABLED", "off"),
    );
    pair.pause_pushes(true);
    assert_eq!(push(&pair.leader, 1), "buffered");
    let pair = pair.swap_roles();
    pair.pause_pushes(false);
    push(&pair.follower, 2);
    [&pair.follower, &pair.leader].into_iter().for_each(wait_until_drained);
    assert_eq!(consume(&pair.leader), [1, 2]);
}

#[test]
fn forwarded_push_with_unknown_outcome_is_spooled_by_the_leader() {
    let pair = Pair::start();
    assert_eq!(push(&pair.follower, 0), "queued");
    pair.database.execute(
        "CREATE FUNCTION public.disconnect() RETURNS trigger LANGUAGE plpgsql
         AS 'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()); RETURN NEW; END';
         CREATE TRIGGER disconnect BEFORE INSERT ON queen.durable_segment FOR EACH ROW
         WHEN (position('marked' IN NEW.payload) > 0) EXECUTE FUNCTION public.disconnect()",
    );
    assert_eq!(push(&pair.follower, "marked"), "buffered");
    assert_eq!(push(&pair.follower, 2), "buffered");
    assert_eq!(health(&pair.follower).get("buffered"), None);
    pair.database.execute("DROP TRIGGER disconnect ON queen.durable_segment");
    wait_until_drained(&pair.leader);
    assert_eq!(consume(&pair.leader), [json!(0), json!("marked"), json!(2)]);
}

#[test]
fn spool_delays_only_pushes_to_its_partitions() {
    let pair = Pair::start();
    pair.pause_pushes(true);
    assert_eq!(push(&pair.leader, 0), "buffered");
    let pair = pair.swap_roles();
    let brokers = [&pair.leader, &pair.follower];
    for broker in brokers {
        assert_eq!(push(broker, 1), "buffered");
    }
    pair.leader.wait_for_log("another broker has a spool");
    // No replay can read its position.
    let mut lock = pair.database.client();
    lock.batch_execute("BEGIN; LOCK queen.durable_spool").unwrap();
    pair.pause_pushes(false);
    let items = json!([{"queue": "other", "payload": 1}]);
    let transaction = json!({"operations": [{"type": "push", "items": items}]});
    pair.leader.plain_client().post("/api/v1/transaction", &transaction).expect(200);
    for broker in brokers {
        fill_partitions(&mut broker.plain_client(), 0..1);
        assert_eq!(push(broker, 2), "buffered");
    }
    drop(lock);
    brokers.into_iter().for_each(wait_until_drained);
}
