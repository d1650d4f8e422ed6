//! Delivery semantics: ordering, leases, retries and ack statuses.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::ephemeral::UNTIL_WOKEN;
use crate::support::each_setup;
use crate::support::poll::{eventually, sleep};
use crate::support::queue::numbers;

#[test]
fn each_partition_keeps_its_own_order() {
    each_setup(|broker| {
        let queue = broker.queue("each-partition");
        for number in 0..5 {
            let partition = if number % 2 == 0 { "a" } else { "b" };
            queue.push_to(partition, &[json!(number)]);
        }
        let from = |partition: &str| queue.pop_payloads(&format!("batch=5&partition={partition}"));
        assert_eq!(from("a"), [json!(0), json!(2), json!(4)]);
        assert_eq!(from("b"), [json!(1), json!(3)]);
    });
}

#[test]
fn expired_lease_redelivers_same_id() {
    each_setup(|broker| {
        let queue = broker.queue("expired-lease");
        queue.configure(json!({"leaseSeconds": 1}));
        queue.push(&[json!({"n": 1})]);
        let started = Instant::now();
        let first = queue.pop_one("");
        assert_eq!(first.attempts, 1);
        let leased = Instant::now();
        let mut second = Vec::new();
        eventually("the message is redelivered", || {
            let is_due = leased.elapsed() > Duration::from_millis(1_500);
            second = queue.pop("");
            assert!(!(is_due && second.is_empty()), "the lease has expired");
            !second.is_empty()
        });
        let waited = started.elapsed();
        assert!(waited >= Duration::from_millis(990), "{waited:?}");
        assert_eq!(second[0].attempts, 2);
        assert_eq!(second[0].id, first.id);
        assert_eq!(second[0].payload, first.payload);
    });
}

#[test]
fn leased_message_is_not_redelivered() {
    each_setup(|broker| {
        let queue = broker.queue("leased-message");
        queue.configure(json!({"leaseSeconds": 60}));
        queue.push(&[json!(1)]);
        queue.pop_one("group=g");
        sleep(Duration::from_secs(1));
        assert_eq!(queue.pop("group=g"), []);
    });
}

#[test]
fn nack_redelivers_immediately() {
    each_setup(|broker| {
        let queue = broker.queue("nack-redelivers");
        queue.push(&numbers(0..2));
        let first = queue.pop_one("");
        assert_eq!(queue.settle_one(None, &first.id, "retry"), "redelivered");
        let again = queue.pop_one("");
        assert_eq!((again.id, again.attempts), (first.id, 2));
    });
}

#[test]
fn acks_in_one_request_are_independent() {
    each_setup(|broker| {
        let queue = broker.queue("acks-in");
        queue.push(&numbers(0..2));
        let both = queue.pop("batch=2");
        let outcomes = queue.settle(None, &[(&both[0].id, "completed"), (&both[1].id, "failed")]);
        assert_eq!(outcomes, ["acked", "redelivered"]);
        assert_eq!(queue.pop_payloads("batch=2"), [json!(1)]);
    });
}

#[test]
fn one_ack_tells_similar_partitions_apart() {
    each_setup(|broker| {
        let queue = broker.queue("similar-partitions");
        let [plain, longer] = ["a", "a:1"].map(|partition| {
            queue.push_to(partition, &numbers(0..2));
            queue.pop(&format!("batch=2&partition={partition}"))
        });
        let malformed = format!("{}x", plain[1].id);
        let ids =
            [&plain[0].id, &longer[0].id, &longer[1].id, &plain[0].id, &malformed, &plain[1].id];
        let outcomes = queue.settle(None, &ids.map(|id| (id.as_str(), "completed")));
        assert_eq!(outcomes, ["acked", "acked", "acked", "unknown", "unknown", "acked"]);
    });
}

#[test]
fn completed_message_is_removed() {
    each_setup(|broker| {
        let queue = broker.queue("completed-message");
        queue.push(&[json!(1)]);
        let message = queue.pop_one("");
        queue.ack(None, std::slice::from_ref(&message));
        assert_eq!(queue.settle_one(None, &message.id, "completed"), "unknown");
        assert_eq!(queue.pop(""), []);
    });
}

#[test]
fn exhausted_retries_drop_message() {
    each_setup(|broker| {
        let queue = broker.queue("exhausted-retries");
        queue.configure(json!({"retryLimit": 1}));
        queue.push(&[json!(1)]);
        let message = queue.pop_one("");
        assert_eq!(queue.settle_one(None, &message.id, "retry"), "acked");
        assert_eq!(queue.pop(""), []);
        assert_eq!(queue.drops("retry"), 1);
    });
}

#[test]
fn retry_limit_zero_behaves_like_one() {
    each_setup(|broker| {
        let queue = broker.queue("retry-limit-zero");
        queue.configure(json!({"retryLimit": 0}));
        queue.push(&[json!(1)]);
        let message = queue.pop_one("");
        assert_eq!(queue.settle_one(None, &message.id, "failed"), "acked");
        assert_eq!(queue.drops("retry"), 1);
    });
}

#[test]
fn second_nack_exhausts_retry_limit_of_two() {
    each_setup(|broker| {
        let queue = broker.queue("second-nack");
        queue.configure(json!({"retryLimit": 2}));
        queue.push(&[json!(1)]);
        for outcome in ["redelivered", "acked"] {
            let message = queue.pop_one("");
            assert_eq!(queue.settle_one(None, &message.id, "retry"), outcome);
        }
        assert_eq!(queue.drops("retry"), 1);
        assert_eq!(queue.pop(""), []);
    });
}

