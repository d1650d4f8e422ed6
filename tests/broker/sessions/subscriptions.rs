//! Pushes, subscriptions, credit and acks.

use std::thread;

use super::*;
use crate::support::queue::numbers;

#[test]
fn sessions_share_queues_with_http_clients() {
    each_setup(|broker| {
        let queue = broker.queue("shared");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, with(auto_ack(9), json!({"group": "a"})));
        let mut parked = queue.park(broker.client(), "group=b&batch=1");
        assert_eq!(session.expect(201, push(&queue.name, 0))["pushed"], 1);
        assert_eq!(parked.message().payload, 0);
        queue.push(&numbers(1..2));
        let batch = json!({"op": "push", "queue": queue.name, "messages": [{"payload": 2}, {"payload": 3}]});
        assert_eq!(session.expect(201, batch)["pushed"], 2);
        assert_eq!(session.payloads(subscription, 4), numbers(0..4));
        assert_eq!(queue.pop_payloads("group=b&batch=9"), numbers(1..4));
        assert_eq!(queue.pop("group=a"), []);
    });
}

#[test]
fn messages_have_only_the_fields_that_apply() {
    each_setup(|broker| {
        let queue = broker.queue("fields");
        let mut session = broker.session();
        let automatic = session.subscribe(&queue.name, auto_ack(1));
        session.send(push(&queue.name, Value::Null));
        assert_eq!(session.messages(automatic, 1), [json!({"payload": null})]);

        let leased = session.subscribe(&queue.name, json!({"credit": 1, "partition": "p\"é"}));
        queue.push_to("other", &numbers(0..1));
        session.send(with(push(&queue.name, 1), json!({"partition": "p\"é", "ttlMs": 600_000})));
        let message = session.messages(leased, 1).remove(0);
        assert!((500_000..=600_000).contains(&message["ttlMs"].as_u64().unwrap()), "{message}");
        let expected = json!({"payload": 1, "partition": "p\"é", "attempts": 1});
        assert_eq!(
            message,
            with(expected, json!({"id": message["id"], "ttlMs": message["ttlMs"]}))
        );
        assert_eq!(queue.settle_one(None, message["id"].as_str().unwrap(), "completed"), "acked");
    });
}

#[test]
fn subscribe_creates_the_group_without_credit() {
    each_setup(|broker| {
        let queue = broker.queue("group");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, json!({"group": "g"}));
        queue.push(&numbers(0..2));
        assert_eq!(queue.group("g")["pending"], 2);
        assert!(session.unsubscribe(subscription).is_empty());
    });
}

#[test]
fn credit_is_never_exceeded_across_partitions() {
    each_setup(|broker| {
        let queue = broker.queue("credit");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, with(auto_ack(3), json!({"group": "g"})));
        let to_partition = |number: usize| {
            with(
                push(&queue.name, number),
                json!({"id": number, "partition": format!("p{}", number % 8)}),
            )
        };
        session.send((0..200).map(to_partition).collect());
        assert!((0..200).all(|id| session.result(&json!(id))["status"] == 201));
        let mut received = session.payloads(subscription, 3);
        for credits in [&[1][..], &[1, 1, 1], &[0], &[50, 7], &[135]] {
            credits.iter().for_each(|&credit| session.add_credit(subscription, credit));
            received.extend(session.payloads(subscription, credits.iter().sum()));
            assert_eq!(queue.group("g")["pending"], 200 - received.len());
        }
        assert!(session.unsubscribe(subscription).is_empty());

        // A stable sort keeps the order within each partition.
        received.sort_by_key(|number| number.as_u64().unwrap() % 8);
        assert!(received.is_sorted_by_key(|number| number.as_u64().map(|n| (n % 8, n))));
        received.dedup();
        assert_eq!(received.len(), 199);
    });
}

#[test]
fn work_goes_to_the_subscription_with_credit() {
    each_setup(|broker| {
        let queue = broker.queue("slots");
        let mut busy = broker.session();
        let first = busy.subscribe(&queue.name, auto_ack(1));
        queue.push(&numbers(0..1));
        assert_eq!(busy.payloads(first, 1), [0]);
        let mut free = broker.session();
        let second = free.subscribe(&queue.name, auto_ack(0));
        for number in 1..10 {
            free.add_credit(second, 1);
            queue.push_to(&format!("p{number}"), &[json!(number)]);
            assert_eq!(free.payloads(second, 1), [number]);
        }
        assert!(busy.unsubscribe(first).is_empty());
    });
}

