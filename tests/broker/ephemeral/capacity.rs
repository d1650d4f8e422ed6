//! Queue and broker capacity limits under the `reject` and `dropOldest` policies.

use serde_json::{Value, json};

use crate::support::queue::numbers;
use crate::support::{Response, each_builder, each_setup};

/// A JSON string of exactly `bytes` bytes, including quotes.
fn sized(bytes: usize) -> Value {
    assert!(bytes >= 2);
    json!("x".repeat(bytes - 2))
}

#[track_caller]
fn assert_full(response: &Response) {
    response.assert_error(429, "queue_full");
    assert_eq!(response.header("retry-after"), Some("1"));
}

#[test]
fn reject_policy_keeps_oldest() {
    each_setup(|broker| {
        let queue = broker.queue("reject-policy");
        queue.configure(json!({"maxLength": 2, "policy": "reject"}));
        queue.push(&numbers(0..2));
        assert_full(&queue.try_push(None, &[json!(2)]));
        assert_eq!(queue.depth()["pending"], 2);
        assert_eq!(queue.pop_payloads("batch=9"), numbers(0..2));
    });
}

#[test]
fn drop_oldest_keeps_newest() {
    each_setup(|broker| {
        let queue = broker.queue("drop-oldest");
        queue.configure(json!({"maxLength": 2, "policy": "dropOldest"}));
        for number in 0..5 {
            queue.push(&[json!(number)]);
        }
        assert_eq!(queue.drops("bounds"), 3);
        assert_eq!(queue.pop_payloads("batch=9"), numbers(3..5));
    });
}

#[test]
fn slow_group_counts_skipped_messages() {
    each_setup(|broker| {
        let queue = broker.queue("slow-group");
        queue.configure(json!({"maxLength": 2, "policy": "dropOldest"}));
        assert_eq!(queue.pop("group=slow"), []);
        for number in 0..6 {
            queue.push(&[json!(number)]);
        }
        assert_eq!(queue.pop_payloads("batch=9&group=slow"), numbers(4..6));
        assert_eq!(queue.group("slow")["skipped"], 4);
    });
}

#[test]
fn evicted_lease_is_not_counted_as_skipped() {
    each_setup(|broker| {
        let queue = broker.queue("evicted-lease");
        queue.configure(json!({"maxLength": 1, "policy": "dropOldest"}));
        queue.push(&[json!("old")]);
        let old = queue.pop_one("group=g");
        queue.push(&[json!("new")]);
        let outcome = queue.settle_one(Some("g"), &old.id, "completed");
        assert_eq!(outcome, "unknown");
        assert_eq!(queue.group("g")["skipped"], 0);
        assert_eq!(queue.drops("bounds"), 1);
        assert_eq!(queue.pop_payloads("group=g"), [json!("new")]);
    });
}

#[test]
fn full_broker_rejects_push_atomically() {
    each_builder(|builder| {
        let broker = builder.set("QUEEN_EPHEMERAL_MAX_BYTES", 40).start();
        let queue = broker.queue("full-broker");
        queue.push(&[sized(10)]);
        let response = queue.try_push(None, &[sized(15), sized(20)]);
        response.assert_error(503, "ephemeral_unavailable");
        assert_eq!(queue.held(), (1, 10));
        assert_eq!(broker.sample("queen_ephemeral_bytes"), 10.0);
        // The rejected push did not consume any capacity.
        broker.queue("full-broker-other").push(&[sized(30)]);
        assert_eq!(broker.sample("queen_ephemeral_bytes"), 40.0);
        assert_eq!(queue.drops("bounds"), 0);
    });
}

#[test]
fn byte_limit_is_inclusive() {
    each_setup(|broker| {
        for (more, fits) in [(40, true), (41, false)] {
            let queue = broker.queue("byte-limit");
            queue.configure(json!({"maxBytes": 100}));
            queue.push(&[sized(60)]);
            let response = queue.try_push(None, &[sized(more)]);
            if fits {
                response.expect(201);
                assert_eq!(queue.held(), (2, 100));
            } else {
                assert_full(&response);
                assert_eq!(queue.held(), (1, 60));
            }
        }
    });
}

