//! Long polling: timeouts, wake-up order and pipelining.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::ephemeral::UNTIL_WOKEN;
use crate::support::queue::{numbers, payloads};
use crate::support::{Message, each_setup, encode, unique};

#[test]
fn timeout_returns_empty_batch() {
    each_setup(|broker| {
        let queue = broker.queue("deadline");
        let started = Instant::now();
        let response = queue.get(&queue.pop_target("wait=true&timeout=300"));
        let took = started.elapsed();
        assert_eq!(response.expect(200), json!({"queue": queue.name, "messages": []}));
        assert!(took >= Duration::from_millis(295), "{took:?}");
        assert!(took < Duration::from_secs(30), "the default timeout applied: {took:?}");
    });
}

#[test]
fn available_message_returns_immediately() {
    each_setup(|broker| {
        let queue = broker.queue("at-once");
        queue.push(&[json!(1)]);
        assert_eq!(queue.pop_payloads("wait=true&timeout=20000"), [json!(1)]);
        assert_eq!(queue.pop_payloads("wait=true&timeout=0"), [] as [serde_json::Value; 0]);
    });
}

#[test]
fn excessive_timeout_is_clamped() {
    each_setup(|broker| {
        let queue = broker.queue("clamped");
        let mut parked = queue.park(broker.client(), "timeout=999999999999");
        queue.push(&[json!(1)]);
        assert_eq!(parked.message().payload, 1);
    });
}

#[test]
fn waiters_wake_in_fifo_order() {
    each_setup(|broker| {
        let queue = broker.queue("oldest-first");
        let mut first = queue.park(broker.client(), "group=g");
        let mut second = queue.park(broker.client(), "group=g");
        let mut third = queue.park(broker.client(), "group=g");
        queue.push(&numbers(0..2));
        assert_eq!(first.message().payload, 0);
        assert_eq!(second.message().payload, 1);
        third.assert_waiting();
        assert_eq!(queue.waiting(), 1);
        queue.push(&[json!(2)]);
        assert_eq!(third.message().payload, 2);
    });
}

#[test]
fn push_wakes_every_group() {
    each_setup(|broker| {
        let queue = broker.queue("per-group");
        let mut left = queue.park(broker.client(), "group=left");
        let mut right = queue.park(broker.client(), "group=right&autoAck=true");
        let mut ungrouped = queue.park(broker.client(), "");
        queue.push(&[json!("all")]);
        for parked in [&mut left, &mut right, &mut ungrouped] {
            assert_eq!(parked.message().payload, "all");
        }
    });
}

#[test]
fn partition_pop_ignores_other_partitions() {
    each_setup(|broker| {
        let queue = broker.queue("own-partition");
        let mut parked = queue.park(broker.client(), "partition=mine");
        queue.push_to("other", &[json!("not mine")]);
        parked.assert_waiting();
        queue.push_to("mine", &[json!("mine")]);
        assert_eq!(parked.message().payload, "mine");
        assert_eq!(queue.pop_payloads(""), [json!("not mine")]);
    });
}

#[test]
fn any_partition_pop_wakes_on_any_push() {
    each_setup(|broker| {
        let queue = broker.queue("any-partition");
        for partition in ["p", "q", "Default"] {
            let mut parked = queue.park(broker.client(), "autoAck=true");
            queue.push_to(partition, &[json!(partition)]);
            assert_eq!(parked.message().partition, partition);
        }
    });
}

#[test]
fn nack_wakes_waiter() {
    each_setup(|broker| {
        let queue = broker.queue("nack-wakes");
        queue.push(&[json!(1)]);
        let message = queue.pop_one("group=g");
        let mut parked = queue.park(broker.client(), "group=g");
        queue.settle_one(Some("g"), &message.id, "retry");
        let again = parked.message();
        assert_eq!((again.id, again.attempts), (message.id, 2));
    });
}

#[test]
fn woken_pop_returns_partial_batch() {
    each_setup(|broker| {
        let queue = broker.queue("woken-batch");
        let mut parked = queue.park(broker.client(), "batch=10");
        queue.push(&numbers(0..4));
        assert_eq!(payloads(&parked.messages()), numbers(0..4));
    });
}

