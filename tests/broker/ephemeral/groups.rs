//! Consumer groups: fan-out, shared cursors, and lingering messages for late groups.

use serde_json::{Value, json};

use crate::ephemeral::UNTIL_WOKEN;
use crate::support::each_setup;
use crate::support::queue::{numbers, payloads};

#[test]
fn each_group_receives_all_messages() {
    each_setup(|broker| {
        let queue = broker.queue("each-group");
        assert_eq!(queue.pop("group=alpha"), []);
        assert_eq!(queue.pop("group=beta"), []);
        for number in 0..3 {
            queue.push(&[json!(number)]);
        }
        for group in ["alpha", "beta"] {
            let received = queue.pop_payloads(&format!("batch=10&group={group}"));
            assert_eq!(received, numbers(0..3));
        }
        let depth = queue.depth();
        assert_eq!(depth["partitions"].as_array().unwrap().len(), 1, "{depth}");
        assert_eq!(depth["groups"].as_array().unwrap().len(), 2, "{depth}");
    });
}

#[test]
fn message_is_freed_after_last_group() {
    each_setup(|broker| {
        let queue = broker.queue("message-freed");
        let groups = ["x", "y", "z"];
        for group in groups {
            assert_eq!(queue.pop(&format!("group={group}")), []);
        }
        queue.push(&numbers(0..2));
        for group in groups {
            assert_eq!(queue.held(), (2, 2), "stored once");
            let received = queue.pop_payloads(&format!("batch=2&autoAck=true&group={group}"));
            assert_eq!(received, numbers(0..2));
        }
        assert_eq!(queue.held(), (0, 0));
    });
}

#[test]
fn ungrouped_consumers_share_cursor() {
    each_setup(|broker| {
        let queue = broker.queue("ungrouped-consumers");
        queue.push(&numbers(1..5));
        assert_eq!(queue.pop_payloads("batch=2"), numbers(1..3));
        assert_eq!(queue.pop_payloads("batch=2"), numbers(3..5));
        let depth = queue.depth();
        let groups: Vec<&Value> =
            depth["groups"].as_array().unwrap().iter().map(|row| &row["group"]).collect();
        assert_eq!(groups, ["__QUEUE_MODE__"]);
    });
}

#[test]
fn default_group_is_queue_mode() {
    each_setup(|broker| {
        let queue = broker.queue("default-group");
        queue.push(&numbers(0..2));
        assert_eq!(queue.pop_payloads("group="), [json!(0)]);
        let second = queue.pop("group=__QUEUE_MODE__");
        assert_eq!(payloads(&second), [json!(1)]);
        queue.ack(None, &second);
    });
}

#[test]
fn group_members_receive_disjoint_messages() {
    each_setup(|broker| {
        let queue = broker.queue("group-members");
        queue.push(&numbers(0..4));
        let mut all = queue.pop_payloads("batch=2&group=g");
        all.extend(queue.pop_payloads("batch=2&group=g"));
        assert_eq!(all, numbers(0..4));
        assert_eq!(queue.pop("group=g"), []);
    });
}

#[test]
fn first_group_receives_backlog() {
    each_setup(|broker| {
        let queue = broker.queue("first-group");
        queue.push(&numbers(0..3));
        assert_eq!(queue.pop_payloads("batch=3&group=new"), numbers(0..3));
    });
}

/// Messages consumed by every known group linger for groups that join later.
#[test]
fn late_group_receives_lingering_messages() {
    each_setup(|broker| {
        let queue = broker.queue("late-group");
        queue.push(&numbers(0..3));
        queue.pop("batch=3&autoAck=true&group=early");
        assert_eq!(queue.held(), (0, 0), "lingering messages are not counted");
        assert_eq!(queue.pop_payloads("batch=3&group=late"), numbers(0..3));
    });
}

#[test]
fn late_group_can_ack_lingering_messages() {
    each_setup(|broker| {
        let queue = broker.queue("late-after-ack");
        queue.push(&numbers(0..2));
        let early = queue.pop("batch=2&group=early");
        queue.ack(Some("early"), &early);
        let late = queue.pop("batch=2&group=late");
        assert_eq!(payloads(&late), numbers(0..2));
        assert!(late.iter().all(|message| message.attempts == 1));
        queue.ack(Some("late"), &late);
        assert_eq!(queue.pop("group=early"), []);
        assert_eq!(queue.held(), (0, 0));
    });
}

