//! The state of a consumer group, and its blocking message.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::durable::fixture::{Fixture, Queue, wait_until_connected};

/// Moves the recorded past back by a day. Leases keep their deadlines.
const A_DAY_PASSES: &str = "
    UPDATE queen.durable_group SET created_us = created_us - 86400000000;
    UPDATE queen.durable_segment SET created_us = created_us - 86400000000;
    UPDATE queen.durable_cursor SET
        delivered_us = greatest(delivered_us - 86400000000, 0),
        acked_us = greatest(acked_us - 86400000000, 0)";
const DAY_S: u64 = 86_400;

fn detail(queue: &Queue, group: &str) -> Value {
    queue.get(&queue.group_path(group)).expect(200)
}

#[track_caller]
fn assert_state(queue: &Queue, group: &str, state: &str) -> Value {
    let row = detail(queue, group);
    assert_eq!(row["state"], state, "{row}");
    row
}

#[test]
fn states_are_right_after_a_restart() {
    let fixture = Arc::new(Fixture::start());
    let queue = Queue::on(Arc::clone(&fixture), json!({"leaseTime": 3_600}));
    queue.push("a", &[1]);
    queue.ack_all("dead");
    queue.push("a", &[2, 3]);
    queue.pop("silent", "batch=1");
    queue.ack("failing", &queue.pop("failing", "batch=1"), "retry");
    queue.ack_all("quiet");
    let delayed = Queue::on(Arc::clone(&fixture), json!({"delayedProcessing": 2 * DAY_S}));
    delayed.push("a", &[1]);
    assert!(delayed.pop("waiting", "batch=1").is_empty());
    assert_state(&queue, "silent", "Stable");

    fixture.broker.kill();
    fixture.database.execute(A_DAY_PASSES);
    let restarted = fixture.broker.restart();
    wait_until_connected(&restarted);

    let silent = assert_state(&queue, "silent", "Stuck");
    assert!(silent["noProgressSeconds"].as_u64() >= Some(DAY_S), "{silent}");
    assert!(silent["lastAckAt"].is_null() && silent["blocking"]["leasedUntil"].is_string());
    let failing = assert_state(&queue, "failing", "Stuck");
    assert_eq!(failing["blocking"]["lastError"], "it failed");
    assert!(assert_state(&queue, "dead", "Idle")["lastAckAt"].is_string());
    assert!(assert_state(&queue, "quiet", "Stable")["blocking"].is_null());
    assert_state(&delayed, "waiting", "Stable");

    // Neither a redelivery nor progress in another partition helps a stuck one.
    queue.ack("failing", &queue.pop("failing", "batch=1"), "retry");
    assert_eq!(assert_state(&queue, "failing", "Stuck")["blocking"]["attempts"], 2);
    queue.push("b", &[4]);
    assert_eq!(queue.ack_all("silent"), 1);
    assert_eq!(assert_state(&queue, "silent", "Stuck")["blocking"]["partition"], "a");

    // The first message after a quiet day is no problem, whether it waits or has been delivered.
    assert_state(&queue, "quiet", "Stable");
    assert_eq!(queue.pop("quiet", "batch=1").len(), 1);
    assert_state(&queue, "quiet", "Stable");

    // A worker that has just started on an old backlog is not stuck.
    let resumed = queue.pop("dead", "batch=1");
    assert_state(&queue, "dead", "Lagging");
    queue.ack("dead", &resumed, "completed");
    queue.ack_all("dead");
    assert_state(&queue, "dead", "Stable");
}

#[test]
fn first_delivery_may_use_all_of_its_lease() {
    let fixture = Arc::new(Fixture::start());
    let queue = Queue::on(Arc::clone(&fixture), json!({"leaseTime": 3_600}));
    queue.push("a", &Vec::from_iter(1..=12));
    queue.push("b", &[13]);
    let long = format!("batch=1&leaseSeconds={DAY_S}");
    queue.pop("working", &long);
    let lease_id = queue.pop("extending", "batch=1")[0]["leaseId"].take();
    let extend = format!("/api/v1/lease/{}/extend", lease_id.as_str().unwrap());
    fixture.broker.plain_client().post(&extend, &json!({"seconds": DAY_S})).expect(200);
    let both = format!("batch=13&leaseSeconds={DAY_S}");
    queue.ack("failing", &queue.pop("failing", &both), "retry");
    assert_eq!(queue.pop("failing", &both).len(), 13);
    queue.pop("mixed", &long);
    queue.pop("mixed", "batch=1");

    fixture.database.execute(&A_DAY_PASSES.replace("86400000000", "7200000000"));
    let working = assert_state(&queue, "working", "Stable");
    assert!(working["blocking"]["leasedUntil"].is_string(), "{working}");
    for group in ["extending", "failing", "mixed"] {
        assert_state(&queue, group, "Stuck");
    }
}

#[test]
fn blocking_message_has_its_own_attempts_and_error() {
    let queue = Queue::configured(json!({"retryLimit": 1}));
    queue.push("a", &[1, 2, 3]);
    queue.ack("group", &queue.pop("group", "batch=1"), "completed");
    queue.ack("group", &queue.pop("group", "batch=1"), "failed");
    let second_delivery = queue.pop("group", "batch=1");
    let blocking = detail(&queue, "group")["blocking"].clone();
    assert_eq!((&blocking["transactionId"], &blocking["data"]), (&json!("2"), &json!(2)));
    assert_eq!((&blocking["offset"], &blocking["attempts"]), (&json!(1), &json!(2)));
    assert_eq!(blocking["lastError"], "it failed");
    assert_eq!(blocking["partitionId"], second_delivery[0]["partitionId"]);

    queue.ack("group", &second_delivery, "failed");
    assert_eq!(detail(&queue, "group")["blocking"]["attempts"], 0);
    queue.pop("group", "batch=1");
    let blocking = detail(&queue, "group")["blocking"].clone();
    assert_eq!((&blocking["data"], &blocking["attempts"]), (&json!(3), &json!(1)));
    assert_eq!(blocking["lastError"], Value::Null);
    assert_eq!(queue.get(&queue.group_path("unknown")).expect(404)["code"], "not_found");
}

#[test]
fn dropped_messages_are_not_acks() {
    let queue = Queue::configured(json!({"maxSize": 1, "overflow": "dropOldest"}));
    assert!(queue.pop("group", "batch=1").is_empty());
    queue.push("a", &[1]);
    queue.push("a", &[2]);
    let row = detail(&queue, "group");
    assert_eq!((&row["lastAckAt"], &row["blocking"]["data"]), (&Value::Null, &json!(2)), "{row}");
}
