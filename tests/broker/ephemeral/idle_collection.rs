//! Garbage collection of idle implicit queues and partitions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::poll::{eventually_within, step};
use crate::support::{Broker, BrokerBuilder, Queue, each_builder, shared, unique};

/// The 1 s idle timeout plus several collection passes.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(30);

fn with_short_idle_timeout(test: impl Fn(&Broker) + Sync) {
    each_builder(|builder| {
        let broker: Arc<Broker> = shared(builder.set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1));
        test(&broker);
    });
}

#[track_caller]
fn assert_collected(queue: &Queue) {
    eventually_within(COLLECTION_TIMEOUT, "the queue is collected", || queue.row().is_none());
    queue.try_depth("").assert_error(404, "ephemeral_queue_not_found");
}

#[test]
fn idle_empty_queue_is_collected() {
    with_short_idle_timeout(|broker| {
        let queue = broker.queue("idle-empty");
        queue.push(&[json!(1)]);
        let message = queue.pop_one("");
        queue.ack(None, &[message]);
        assert_collected(&queue);
    });
}

#[test]
fn non_empty_and_declared_queues_are_kept() {
    with_short_idle_timeout(|broker| {
        let full = broker.queue("non-empty");
        full.push(&[json!("kept")]);
        let declared = broker.queue("non-empty");
        declared.configure(json!({}));
        let leased = broker.queue("non-empty-leased");
        leased.push(&[json!("kept")]);
        leased.pop_one("group=g");
        // Created last, so the others have been idle longer by the time it is collected.
        let other = broker.queue("non-empty-other");
        assert_eq!(other.pop(""), []);
        assert_collected(&other);
        assert_eq!(full.pop_payloads(""), [json!("kept")]);
        assert_eq!(declared.row().unwrap()["tier"], "declared");
        assert_eq!(leased.held().0, 1);
    });
}

#[test]
fn polled_queue_is_kept() {
    with_short_idle_timeout(|broker| {
        let queue = broker.queue("polled-queue");
        assert_eq!(queue.pop("group=g"), []);
        let until = Instant::now() + Duration::from_millis(2_500);
        while Instant::now() < until {
            let polled = Instant::now();
            assert_eq!(queue.pop("group=g"), []);
            let was_idle = || polled.elapsed() >= Duration::from_millis(900);
            assert!(queue.row().is_some() || was_idle(), "collected while polled");
            step();
        }
        assert_collected(&queue);
    });
}

#[test]
fn parked_pop_prevents_collection() {
    with_short_idle_timeout(|broker| {
        let queue = broker.queue("parked-keeps");
        let mut parked = queue.park(broker.client(), "group=g");
        let other = broker.queue("parked-keeps-other");
        assert_eq!(other.pop(""), []);
        assert_collected(&other);
        assert_eq!(queue.waiting(), 1);
        queue.push(&[json!("in time")]);
        assert_eq!(parked.message().payload, "in time");
    });
}

#[test]
fn empty_partitions_are_collected() {
    with_short_idle_timeout(|broker| {
        let queue = broker.queue("idle-partitions");
        queue.push_to("kept", &[json!(1)]);
        for number in 0..100 {
            queue.push_to(&format!("p{number}"), &[json!(1)]);
        }
        assert_eq!(queue.row().unwrap()["partitions"], 101);
        for number in 0..100 {
            queue.pop_one(&format!("partition=p{number}&autoAck=true"));
        }
        eventually_within(COLLECTION_TIMEOUT, "the empty partitions are gone", || {
            queue.row().unwrap()["partitions"] == 1
        });
        assert_eq!(queue.pop_payloads(""), [json!(1)]);
    });
}

#[test]
fn zero_idle_timeout_disables_collection() {
    let never = BrokerBuilder::any().set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 0).start();
    let collecting = shared(BrokerBuilder::any().set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1));
    let kept = never.queue("never-collected");
    assert_eq!(kept.pop(""), []);
    let gone = collecting.queue("soon-collected");
    assert_eq!(gone.pop(""), []);
    assert_collected(&gone);
    assert!(kept.row().is_some());
}

#[test]
fn many_idle_queues_are_collected() {
    with_short_idle_timeout(|broker| {
        let prefix = unique("crowd");
        let mut client = broker.client();
        for number in 0..2_000 {
            let body = json!({
                "queue": format!("{prefix}/{number}"), "messages": [{"payload": number}],
            });
            client.post("/api/v1/ephemeral/push", &body).expect(201);
            let target = format!("/api/v1/ephemeral/pop?queue={prefix}%2F{number}&autoAck=true");
            let received = client.get(&target).expect(200);
            assert_eq!(received["messages"][0]["payload"], number);
        }
        let list = format!("/api/v1/ephemeral/queues?prefix={prefix}%2F");
        eventually_within(Duration::from_secs(20), "all are collected", || {
            client.get(&list).expect(200)["count"] == 0
        });
    });
}