#[test]
fn zero_option_selects_default() {
    each_setup(|broker| {
        let queue = broker.queue("zero-option");
        queue.configure(json!({"maxBytes": 0, "maxLength": 0, "leaseSeconds": 0}));
        let options = queue.row().unwrap()["options"].clone();
        assert_eq!(options["maxBytes"], 16_777_216);
        assert_eq!(options["maxLength"], 10_000);
        assert_eq!(options["leaseSeconds"], 30);
    });
}

#[test]
fn bytes_are_released_once() {
    each_builder(|builder| {
        let broker = builder.start();
        let queue = broker.queue("bytes-are");
        let other = broker.queue("bytes-are-other");
        other.push(&[sized(7)]);
        queue.push(&[sized(10), sized(20), sized(30)]);
        let leased = queue.pop("batch=2");
        queue.ack(None, &leased[..1]);
        queue.settle_one(None, &leased[0].id, "completed");
        assert_eq!(queue.held(), (2, 50));
        queue.reset();
        queue.settle_one(None, &leased[1].id, "completed");
        queue.reset();
        queue.delete();
        queue.delete();
        assert_eq!(broker.sample("queen_ephemeral_bytes"), 7.0);
        let list = other.get("/api/v1/ephemeral/queues").expect(200);
        assert_eq!(list["cellBytes"], 7);
    });
}

#[test]
fn full_queue_rejects_push_atomically() {
    each_setup(|broker| {
        let queue = broker.queue("atomic");
        queue.configure(json!({"maxLength": 3}));
        queue.push(&numbers(0..2));
        assert_full(&queue.try_push(None, &numbers(2..4)));
        assert_eq!(queue.held(), (2, 2));
    });
}

#[test]
fn limit_spans_partitions() {
    each_setup(|broker| {
        let queue = broker.queue("all-partitions");
        queue.configure(json!({"maxLength": 2}));
        queue.push_to("a", &[json!(1)]);
        queue.push_to("b", &[json!(1)]);
        assert_full(&queue.try_push(Some("c"), &[json!(1)]));
    });
}

#[test]
fn drop_oldest_evicts_across_partitions() {
    each_setup(|broker| {
        let queue = broker.queue("oldest-anywhere");
        queue.configure(json!({"maxLength": 4, "policy": "dropOldest"}));
        for (partition, payload) in [("z", "z0"), ("a", "a0"), ("z", "z1"), ("a", "a1")] {
            queue.push_to(partition, &[json!(payload)]);
        }
        queue.push_to("m", &[json!("m0")]);
        assert_eq!(queue.pop_payloads("partition=z&batch=9"), [json!("z1")]);
        queue.push_to("m", &[json!("m1")]);
        assert_eq!(queue.pop_payloads("partition=a&batch=9"), [json!("a1")]);
        assert_eq!(queue.pop_payloads("partition=m&batch=9"), [json!("m0"), json!("m1")]);
        assert_eq!(queue.drops("bounds"), 2);
    });
}

#[test]
fn many_blocked_pushes_all_complete() {
    const PIPELINED: usize = queen_types::limits::PIPELINE_REQUESTS_MAX;
    each_setup(|broker| {
        let mut clients = [(); 8].map(|()| broker.plain_client());
        for _ in 0..20 {
            // The oldest message is in another partition, possibly on another core.
            let queue = broker.queue("crowded");
            queue.configure(json!({"maxLength": 600, "policy": "dropOldest"}));
            queue.push_to("old", &[json!(0)]);
            queue.push_to("new", &vec![json!(0); 599]);
            let body =
                json!({"queue": queue.name, "partition": "new", "messages": [{"payload": 1}]});
            let body = body.to_string().into_bytes();
            for client in &mut clients {
                let push = client.request_bytes("POST", "/api/v1/ephemeral/push", Some(&body));
                client.send_raw(&push.repeat(PIPELINED));
            }
            for client in &mut clients {
                for response in (0..PIPELINED).map(|_| client.read()) {
                    if response.status != 201 {
                        response.assert_error(429, "overloaded");
                    }
                }
            }
        }
    });
}

