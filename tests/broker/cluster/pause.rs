//! A pause of pushes keeps the order of a producer that alternates between brokers.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::*;
use crate::support::link::Link;

/// The leader logs this once it knows of a follower's spool.
const ANNOUNCED: &str = "another broker has a spool";

/// Pushes the numbers to the brokers in turn, and asserts that they are spooled.
#[track_caller]
fn spool_in_turn(pair: &Pair, numbers: Range<u64>) {
    for (number, broker) in numbers.zip([&pair.leader, &pair.follower].into_iter().cycle()) {
        assert_eq!(push(broker, number), "buffered");
    }
}

#[track_caller]
fn resume_and_expect(pair: &Pair, numbers: Range<u64>) {
    pair.pause_pushes(false);
    [&pair.leader, &pair.follower].into_iter().for_each(wait_until_drained);
    let mut consumed = Vec::new();
    while let batch @ [_, ..] = &consume(&pair.leader)[..] {
        consumed.extend_from_slice(batch);
    }
    assert_eq!(consumed, Vec::from_iter(numbers));
}

#[test]
fn leader_spools_the_pushes_of_all_brokers() {
    for shards in [1, 24] {
        let pair = Pair::start_with(BrokerBuilder::any().set("QUEEN_SHARDS", shards));
        pair.pause_pushes(true);
        spool_in_turn(&pair, 0..10);
        assert_eq!(health(&pair.leader)["buffered"], 10);
        let push = json!({"type": "push", "items": push_body(0)["items"]});
        let transaction = json!({"operations": [push]});
        let rejected = pair.follower.plain_client().post("/api/v1/transaction", &transaction);
        assert!(rejected.expect(503)["error"].to_string().contains("paused"));
        resume_and_expect(&pair, 0..10);
    }
}

#[test]
fn forwarded_push_does_not_overtake_the_replay() {
    let pair = Pair::start();
    pair.pause_pushes(true);
    spool_in_turn(&pair, 0..3);
    // The replay cannot read its position.
    let mut lock = pair.database.client();
    lock.batch_execute("BEGIN; LOCK queen.durable_spool").unwrap();
    pair.pause_pushes(false);
    assert_eq!(push(&pair.follower, 3), "buffered");
    drop(lock);
    resume_and_expect(&pair, 0..4);
}

#[test]
fn pushes_in_flight_keep_their_order_across_pauses() {
    let pair = Pair::start();
    let (count, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let producer = scope.spawn(|| {
            let mut clients = [&pair.leader, &pair.follower].map(Broker::plain_client);
            while !is_done.load(Ordering::Relaxed) {
                for client in &mut clients {
                    let first = count.fetch_add(4, Ordering::Relaxed);
                    for number in first..first + 4 {
                        client.send("POST", PUSH, Some(push_body(number).to_string().as_bytes()));
                    }
                    (0..4).for_each(|_| _ = client.read().expect(201));
                }
            }
        });
        for round in 0..10 {
            pair.pause_pushes(round % 2 == 0);
            let target = count.load(Ordering::Relaxed) + 40;
            eventually_within(WAIT_TIMEOUT, "the producer continues", || {
                count.load(Ordering::Relaxed) >= target || producer.is_finished()
            });
        }
        is_done.store(true, Ordering::Relaxed);
    });
    resume_and_expect(&pair, 0..count.into_inner());
}

#[test]
fn full_spool_of_the_leader_rejects_forwarded_pushes() {
    let pair = Pair::start_with(BrokerBuilder::any().set("QUEEN_SPOOL_MAX_BYTES", 1 << 20));
    pair.pause_pushes(true);
    spool_in_turn(&pair, 0..4);
    let filler = json!({"items": [{"queue": "filler", "payload": "x".repeat(600_000)}]});
    pair.leader.plain_client().post(PUSH, &filler).expect(201);
    let rejected = pair.follower.plain_client().post(PUSH, &push_body("x".repeat(600_000)));
    rejected.assert_error(503, "durable_unavailable");
    assert!(rejected.text().contains("is full"), "{rejected:?}");
    assert_eq!(health(&pair.follower).get("buffered"), None);
    resume_and_expect(&pair, 0..4);
}