#[test]
fn pushes_of_any_size_keep_their_order() {
    each_setup(|broker| {
        let queue = broker.queue("order");
        let sizes = [MIB, 1, 300_000, 2, 20_000, 3, 70_000, 4];
        let mut consumer = broker.session();
        let subscription = consumer.subscribe(&queue.name, auto_ack(100));
        let mut producer = broker.session();
        producer.send_raw(&sizes.map(|bytes| large_push(bytes, &queue.name, bytes)).concat());
        assert!(sizes.iter().all(|id| producer.result(&json!(id))["status"] == 201));
        let payloads = consumer.payloads(subscription, sizes.len());
        assert_eq!(Vec::from_iter(payloads.iter().map(|text| text.as_str().unwrap().len())), sizes);
    });
}

#[test]
fn leased_messages_return_until_they_are_acknowledged() {
    each_setup(|broker| {
        let queue = broker.queue("leases");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, json!({"group": "g", "credit": 1}));
        queue.push(&numbers(0..1));
        let id = session.messages(subscription, 1)[0]["id"].take();
        let ack = |status| json!({"op": "ack", "queue": queue.name, "group": "g", "acks": [{"id": id, "status": status}]});
        let outcome = |outcome| json!([{"id": id, "outcome": outcome}]);
        assert_eq!(session.expect(200, ack("failed"))["results"], outcome("redelivered"));
        session.add_credit(subscription, 1);
        assert_eq!(session.messages(subscription, 1)[0]["attempts"], 2);
        assert_eq!(session.expect(200, ack("completed"))["results"], outcome("acked"));
        assert_eq!(session.expect(200, ack("completed"))["results"], outcome("unknown"));

        queue.configure(json!({"leaseSeconds": 1}));
        queue.push(&numbers(1..2));
        session.add_credit(subscription, 2);
        let attempts =
            session.messages(subscription, 2).into_iter().map(|mut m| m["attempts"].take());
        assert!(attempts.eq([1, 2]));
    });
}

#[test]
fn unsubscribe_follows_the_last_message_and_loses_none() {
    each_setup(|broker| {
        let queue = broker.queue("unsubscribe");
        let mut session = broker.session();
        let mut received = Vec::new();
        for number in 0..40 {
            let subscribe = json!({"op": "subscribe", "id": 1, "quiet": true, "queue": queue.name});
            session.send(with(subscribe, auto_ack(5)));
            if number % 2 == 0 {
                session.ping();
            }
            session
                .send(with(push(&queue.name, number), json!({"partition": format!("p{number}")})));
            received.extend(session.unsubscribe(1).iter().map(|m| m["payload"].clone()));
            session.assert_idle();
        }
        session.add_credit(1, 5);
        assert!(session.unsubscribe(1).is_empty());
        eventually("the other messages are in the queue", || {
            received.extend(queue.pop_payloads("autoAck=true&batch=99"));
            received.len() >= 40
        });
        received.sort_by_key(Value::as_u64);
        assert_eq!(received, numbers(0..40));
        session.assert_idle();
    });
}

#[test]
fn subscription_survives_reset_and_delete() {
    each_setup(|broker| {
        let queue = broker.queue("deleted");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, auto_ack(9));
        queue.reset();
        queue.delete();
        queue.push(&numbers(0..1));
        assert_eq!(session.payloads(subscription, 1), [0]);
        eventually("the subscription waits", || queue.waiting() == 1);
        session.send(with(push(&queue.name, 1), json!({"ttlMs": 0})));
        assert_eq!(session.payloads(subscription, 1), [1]);
    });
}

#[test]
fn concurrent_workers_answer_each_request_once() {
    const CALLS: usize = 150;
    each_setup(|broker| {
        let queue = broker.queue("service");
        let name = &queue.name;
        thread::scope(|scope| {
            for mut worker in [broker.session(), broker.session()] {
                scope.spawn(move || {
                    let subscription = worker.subscribe(name, auto_ack(1));
                    while let Value::Array(request) = worker.payloads(subscription, 1).remove(0) {
                        let credit =
                            json!({"op": "credit", "subscription": subscription, "credit": 1});
                        worker.send(json!([
                            push(request[0].as_str().unwrap(), request[1].clone()),
                            credit
                        ]));
                    }
                    worker.close();
                });
            }
            let mut caller = broker.session();
            let request = |number| {
                let partition = json!({"partition": format!("p{}", number % 5)});
                with(push(name, json!([caller.reply_to, number])), partition)
            };
            caller.send((0..CALLS).map(request).collect());
            let mut replies = Vec::from_iter((0..CALLS).map(|_| caller.reply()));
            queue.push(&[json!("stop"), json!("stop")]);
            replies.sort_by_key(Value::as_u64);
            assert_eq!(replies, numbers(0..CALLS as u64));
            caller.assert_idle();
        });
    });
}