#[test]
fn parked_pop_survives_delete() {
    each_setup(|broker| {
        let queue = broker.queue("survives-delete");
        queue.configure(json!({}));
        let mut anywhere = queue.park(broker.client(), "group=g");
        let mut fixed = queue.park(broker.client(), "group=h&partition=p");
        assert_eq!(queue.delete(), (true, true));
        anywhere.assert_waiting();
        fixed.assert_waiting();
        // The parked groups were registered on the new queue, so a third group cannot make them
        // miss this.
        queue.push_to("p", &[json!("recreated")]);
        queue.pop("group=third&autoAck=true");
        assert_eq!(anywhere.message().payload, "recreated");
        assert_eq!(fixed.message().payload, "recreated");
    });
}

#[test]
fn parked_pop_survives_reset() {
    each_setup(|broker| {
        let queue = broker.queue("survives-reset");
        queue.push_to("p", &[json!("leased")]);
        queue.pop_one("group=g");
        let mut anywhere = queue.park(broker.client(), "group=g");
        let mut fixed = queue.park(broker.client(), "group=h&partition=empty");
        assert_eq!(queue.reset(), 1);
        anywhere.assert_waiting();
        queue.push_to("p", &[json!("after")]);
        assert_eq!(anywhere.message().payload, "after");
        queue.push_to("empty", &[json!("after")]);
        assert_eq!(fixed.message().payload, "after");
    });
}

#[test]
fn push_behind_a_long_poll_waits_for_it() {
    each_setup(|broker| {
        let queue = broker.queue("pipelined");
        let mut parked = queue.park(broker.client(), "");
        let body = json!({"queue": queue.name, "messages": [{"payload": "behind"}]});
        let client = parked.client();
        client.send("POST", "/api/v1/ephemeral/push", Some(body.to_string().as_bytes()));
        client.send("GET", "/health", None);
        parked.assert_waiting();
        queue.push(&[json!("later")]);
        assert_eq!(parked.message().payload, "later");
        let client = parked.client();
        assert_eq!(client.read().expect(201)["pushed"], 1);
        assert_eq!(client.read().expect(200)["status"], "healthy");
        assert_eq!(queue.pop_payloads(""), ["behind"]);
    });
}

#[test]
fn pipelined_responses_stay_in_order() {
    each_setup(|broker| {
        let queue = broker.queue("pipeline");
        let mut client = broker.client();
        let mut bytes = Vec::new();
        for number in 0..200 {
            let body = json!({"queue": queue.name, "messages": [{"payload": number}]}).to_string();
            let push =
                client.request_bytes("POST", "/api/v1/ephemeral/push", Some(body.as_bytes()));
            bytes.extend(push);
            let target = queue.pop_target("autoAck=true");
            bytes.extend(client.request_bytes("GET", &target, None));
        }
        client.send_raw(&bytes);
        for number in 0..200 {
            assert_eq!(client.read().expect(201)["pushed"], 1);
            let received = Message::all(&client.read());
            assert_eq!(payloads(&received), [json!(number)]);
        }
    });
}

#[test]
fn waiters_on_many_queues_are_all_served() {
    each_setup(|broker| {
        let prefix = unique("own-inbox");
        let mut waiters: Vec<_> = (0..300)
            .map(|number| {
                let mut client = broker.plain_client();
                let name = encode(&format!("{prefix}/{number}"));
                let target = format!("/api/v1/ephemeral/pop?queue={name}&{UNTIL_WOKEN}");
                client.send("GET", &target, None);
                client
            })
            .collect();
        let mut pusher = broker.client();
        for number in (0..300).rev() {
            let body = json!({
                "queue": format!("{prefix}/{number}"), "messages": [{"payload": number}],
            });
            pusher.post("/api/v1/ephemeral/push", &body).expect(201);
        }
        for (number, waiter) in waiters.iter_mut().enumerate() {
            let received = Message::all(&waiter.read());
            assert_eq!(payloads(&received), [json!(number)]);
        }
    });
}