#[test]
fn stopped_follower_takes_no_messages_with_it() {
    let pair = Pair::start();
    pair.pause_pushes(true);
    spool_in_turn(&pair, 0..4);
    pair.follower.terminate();
    assert_eq!(push(&pair.leader, 4), "buffered");
    let pair = Pair { follower: pair.follower.restart(), ..pair };
    wait_until_connected(&pair.follower);
    assert_eq!(health(&pair.leader)["buffered"], 5);
    resume_and_expect(&pair, 0..5);
}

#[test]
fn former_leader_forwards_once_its_spool_is_announced() {
    let pair = Pair::start();
    pair.pause_pushes(true);
    spool_in_turn(&pair, 0..4);
    let pair = pair.swap_roles();
    pair.leader.wait_for_log(ANNOUNCED);
    spool_in_turn(&pair, 4..10);
    assert_eq!(health(&pair.follower)["buffered"], 4);
    resume_and_expect(&pair, 0..10);
}

#[test]
fn retry_after_a_lost_response_is_stored_once() {
    let link = Link::start();
    let cluster = Cluster::start_on(Database::create(), |index, plan| {
        if index == 0 { plan.start_behind(&link) } else { start_as(&plan, "follower") }
    });
    let pair = Pair::new(cluster, BrokerBuilder::any());
    pair.pause_pushes(true);
    let mut client = pair.follower.plain_client();
    client.post(PUSH, &push_body(0)).expect(201);
    let body = json!({"items": [{"queue": "q", "payload": 1, "transactionId": "lost"}]});
    link.set_responses_blocked(true);
    client.send("POST", PUSH, Some(body.to_string().as_bytes()));
    eventually_within(WAIT_TIMEOUT, "the leader has spooled it", || {
        health(&pair.leader)["buffered"] == 2
    });
    link.cut();
    link.set_responses_blocked(false);
    client.read().assert_error(503, "outcome_unknown");
    assert_eq!(health(&pair.follower).get("buffered"), None);

    eventually_within(WAIT_TIMEOUT, "the link is back", || client.get(POP).status == 204);
    client.post(PUSH, &body).expect(201);
    spool_in_turn(&pair, 2..4);
    resume_and_expect(&pair, 0..4);
}

/// Spools 0 to 2 at a leader, which then returns as a follower.
fn pair_with_former_leader() -> Pair {
    let pair = Pair::start();
    pair.pause_pushes(true);
    for number in 0..3 {
        assert_eq!(push(&pair.follower, number), "buffered");
    }
    pair.swap_roles()
}

#[test]
fn new_leader_replays_after_its_predecessor() {
    let pair = pair_with_former_leader();
    assert_eq!(push(&pair.leader, 3), "buffered");
    pair.leader.wait_for_log(ANNOUNCED);
    resume_and_expect(&pair, 0..4);
}

#[test]
fn push_after_the_resume_follows_the_spool_of_a_former_leader() {
    let pair = pair_with_former_leader();
    pair.leader.wait_for_log(ANNOUNCED);
    let resume = json!({"enabled": false});
    pair.leader.plain_client().post("/api/v1/system/maintenance", &resume).expect(200);
    push(&pair.leader, 3);
    resume_and_expect(&pair, 0..4);
}

#[test]
fn spools_take_turns_if_a_broker_leads_twice() {
    let pair = Pair::start();
    pair.pause_pushes(true);
    assert_eq!(push(&pair.leader, 0), "buffered");
    for (number, old, new) in [(1, &pair.leader, &pair.follower), (2, &pair.follower, &pair.leader)]
    {
        old.while_stopped(|| wait_for_health(new, "role", "leader"));
        new.wait_for_log(ANNOUNCED);
        assert_eq!(push(new, number), "buffered");
    }
    resume_and_expect(&pair, 0..3);
}

#[test]
#[ignore = "slow"]
fn lost_spool_does_not_stall_the_leader() {
    let pair = pair_with_former_leader();
    assert_eq!(push(&pair.leader, 3), "buffered");
    pair.leader.wait_for_log(ANNOUNCED);
    pair.follower.kill();
    let resume = json!({"enabled": false});
    pair.leader.plain_client().post("/api/v1/system/maintenance", &resume).expect(200);
    wait_until_drained(&pair.leader);
    assert_eq!(consume(&pair.leader), [3]);
}