#[test]
fn drop_oldest_by_bytes_evicts_as_few_as_needed() {
    each_setup(|broker| {
        let queue = broker.queue("oldest-bytes");
        queue.configure(json!({"maxBytes": 100, "policy": "dropOldest"}));
        queue.push(&[sized(30), sized(30), sized(30)]);
        queue.push(&[sized(40)]);
        assert_eq!(queue.held(), (3, 100));
        assert_eq!(queue.drops("bounds"), 1);
    });
}

#[test]
fn push_that_can_never_fit_evicts_nothing() {
    each_setup(|broker| {
        for (policy, payloads, limit) in [
            ("dropOldest", vec![sized(101)], 100),
            ("dropOldest", vec![sized(2), sized(101), sized(2)], 100),
            ("reject", vec![sized(101)], 100),
            ("reject", vec![sized(60), sized(60)], 100),
            ("reject", numbers(0..6), 5),
        ] {
            let queue = broker.queue("never-fits");
            queue.configure(json!({"maxBytes": 100, "maxLength": 5, "policy": policy}));
            queue.push(&[sized(30), sized(30)]);
            let response = queue.try_push(None, &payloads);
            response.assert_error(429, "queue_full");
            assert_eq!(response.json()["permanent"], true);
            assert!(
                response.text().contains(&format!("limited to {limit},")),
                "{}",
                response.text()
            );
            assert_eq!(queue.held(), (2, 60));
            assert_eq!(queue.drops("bounds"), 0);
        }
    });
}

#[test]
fn drop_oldest_evicts_nothing_if_broker_is_full() {
    each_builder(|builder| {
        let broker = builder.set("QUEEN_EPHEMERAL_MAX_BYTES", 40).start();
        let queue = broker.queue("no-room-anyway");
        queue.configure(json!({"maxBytes": 35, "policy": "dropOldest"}));
        queue.push(&[sized(5), sized(5)]);
        broker.queue("no-room-other").push(&[sized(25)]);
        let response = queue.try_push(None, &[sized(30)]);
        response.assert_error(503, "ephemeral_unavailable");
        assert_eq!(queue.held(), (2, 10));
        assert_eq!(queue.drops("bounds"), 0);
    });
}

#[test]
fn lowered_limit_applies_on_next_push() {
    each_setup(|broker| {
        let queue = broker.queue("lower-cap");
        queue.push(&numbers(0..5));
        queue.configure(json!({"maxLength": 2}));
        assert_eq!(queue.held().0, 5);
        assert_full(&queue.try_push(None, &[json!(5)]));
        queue.configure(json!({"maxLength": 2, "policy": "dropOldest"}));
        assert_eq!(queue.held().0, 5);
        queue.push(&[json!(5)]);
        assert_eq!(queue.pop_payloads("batch=9"), numbers(4..6));
    });
}

#[test]
fn leased_messages_count_until_acked() {
    each_setup(|broker| {
        let queue = broker.queue("leased-room");
        queue.configure(json!({"maxLength": 2}));
        queue.push(&numbers(0..2));
        let leased = queue.pop("batch=2");
        assert_full(&queue.try_push(None, &[json!(2)]));
        queue.ack(None, &leased[1..]);
        queue.push(&[json!(2)]);
        assert_full(&queue.try_push(None, &[json!(3)]));
    });
}

#[test]
fn default_limit_applies_without_consumers() {
    each_setup(|broker| {
        let queue = broker.queue("default-bound");
        queue.push(&numbers(0..10_000));
        assert_full(&queue.try_push(None, &[json!(1)]));
        assert_eq!(queue.held().0, 10_000);
        queue.delete();
    });
}
