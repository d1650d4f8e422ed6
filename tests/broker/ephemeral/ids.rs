//! Message IDs: uniqueness, and ack outcomes for stale or malformed IDs.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;

use crate::support::poll::eventually_within;
use crate::support::queue::numbers;
use crate::support::{each_builder, each_setup, shared};

fn with_other_incarnation(id: &str) -> String {
    let (incarnation, rest) = id[2..].split_once(':').expect("id");
    let number = u64::from_str_radix(incarnation, 16).expect("hexadecimal");
    format!("e:{:x}:{rest}", number ^ 1)
}

#[test]
fn id_from_other_incarnation_is_stale() {
    each_setup(|broker| {
        let queue = broker.queue("id-other");
        queue.push(&[json!(1)]);
        let message = queue.pop_one("");
        let foreign = with_other_incarnation(&message.id);
        assert_eq!(queue.settle_one(None, &foreign, "completed"), "stale");
        assert_eq!(queue.settle_one(None, &foreign, "retry"), "stale");
        queue.ack(None, &[message]);
    });
}

#[test]
fn malformed_id_is_unknown() {
    each_setup(|broker| {
        let queue = broker.queue("malformed-id");
        queue.push(&[json!(1)]);
        let garbage = [
            "e:1:2",
            "e:zz:p:1",
            "e:1:p:x",
            "e:1::1",
            "018f4d3e-2b7c-7e0f-9d6e-0a1b2c3d4e5f",
            "",
            "garbage",
            "e:::",
            "e:1:p:99999999999999999999999",
        ];
        let acks: Vec<(&str, &str)> = garbage.iter().map(|id| (*id, "completed")).collect();
        let outcomes = queue.settle(None, &acks);
        assert!(outcomes.iter().all(|outcome| outcome == "unknown"), "{outcomes:?}");
    });
}

#[test]
fn id_supports_colons_in_partition() {
    each_setup(|broker| {
        let queue = broker.queue("id-supports");
        queue.push_to("orders:eu:west", &[json!(1)]);
        let message = queue.pop_one("partition=orders%3Aeu%3Awest");
        assert_eq!(message.partition, "orders:eu:west");
        assert!(message.id.contains(":orders:eu:west:"), "{}", message.id);
        queue.ack(None, &[message]);
    });
}

#[test]
fn ack_on_missing_queue_classifies_each_id() {
    each_setup(|broker| {
        let source = broker.queue("ack-missing-source");
        source.push(&[json!(1)]);
        let ours = source.pop_one("").id;
        let queue = broker.queue("ack-missing");
        let foreign = with_other_incarnation(&ours);
        let outcomes = queue.settle(None, &[(&ours, "completed"), (&foreign, "completed")]);
        assert_eq!(outcomes, ["unknown", "stale"]);
        assert_eq!(queue.row(), None, "an ack creates nothing");
    });
}

#[test]
fn recreated_queue_does_not_reuse_ids() {
    each_builder(|builder| {
        let broker = shared(builder.set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1));
        let queue = broker.queue("recreated-queue");
        queue.push(&[json!("old")]);
        let old = queue.pop_one("autoAck=true");
        eventually_within(Duration::from_secs(30), "the queue is collected", || {
            queue.row().is_none()
        });
        queue.push(&[json!("new")]);
        assert_eq!(queue.settle_one(None, &old.id, "completed"), "unknown");
        let new = queue.pop_one("");
        assert_ne!(new.id, old.id);
        assert_eq!(new.payload, "new");
        assert_eq!(queue.settle_one(None, &old.id, "completed"), "unknown");
        queue.ack(None, &[new]);
    });
}

#[test]
fn ids_are_unique_across_delete_and_reset() {
    each_setup(|broker| {
        let queue = broker.queue("unique-ids");
        let mut seen = BTreeSet::new();
        for round in 0..20 {
            queue.push(&numbers(0..5));
            for message in queue.pop("batch=5") {
                assert!(seen.insert(message.id.clone()), "{} again", message.id);
            }
            if round % 2 == 0 {
                queue.reset();
            } else {
                queue.delete();
            }
        }
    });
}

#[test]
fn after_reset_and_delete_old_ids_are_unknown() {
    each_setup(|broker| {
        let queue = broker.queue("after-reset");
        queue.push(&numbers(0..2));
        let first = queue.pop_one("");
        queue.reset();
        assert_eq!(queue.settle_one(None, &first.id, "completed"), "unknown");
        queue.push(&[json!(1)]);
        let second = queue.pop_one("");
        queue.delete();
        assert_eq!(queue.settle_one(None, &second.id, "completed"), "unknown");
    });
}