#[test]
fn lingering_messages_do_not_count_as_drops() {
    each_setup(|broker| {
        let queue = broker.queue("linger-counts");
        queue.configure(json!({"maxLength": 2, "policy": "dropOldest"}));
        for number in 0..6 {
            queue.push(&[json!(number)]);
            queue.pop("autoAck=true&group=fast");
        }
        assert_eq!(queue.drops("bounds"), 0);
        assert_eq!(queue.group("fast")["skipped"], 0);
        queue.push(&numbers(6..8));
        assert_eq!(queue.held().0, 2);
    });
}

#[test]
fn reset_discards_lingering_messages() {
    each_setup(|broker| {
        let queue = broker.queue("linger-reset");
        queue.push(&numbers(0..3));
        queue.pop("batch=3&autoAck=true&group=early");
        assert_eq!(queue.reset(), 0, "lingering messages are not held");
        assert_eq!(queue.pop("batch=3&group=late"), []);
    });
}

#[test]
fn parked_groups_receive_from_new_partition() {
    each_setup(|broker| {
        let queue = broker.queue("parked-groups");
        let mut fast = queue.park(broker.client(), "group=fast&autoAck=true");
        let mut slow = queue.park(broker.client(), "group=slow");
        queue.push_to("born-now", &[json!("one")]);
        assert_eq!(fast.message().payload, "one");
        assert_eq!(slow.message().payload, "one");
    });
}

#[test]
fn group_stays_registered_after_poll_timeout() {
    each_setup(|broker| {
        let queue = broker.queue("remembered");
        assert_eq!(queue.pop("group=slow&wait=true&timeout=30"), []);
        queue.push_to("later", &[json!(1)]);
        queue.pop_one("group=fast&autoAck=true");
        assert_eq!(queue.pop_payloads("group=slow"), [json!(1)]);
    });
}

#[test]
fn new_group_sees_all_partitions() {
    each_setup(|broker| {
        let queue = broker.queue("new-everywhere");
        for number in 0..8 {
            queue.push_to(&format!("p{number}"), &[json!(number)]);
        }
        for group in ["first", "second"] {
            let found = |wait| {
                let query = format!("group={group}&batch=5{wait}");
                queue.pop(&query).len()
            };
            assert_eq!((found(""), found("&wait=true"), found("")), (5, 3, 0));
        }
    });
}

/// The backlog fills the window, so the pop returns before its timeout.
#[test]
fn new_group_window_counts_all_partitions() {
    each_setup(|broker| {
        let queue = broker.queue("new-window");
        queue.configure(json!({"windowBuffer": {"ms": 0, "count": 8}}));
        for number in 0..8 {
            queue.push_to(&format!("p{number}"), &[json!(number)]);
        }
        for group in ["first", "second"] {
            let query = format!("group={group}&batch=20&{UNTIL_WOKEN}");
            assert_eq!(queue.pop(&query).len(), 8);
        }
    });
}

#[test]
fn group_limit_is_enforced() {
    each_setup(|broker| {
        let queue = broker.queue("many-groups");
        for number in 0..4_096 {
            assert_eq!(queue.pop(&format!("group=g{number}")), []);
        }
        let response = queue.get(&queue.pop_target("group=one-more"));
        response.assert_error(403, "ephemeral_quota_exceeded");
        assert_eq!(queue.row().unwrap()["groups"], 4_096);
        queue.push(&[json!(1)]);
        assert_eq!(queue.pop_payloads("group=g0"), [json!(1)]);
        queue.delete();
    });
}

#[test]
fn lease_belongs_to_its_group() {
    each_setup(|broker| {
        let queue = broker.queue("lease-of-group");
        queue.push(&[json!(1)]);
        let message = queue.pop_one("group=a");
        let outcome = queue.settle_one(Some("b"), &message.id, "completed");
        assert_eq!(outcome, "unknown");
        let outcome = queue.settle_one(Some("a"), &message.id, "completed");
        assert_eq!(outcome, "acked");
    });
}

#[test]
fn reset_counts_the_messages_that_late_groups_hold() {
    each_setup(|broker| {
        let queue = broker.queue("late");
        queue.push(&[json!(1), json!(2), json!(3)]);
        assert_eq!(queue.pop("group=first&batch=3&autoAck=true").len(), 3);
        for group in ["late", "later"] {
            assert_eq!(queue.pop(&format!("group={group}&batch=2")).len(), 2);
        }
        assert_eq!(queue.reset(), 2);
    });
}
