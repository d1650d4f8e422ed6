//! Takeovers, restarts and database outages.

use std::time::Duration;

use rustix::process::Signal;

use super::*;
use crate::support::data_dir::{signal, suspend};
use crate::support::poll::sleep;
use crate::support::queue::name_with_owners;
use crate::support::session::calls::Frame;
use crate::support::wait_until_formed;

fn leads_and_serves(broker: &Broker) -> bool {
    health(broker)["role"] == "leader"
        && broker.plain_client().get("/api/v1/pop/queue/other").status == 204
}

#[track_caller]
fn assert_takes_over(broker: &Broker) {
    eventually_within(WAIT_TIMEOUT, "the new leader serves", || leads_and_serves(broker));
}

fn set_standby_names(database: &Database, names: &str) {
    database.execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"));
    database.execute("SELECT pg_reload_conf()");
}

#[test]
fn sigterm_hands_over_before_the_drain_ends() {
    let pair = Pair::start_with(BrokerBuilder::any().set("QUEEN_DRAIN_TIMEOUT_MS", "1h"));
    let (mut session, service) = (pair.leader.session(), name_with_owners(2, 1, 2));
    session.serve(&service, json!({}));
    let id = session.call(Frame::call(&service, 7));
    let held = session.next_call();
    let mut slow_client = pair.leader.plain_client();
    slow_client.send_raw(b"GET /health HT");
    assert_eq!(push(&pair.follower, 1), "queued");
    pair.leader.send_sigterm();
    // The leader drains until the call has its reply.
    eventually_within(WAIT_TIMEOUT, "the new leader serves", || {
        session.send_pong();
        leads_and_serves(&pair.follower)
    });
    session.send_data([held.echo()]);
    assert_eq!(session.reply(id), 7);
    drop(session);
    assert!(pair.leader.wait_for_exit().success());
    assert_eq!(consume(&pair.follower), [1]);
    assert_eq!(select_count(&pair.database, "SELECT count(*) FROM queen.broker"), 1);
}

#[test]
fn sigterm_fails_no_forwarded_push() {
    let pair = Pair::start();
    let third = start_as(&pair.plan, "follower");
    wait_until_formed(&[&pair.leader, &pair.follower, &third]);
    let brokers = [&pair.follower, &third];
    std::thread::scope(|scope| {
        for (first, broker) in [0, 200].into_iter().zip(brokers) {
            let leader = &pair.leader;
            scope.spawn(move || {
                for number in first..first + 200 {
                    if number == 50 {
                        leader.send_sigterm();
                    }
                    push(broker, number);
                }
            });
        }
    });
    brokers.into_iter().for_each(wait_until_drained);
    let mut numbers = consume(&third);
    // A stable sort, which keeps each producer's order.
    numbers.sort_by_key(|number| number.as_u64() >= Some(200));
    assert_eq!(numbers, Vec::from_iter(0..400));
}

#[test]
fn sigterm_loses_no_message_of_a_long_poll_that_is_being_committed() {
    let pair = Pair::start();
    push(&pair.leader, 1);
    assert_eq!(consume(&pair.leader), [1]);
    push(&pair.leader, 2);
    let mut lock_holder = pair.database.client();
    lock_holder.batch_execute("BEGIN; LOCK queen.durable_cursor IN SHARE MODE").unwrap();
    let mut client = pair.leader.plain_client();
    client.send("GET", &format!("{LONG_POLL}&autoAck=true"), None);
    wait_until_blocked_by(&mut lock_holder);

    pair.leader.send_sigterm();
    eventually_within(WAIT_TIMEOUT, "the leader stops", || {
        std::net::TcpStream::connect(pair.leader.address()).is_err()
    });
    lock_holder.batch_execute("COMMIT").unwrap();
    let response = client.read();
    assert!(pair.leader.wait_for_exit().success());
    wait_for_health(&pair.follower, "role", "leader");
    // On a busy machine, the commit can time out instead. An error leaves its outcome open.
    match response.status {
        200 => assert_eq!(payloads(&response), [2]),
        204 => assert_eq!(consume(&pair.follower), [2]),
        status => assert_eq!(response.json()["code"], "durable_unavailable", "{status}"),
    }
}

#[test]
fn lease_survives_kill_of_the_leader() {
    let pair = Pair::start();
    push(&pair.leader, 1);
    let mut client = pair.follower.plain_client();
    let message = client.get(POP).expect(200)["messages"][0].take();
    let mut waiting = pair.start_long_poll();
    pair.leader.kill();
    pair.assert_departure_is_noticed(&pair.follower);
    assert_takes_over(&pair.follower);
    assert_eq!(waiting.read().expect(429)["code"], "outcome_unknown");

    push(&pair.follower, 2);
    assert!(consume(&pair.follower).is_empty(), "the partition is still leased");
    let ack = json!({
        "transactionId": message["transactionId"], "partitionId": message["partitionId"],
        "leaseId": message["leaseId"], "status": "completed",
    });
    let acked = client.post("/api/v1/ack/batch", &json!({"acknowledgments": [ack]}));
    assert_eq!(acked.expect(200)[0]["success"], true);
    assert_eq!(consume(&pair.follower), [2]);
}

