//! Message TTL and its interaction with leases, groups and capacity.

use std::time::Duration;

use serde_json::json;

use crate::support::poll::{eventually, sleep};
use crate::support::queue::numbers;
use crate::support::{Queue, each_builder, each_setup};

/// Long enough to pop a message before it expires, even on a busy machine.
const TTL_S: u64 = 3;
const TTL: Duration = Duration::from_secs(TTL_S);

/// The TTL plus rounding and one expiry tick.
const PAST_TTL: Duration = Duration::from_millis(TTL_S * 1_000 + 300);

fn queue_with(broker: &crate::support::Broker, name: &str, lease_s: u64) -> Queue {
    let queue = broker.queue(name);
    queue.configure(json!({"ttlSeconds": TTL_S, "leaseSeconds": lease_s, "retryLimit": 5}));
    queue
}

#[test]
fn expired_message_is_not_delivered() {
    each_setup(|broker| {
        let queue = queue_with(broker, "expired-message", 30);
        queue.push(&[json!(1)]);
        sleep(TTL);
        assert_eq!(queue.pop(""), []);
        eventually("the drop is counted", || queue.drops("ttl") == 1);
        assert_eq!(queue.drops("bounds"), 0);
        assert_eq!(queue.held(), (0, 0));
    });
}

#[test]
fn consumed_message_is_not_counted_as_expired() {
    each_setup(|broker| {
        let queue = queue_with(broker, "consumed-message", 30);
        queue.push(&numbers(0..2));
        queue.pop_one("autoAck=true");
        let leased = queue.pop_one("");
        queue.ack(None, &[leased]);
        sleep(PAST_TTL);
        assert_eq!(queue.pop(""), []);
        assert_eq!(queue.drops("ttl"), 0);
    });
}

#[test]
fn expiry_releases_bytes() {
    each_builder(|builder| {
        let broker = builder.start();
        let queue = queue_with(&broker, "expiry-releases", 30);
        queue.push(&numbers(0..4));
        assert_eq!(broker.sample("queen_ephemeral_bytes"), 4.0);
        sleep(PAST_TTL);
        assert_eq!(queue.pop(""), []);
        assert_eq!(queue.held(), (0, 0));
        let list = queue.get("/api/v1/ephemeral/queues").expect(200);
        assert_eq!(list["cellBytes"], 0);
        assert_eq!(broker.sample("queen_ephemeral_bytes"), 0.0);
        // A core publishes its counters after it has replied to other cores.
        eventually("the drops are counted", || {
            broker.sample("queen_ephemeral_dropped_total{cause=\"ttl\"}") == 4.0
        });
    });
}

#[test]
fn expiry_runs_without_traffic() {
    each_setup(|broker| {
        let queue = queue_with(broker, "untouched", 30);
        queue.push(&numbers(0..1_000));
        eventually("all are dropped", || queue.held() == (0, 0));
        assert_eq!(queue.drops("ttl"), 1_000);
    });
}

#[test]
fn negative_ttl_is_rejected() {
    each_setup(|broker| {
        let queue = broker.queue("negative-ttl");
        let response = queue.try_configure(json!({"ttlSeconds": -1}));
        response.assert_error(400, "ephemeral_bad_request");
        assert_eq!(response.json()["reason"], "ttl_negative");
        assert_eq!(queue.row(), None);
    });
}

#[test]
fn zero_ttl_disables_expiry() {
    each_setup(|broker| {
        let queue = broker.queue("ttl-off");
        queue.configure(json!({"ttlSeconds": 0}));
        queue.push(&[json!(1)]);
        sleep(Duration::from_millis(300));
        assert_eq!(queue.pop_payloads(""), [json!(1)]);
        let row = queue.row().unwrap();
        assert_eq!(row["options"]["ttlSeconds"], 0);
        assert!(row["options"]["ttlMs"].is_null(), "{row}");
    });
}

#[test]
fn lease_can_be_acked_after_ttl() {
    each_setup(|broker| {
        let queue = queue_with(broker, "span-ack", 20);
        queue.push(&[json!(1)]);
        let message = queue.pop_one("group=g");
        eventually("depth and bytes drop at the deadline", || queue.held() == (0, 0));
        assert_eq!(queue.drops("ttl"), 0, "not counted while leased");
        let outcome = queue.settle_one(Some("g"), &message.id, "completed");
        assert_eq!(outcome, "acked");
        assert_eq!(queue.drops("ttl"), 0);
        assert_eq!(queue.group("g")["skipped"], 0);
        let outcome = queue.settle_one(Some("g"), &message.id, "completed");
        assert_eq!(outcome, "unknown");
    });
}

#[test]
fn nack_after_ttl_counts_as_expired() {
    each_setup(|broker| {
        let queue = queue_with(broker, "span-nack", 20);
        queue.push(&[json!(1)]);
        let message = queue.pop_one("group=g");
        sleep(PAST_TTL);
        let outcome = queue.settle_one(Some("g"), &message.id, "retry");
        assert_eq!(outcome, "acked");
        assert_eq!(queue.pop("group=g"), []);
        assert_eq!(queue.drops("ttl"), 1);
        assert_eq!(queue.drops("retry"), 0);
        assert_eq!(queue.group("g")["skipped"], 1);
    });
}