#[test]
fn lease_expiry_counts_toward_retry_limit() {
    each_setup(|broker| {
        let queue = broker.queue("expiry-spends");
        queue.configure(json!({"retryLimit": 1, "leaseSeconds": 1}));
        queue.push(&[json!(1)]);
        let message = queue.pop_one("");
        eventually("the drop is counted", || queue.drops("retry") == 1);
        assert_eq!(queue.pop(""), []);
        assert_eq!(queue.settle_one(None, &message.id, "completed"), "unknown");
    });
}

#[test]
fn retry_limit_is_per_group() {
    each_setup(|broker| {
        let queue = broker.queue("retry-limit");
        queue.configure(json!({"retryLimit": 1}));
        assert_eq!(queue.pop("group=a"), []);
        assert_eq!(queue.pop("group=b"), []);
        queue.push(&[json!("m")]);
        let message = queue.pop_one("group=a");
        assert_eq!(queue.settle_one(Some("a"), &message.id, "retry"), "acked");
        assert_eq!(queue.pop_payloads("group=b"), [json!("m")]);
    });
}

#[test]
fn auto_ack_creates_no_lease() {
    each_setup(|broker| {
        for flag in ["autoAck=true", "commitOnDelivery=true"] {
            let queue = broker.queue("auto-ack");
            queue.push(&[json!(1)]);
            let message = queue.pop_one(flag);
            assert_eq!(queue.settle_one(None, &message.id, "completed"), "unknown");
        }
    });
}

#[test]
fn auto_acked_message_is_not_redelivered() {
    each_setup(|broker| {
        let queue = broker.queue("auto-acked");
        queue.configure(json!({"leaseSeconds": 1}));
        queue.push(&[json!(1)]);
        queue.pop_one("autoAck=true");
        sleep(Duration::from_millis(1_500));
        assert_eq!(queue.pop(""), []);
    });
}

#[test]
fn auto_ack_by_only_group_frees_message() {
    each_setup(|broker| {
        let queue = broker.queue("auto-ack");
        queue.push(&numbers(0..3));
        assert_eq!(queue.held(), (3, 3));
        queue.pop("batch=3&autoAck=true");
        assert_eq!(queue.held(), (0, 0));
        let depth = queue.depth();
        assert_eq!((&depth["pending"], &depth["bytes"]), (&json!(0), &json!(0)));
    });
}

#[test]
fn only_a_success_applies_after_lease_expiry() {
    each_setup(|broker| {
        let queue = broker.queue("late-ack");
        queue.configure(json!({"leaseSeconds": 1}));
        queue.push(&[json!(1)]);
        let message = queue.pop_one("group=g");
        sleep(Duration::from_millis(1_100));
        assert_eq!(queue.settle_one(Some("g"), &message.id, "failed"), "unknown");
        assert_eq!(queue.settle_one(Some("g"), &message.id, "completed"), "acked");
        assert_eq!((queue.pop("group=g").len(), queue.held()), (0, (0, 0)));
    });
}

#[test]
fn lease_expiry_wakes_parked_pop() {
    each_setup(|broker| {
        let queue = broker.queue("lease-expiry");
        queue.configure(json!({"leaseSeconds": 1}));
        queue.push(&[json!("late")]);
        let first = queue.pop_one("group=g");
        let message = queue.pop_one(&format!("group=g&{UNTIL_WOKEN}"));
        assert_eq!((message.id, message.attempts), (first.id, 2));
    });
}

#[test]
fn redeliveries_precede_new_messages() {
    each_setup(|broker| {
        let queue = broker.queue("redelivery-order");
        queue.push(&numbers(0..4));
        let popped = queue.pop("batch=3");
        for message in [&popped[2], &popped[0]] {
            assert_eq!(queue.settle_one(None, &message.id, "retry"), "redelivered");
        }
        assert_eq!(queue.pop_payloads("batch=4"), [json!(0), json!(2), json!(3)]);
    });
}

#[test]
fn ack_status_aliases() {
    each_setup(|broker| {
        let queue = broker.queue("statuses");
        queue.push(&numbers(0..8));
        let popped = queue.pop("batch=8");
        let statuses = ["completed", "success", "acked", "ok", "retry", "failed", "dlq"];
        let acks: Vec<(&str, &str)> = popped
            .iter()
            .zip(statuses)
            .map(|(message, status)| (message.id.as_str(), status))
            .collect();
        let outcomes = queue.settle(None, &acks);
        assert!(outcomes[..4].iter().all(|outcome| outcome == "acked"));
        assert!(outcomes[4..].iter().all(|outcome| outcome == "redelivered"));
    });
}

#[test]
fn ack_status_defaults_to_completed() {
    each_setup(|broker| {
        let queue = broker.queue("no-status");
        queue.push(&numbers(0..2));
        let popped = queue.pop("batch=2");
        let body = json!({
            "queue": queue.name,
            "group": "",
            "acks": [
                {"id": popped[0].id, "error": "ignored"},
                {"id": popped[1].id, "status": null, "error": null},
            ],
        });
        let response = queue.post("/api/v1/ephemeral/ack", &body).expect(200);
        assert_eq!(response["results"][0]["outcome"], "acked");
        assert_eq!(response["results"][1]["outcome"], "acked");
    });
}

#[test]
fn unacked_message_does_not_retain_later_ones() {
    each_setup(|broker| {
        let queue = broker.queue("no-pinning");
        queue.push(&numbers(0..10));
        let popped = queue.pop("batch=10");
        queue.ack(None, &popped[1..]);
        assert_eq!(queue.held(), (1, 1));
    });
}
