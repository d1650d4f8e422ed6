//! The traffic counters and the consumer count of a durable queue.

use serde_json::json;

use crate::durable::fixture::{Fixture, Queue, WAIT_TIMEOUT};
use crate::support::{encode, eventually_within};

#[track_caller]
fn wait_for_counts(queue: &Queue, expected: &[(&str, u64)]) {
    let path = format!("activity/queues?class=durable&queue={}", encode(&queue.name));
    eventually_within(WAIT_TIMEOUT, &format!("the queue reports {expected:?}"), || {
        let page = queue.get(&path).expect(200);
        expected.iter().all(|&(key, count)| page["queues"][0][key] == count)
    });
}

#[test]
fn every_path_is_counted() {
    let full = Queue::configured(json!({"maxSize": 4, "retryLimit": 0, "leaseTime": 3_600}));
    let push = json!({"type": "push", "items": [{"queue": full.name, "payload": 0}]});
    let transaction = json!({"operations": [push]});
    full.push("a", &[1]);
    full.ack("group", &full.pop("group", "batch=1"), "failed");
    full.push("a", &[1, 2]);
    full.push("b", &[3, 4]);
    assert_eq!(full.post("transaction", &transaction).json()["success"], true);
    assert_ne!(full.post("transaction", &transaction).json()["success"], true);
    let item = json!({"queue": full.name, "payload": 0});
    assert_ne!(full.post("push", &json!({"items": [item, item]})).status, 201);
    // One lease on three partitions is one consumer.
    assert_eq!(full.pop("group", "batch=10").len(), 4);

    let dropping =
        Queue::configured(json!({"maxSize": 2, "overflow": "dropOldest", "onExpired": "drop"}));
    dropping.push("a", &[1, 2]);
    let timer = json!({
        "op": "schedule", "queue": dropping.name, "timerKey": "key", "delayMs": 1, "txn": "3",
        "payload": "Mw==",
    });
    dropping.post("timers", &json!([timer])).expect(200);

    wait_for_counts(
        &full,
        &[("pushed", 5), ("popped", 5), ("rejected", 3), ("dropped", 0), ("consumers", 1)],
    );
    wait_for_counts(&dropping, &[("pushed", 3), ("rejected", 0), ("dropped", 1), ("consumers", 0)]);
}

#[test]
fn message_is_either_a_dead_letter_or_dropped() {
    let evicting = Queue::configured(json!({"maxSize": 1, "overflow": "dropOldest"}));
    evicting.push("a", &[1]);
    evicting.push("a", &[2]);

    let limited = Queue::configured(json!({"maxDeliveries": 1}));
    limited.push("a", &[1, 2]);
    limited.pop("group", "batch=1&leaseSeconds=1");
    eventually_within(WAIT_TIMEOUT, "the second message is delivered", || {
        limited.pop("group", "batch=1").len() == 1
    });

    let discarding = Queue::configured(
        json!({"retryLimit": 0, "deadLetterQueue": false, "dlqAfterMaxRetries": false}),
    );
    discarding.push("a", &[1]);
    discarding.ack("group", &discarding.pop("group", "batch=1"), "failed");

    wait_for_counts(&evicting, &[("pushed", 2), ("deadLetters", 1), ("dropped", 0)]);
    wait_for_counts(&limited, &[("popped", 2), ("deadLetters", 1), ("dropped", 0)]);
    wait_for_counts(&discarding, &[("deadLetters", 0), ("dropped", 1)]);
}

#[test]
fn expired_message_within_a_batch_is_not_counted_as_completed() {
    let fixture = std::sync::Arc::new(Fixture::start());
    let queue = Queue::on(fixture.clone(), json!({}));
    let item = |ttl_ms| json!({"queue": queue.name, "payload": 1, "ttlMs": ttl_ms});
    let items = [3_600_000, 1, 3_600_000].map(item);
    queue.post("push", &json!({"items": items})).expect(201);
    eventually_within(WAIT_TIMEOUT, "one message expires", || {
        queue.get("dlq").expect(200)["total"] == 1
    });
    assert_eq!(queue.ack_all("g"), 2);
    let mut completed = 0;
    eventually_within(WAIT_TIMEOUT, "the acks are counted", || {
        let text = fixture.broker.metrics();
        let samples = text.lines().filter(|line| line.starts_with("queen_queue_completed_total"));
        let own = samples.filter(|line| line.contains(&queue.name));
        completed = own.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum();
        completed > 0
    });
    assert_eq!(completed, 2);
}
