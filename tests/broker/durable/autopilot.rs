//! Pops that leave their size to the broker, and batches that fail as a whole.

use serde_json::{Value, json};

use crate::durable::fixture::Queue;
use crate::support::encode;

const LEASE: &str = "leaseSeconds=86400";

fn pop(queue: &Queue, query: &str) -> Vec<Value> {
    let response = queue.get(&format!(
        "pop/queue/{}?consumerGroup=g&subscriptionMode=all&{LEASE}&{query}",
        encode(&queue.name)
    ));
    if response.status == 204 {
        Vec::new()
    } else {
        response.expect(200)["messages"].as_array().unwrap().clone()
    }
}

/// Pops and acks with `status`, and returns the sizes of the batches.
fn sizes<const N: usize>(queue: &Queue, query: &str, status: &str) -> [usize; N] {
    [(); N].map(|()| {
        let messages = pop(queue, query);
        queue.ack("g", &messages, status);
        messages.len()
    })
}

#[test]
fn fast_group_reaches_full_batches_and_explicit_limits_stay() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &Vec::from_iter(0..1_000));
    assert_eq!(sizes(&queue, "autopilot=true", "completed"), [1, 4, 16, 64, 200, 200]);
    assert_eq!(sizes(&queue, "autopilot=true&batch=300", "completed"), [300]);
    assert_eq!(queue.pop("other", "autopilot=true&batch=300").len(), 300);
    assert_eq!(queue.pop("without-autopilot", "").len(), 200);
}

#[test]
fn ready_partitions_are_divided_among_the_workers() {
    let queue = Queue::configured(json!({}));
    (0..43).for_each(|number| queue.push(&number.to_string(), &[number]));
    let busy = [(); 3].map(|()| pop(&queue, "autopilot=true").len());
    assert_eq!(busy, [1, 1, 1]);
    assert_eq!(pop(&queue, "autopilot=true&batch=100").len(), 10);
    assert_eq!(pop(&queue, "autopilot=true&batch=100&partitions=25").len(), 25);
}

#[test]
fn failed_batch_is_split_only_if_its_pop_named_no_size() {
    for (query, expected, dead_letters) in
        [("", [3, 1, 1, 1, 1], 2), ("batch=9", [3, 3, 2, 2, 1], 2)]
    {
        let queue = Queue::configured(json!({"retryLimit": 1}));
        queue.push("p", &[1, 2, 3]);
        assert_eq!(sizes(&queue, query, "failed"), expected, "{query}");
        let list = queue.get(&format!("dlq?queue={}", encode(&queue.name))).expect(200);
        assert_eq!(list["messages"].as_array().unwrap().len(), dead_letters);
    }
}

#[test]
fn batches_resume_after_the_messages_of_a_failed_one() {
    let queue = Queue::configured(json!({"retryLimit": 0}));
    queue.push("p", &[1, 2]);
    assert_eq!(sizes(&queue, "", "failed"), [2]);
    queue.push("p", &[3, 4, 5]);
    assert_eq!(sizes(&queue, "", "completed"), [1, 1, 3]);
}