#[test]
fn lease_expiry_after_ttl_does_not_redeliver() {
    each_setup(|broker| {
        let queue = queue_with(broker, "span-expiry", 2 * TTL_S);
        queue.push(&[json!(1)]);
        let message = queue.pop_one("group=g");
        sleep(PAST_TTL);
        assert_eq!(queue.drops("ttl"), 0, "the lease is live");
        eventually("the drop is counted at the lease's end", || queue.drops("ttl") == 1);
        assert_eq!(queue.group("g")["skipped"], 1);
        assert_eq!(queue.pop("group=g"), []);
        let outcome = queue.settle_one(Some("g"), &message.id, "completed");
        assert_eq!(outcome, "unknown");
    });
}

#[test]
fn nack_does_not_reset_ttl() {
    each_setup(|broker| {
        let queue = queue_with(broker, "nack-in-time", 20);
        queue.push(&[json!(1)]);
        sleep(Duration::from_millis(300));
        let message = queue.pop_one("");
        assert_eq!(queue.settle_one(None, &message.id, "retry"), "redelivered");
        sleep(TTL - Duration::from_millis(300));
        assert_eq!(queue.pop(""), [], "redelivery must not reset the TTL");
        eventually("the drop is counted", || queue.drops("ttl") == 1);
    });
}

#[test]
fn expiry_counts_one_drop_and_skips_per_group() {
    each_setup(|broker| {
        let queue = queue_with(broker, "span-groups", 20);
        for group in ["done", "leasing", "never"] {
            assert_eq!(queue.pop(&format!("group={group}")), []);
        }
        queue.push(&[json!(1)]);
        queue.pop_one("group=done&autoAck=true");
        let leased = queue.pop_one("group=leasing");
        eventually("the slot is freed", || queue.held() == (0, 0));
        assert_eq!(queue.group("never")["skipped"], 1);
        assert_eq!(queue.group("leasing")["skipped"], 0);
        assert_eq!(queue.drops("ttl"), 0, "a lease is live");
        let outcome = queue.settle_one(Some("leasing"), &leased.id, "completed");
        assert_eq!(outcome, "acked");
        eventually("counted once", || queue.drops("ttl") == 1);
        assert_eq!(queue.group("leasing")["skipped"], 0);
        assert_eq!(queue.group("done")["skipped"], 0);
    });
}

#[test]
fn pending_redelivery_expires() {
    each_setup(|broker| {
        let queue = queue_with(broker, "skip-pending", 20);
        queue.push(&[json!(1)]);
        let message = queue.pop_one("group=g");
        queue.settle_one(Some("g"), &message.id, "retry");
        eventually("expired", || queue.drops("ttl") == 1);
        assert_eq!(queue.group("g")["skipped"], 1);
    });
}

#[test]
fn push_reclaims_expired_queue_capacity() {
    each_setup(|broker| {
        let queue = broker.queue("expired-room");
        queue.configure(json!({"ttlSeconds": TTL_S, "maxLength": 2}));
        queue.push(&numbers(0..2));
        let response = queue.try_push(None, &[json!(2)]);
        response.assert_error(429, "queue_full");
        sleep(TTL);
        queue.push(&numbers(2..4));
        assert_eq!(queue.pop_payloads("batch=4"), numbers(2..4));
        assert_eq!(queue.drops("bounds"), 0);
    });
}

#[test]
fn push_reclaims_expired_broker_capacity() {
    each_builder(|builder| {
        let builder = builder.set("QUEEN_EPHEMERAL_MAX_BYTES", 10);
        let broker = builder.set("QUEEN_TTL_TICK_MS", 60_000).start();
        let queue = queue_with(&broker, "room-in-broker", 30);
        queue.push(&[json!("123456")]);
        sleep(PAST_TTL);
        queue.push(&[json!("654321")]);
        assert_eq!(queue.held(), (1, 8));
    });
}

#[test]
fn parked_pop_never_gets_expired_message() {
    each_setup(|broker| {
        let queue = queue_with(broker, "parked-expired", TTL_S + 1);
        queue.push(&[json!("old")]);
        queue.pop_one("group=g");
        let past_lease_ms = (TTL_S + 1) * 1_000 + 600;
        assert_eq!(queue.pop(&format!("group=g&wait=true&timeout={past_lease_ms}")), []);
    });
}

#[test]
fn ttl_applies_to_existing_messages() {
    each_setup(|broker| {
        let queue = broker.queue("retroactive");
        queue.push(&numbers(0..3));
        sleep(TTL);
        queue.configure(json!({"ttlSeconds": TTL_S}));
        eventually("the old ones expire", || queue.drops("ttl") == 3);
        queue.push(&[json!("kept")]);
        queue.configure(json!({}));
        sleep(PAST_TTL);
        assert_eq!(queue.pop_payloads(""), [json!("kept")]);
    });
}