#[test]
#[ignore = "slow"]
fn frozen_leader_is_replaced_and_fenced() {
    const GROUP_POP: &str = "/api/v1/pop/queue/q?consumerGroup=g&subscriptionMode=new";
    let pair = Pair::start();
    let mut registering = pair.leader.plain_client();
    fill_partitions(&mut registering, 0..100_000);
    push(&pair.follower, 1);
    let mut stale = pair.leader.plain_client();
    let mut forwarded = pair.follower.plain_client();

    registering.send("GET", GROUP_POP, None);
    sleep(Duration::from_millis(20));
    suspend(pair.leader.pid());
    forwarded.send("GET", "/api/v1/pop/queue/other", None);
    stale.send("POST", PUSH, Some(push_body(3).to_string().as_bytes()));
    // The documented 10 s.
    pair.assert_departure_within(40, &pair.follower);
    assert_takes_over(&pair.follower);
    assert_eq!(forwarded.read().expect(503)["code"], "outcome_unknown");
    assert_eq!(push(&pair.follower, 2), "queued");

    // According to the old leader's cache, the offset of message 2 is still free.
    signal(pair.leader.pid(), Signal::CONT);
    stale.read().expect(201);
    wait_for_health(&pair.leader, "role", "follower");
    wait_until_drained(&pair.leader);
    let response = stale.get("/api/v1/pop/queue/q/partition/Default?batch=10");
    assert_eq!(payloads(&response), [1, 2, 3]);
}

#[test]
fn lone_broker_leads_immediately_after_restart() {
    let database = Database::create();
    let plan = BrokerBuilder::any().on_database(&database);
    start_as(&plan, "leader").terminate();
    start_as(&plan, "leader").kill();
    let other_port = start_as(&plan, "leader");
    other_port.kill();
    let same_port = other_port.restart();
    assert_eq!(push(&same_port, 1), "queued");
    eventually_within(WAIT_TIMEOUT, "the earlier incarnations are evicted", || {
        select_count(&database, "SELECT count(*) FROM queen.broker") == 1
    });
}

#[test]
fn requests_of_a_worker_get_429_during_a_database_outage() {
    let pair = Pair::start_on_dedicated_server();
    let ack = json!({"transactionId": "1", "partitionId": "1"});
    let acking = json!({"type": "ack", "transactionId": "1", "partitionId": "1"});
    let pushing = json!({"type": "push", "items": [{"queue": "q", "payload": 1}]});
    pair.database.server().stop_immediately();
    for broker in [&pair.leader, &pair.follower] {
        eventually_within(WAIT_TIMEOUT, "the engine has noticed the outage", || {
            // An ack would also fail with this code if only the load of its partition had failed.
            let extended = broker.plain_client().post("/api/v1/lease/1/extend", &json!({}));
            extended.json()["code"] == "durable_unavailable"
        });
        for (path, body, expected) in [
            ("ack", &ack, (429, None)),
            ("ack/batch", &json!({"acknowledgments": [ack]}), (429, None)),
            ("lease/1/extend", &json!({}), (429, None)),
            ("transaction", &json!({"operations": [pushing, acking]}), (429, None)),
            ("transaction", &json!({"operations": [pushing]}), (503, Some("1"))),
        ] {
            let response = broker.plain_client().post(&format!("/api/v1/{path}"), body);
            assert_eq!(response.json()["code"], "durable_unavailable", "{path}");
            assert_eq!((response.status, response.header("retry-after")), expected, "{path}");
        }
    }
}

#[test]
fn database_outage_keeps_the_view_and_the_push_order() {
    let pair = Pair::start_on_dedicated_server();
    let version = || select_count(&pair.database, "SELECT view_version FROM queen.cluster");
    let before = version();
    assert_eq!(push(&pair.follower, 0), "queued");
    pair.database.server().stop();
    // Longer than the failure timeout.
    sleep(Duration::from_secs(6));
    wait_for_health(&pair.follower, "status", "degraded");
    assert_eq!(health(&pair.leader)["role"], "leader");
    assert_eq!(push(&pair.follower, 1), "buffered");
    assert_eq!(health(&pair.leader)["buffered"], 1);
    assert_eq!(pair.follower.plain_client().get(POP).expect(503)["code"], "durable_unavailable");

    pair.database.server().restart();
    let mut last = 1;
    eventually_within(WAIT_TIMEOUT, "pushes are committed again", || {
        last += 1;
        push(&pair.follower, last) == "queued"
    });
    let batches = std::iter::repeat_with(|| consume(&pair.leader));
    let numbers: Vec<_> = batches.take_while(|batch| !batch.is_empty()).flatten().collect();
    assert_eq!(numbers, Vec::from_iter(0..=last));
    assert_eq!(version(), before);
}

#[test]
fn missing_standby_degrades_followers_and_blocks_new_views() {
    let pair = Pair::start_on_dedicated_server();
    set_standby_names(&pair.database, "missing");
    wait_for_health(&pair.follower, "status", "degraded");
    assert!(health(&pair.follower)["reason"].is_string());

    pair.leader.kill();
    let elected = format!(
        "SELECT count(*) FROM queen.leader l JOIN queen.broker b ON b.incarnation = l.broker
         WHERE b.address = '{}'",
        pair.follower.address()
    );
    eventually_within(WAIT_TIMEOUT, "the election commits on the primary", || {
        select_count(&pair.database, &elected) == 1
    });
    sleep(Duration::from_millis(500));
    assert_eq!(health(&pair.follower)["role"], "follower");

    set_standby_names(&pair.database, "");
    wait_for_health(&pair.follower, "role", "leader");
    wait_until_connected(&pair.follower);
}
