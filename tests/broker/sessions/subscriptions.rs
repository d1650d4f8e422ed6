//! Publishes, subscribers and credit. The module `topics` covers gaps.

use super::*;
use crate::support::queue::numbers;

#[test]
fn sessions_share_queues_with_http_clients() {
    each_setup(|broker| {
        let queue = broker.queue("shared");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, credit(9));
        let mut parked = queue.park(broker.client(), "group=b&batch=1");
        queue.push(&[Value::Null]);
        assert_eq!(parked.message().payload, Value::Null);
        assert_eq!(session.payloads(subscription, 1), [Value::Null]);
        queue.push(&numbers(1..2));
        session.publish_all(&queue.name, 2..4);
        assert_eq!(session.payloads(subscription, 3), numbers(1..4));
        assert_eq!(queue.pop_payloads("group=b&batch=9"), [1]);
    });
}

#[test]
fn credit_is_never_exceeded_across_partitions() {
    each_setup(|broker| {
        let queue = broker.queue("credit");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, credit(3));
        let unlimited = session.subscribe(&queue.name, credit(200));
        for number in 0..200 {
            queue.push_to(&format!("p{}", number % 8), &[json!(number)]);
        }
        session.payloads(unlimited, 200);
        let mut received = session.payloads(subscription, 3);
        for credits in [&[1][..], &[1, 1, 1], &[0], &[50, 7], &[135]] {
            session.add_credits(subscription, credits);
            received.extend(session.payloads(subscription, credits.iter().sum()));
            session.assert_idle();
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
fn publishes_of_any_size_keep_their_order() {
    each_setup(|broker| {
        let queue = broker.queue("order");
        let sizes = [MIB, 1, 300_000, 2, 20_000, 3, 70_000, 4];
        let mut consumer = broker.session();
        let subscription = consumer.subscribe(&queue.name, credit(100));
        let mut producer = broker.session();
        producer.send_raw(&sizes.map(|bytes| large_publish(bytes, &queue.name, bytes)).concat());
        producer.expect_published(sizes.map(|id| id as u32));
        let payloads = consumer.payloads(subscription, sizes.len());
        assert_eq!(Vec::from_iter(payloads.iter().map(|text| text.as_str().unwrap().len())), sizes);
    });
}

#[test]
fn unsubscribe_follows_the_last_message() {
    each_setup(|broker| unsubscribe_during_delivery(broker.session(), &broker.queue("topic")));
}

pub(super) fn unsubscribe_during_delivery(mut session: Session, queue: &Queue) {
    for number in 0..30 {
        session.send(with(subscribe_frame(&queue.name), json!({"id": 1, "credit": 5})));
        if number % 2 == 0 {
            session.ping();
        }
        let id = session.call(Frame::publish(&queue.name, number));
        assert!(session.unsubscribe(1).len() <= 1);
        session.expect_published([id]);
        assert_eq!(session.result(&json!(1))["status"], 200);
        session.assert_only_gaps();
    }
    session.add_credit(1, 5);
    assert!(session.unsubscribe(1).is_empty());
    session.assert_idle();
}

#[test]
fn subscription_survives_reset_and_delete() {
    each_setup(|broker| {
        let queue = broker.queue("deleted");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, credit(9));
        queue.reset();
        queue.delete();
        session.expect_gap(subscription);
        eventually("the queue exists again", || queue.row().is_some());
        queue.push(&numbers(0..1));
        session.publish(&queue.name, 1);
        assert_eq!(session.payloads(subscription, 2), [0, 1]);
    });
}
