//! Publishes reach only subscribers, and are never stored.

use serde_json::json;

use super::scenarios::{publish, scenarios};
use crate::support::queue::numbers;
use crate::support::session::with;
use crate::support::{Broker, Queue, eventually};

scenarios! {
    publish_creates_no_queue,
    publish_passes_a_full_queue_and_reaches_no_group,
    invalid_publishes_are_rejected,
    subscriber_keeps_its_queue_from_expiring,
}

fn publish_creates_no_queue(broker: &Broker, queue: &Queue) {
    publish(queue, &[1]);
    broker.session().publish(&queue.name, 2);
    assert_eq!(queue.row(), None);
}

fn publish_passes_a_full_queue_and_reaches_no_group(broker: &Broker, queue: &Queue) {
    queue.configure(json!({"maxLength": 4}));
    queue.pop("group=g");
    queue.push(&numbers(0..4));
    let mut session = broker.session();
    let subscriber = session.subscribe(&queue.name, json!({"credit": 9}));
    for stored in [numbers(0..4), Vec::new()] {
        publish(queue, &["http"]);
        session.publish(&queue.name, "session");
        assert_eq!(session.payloads(subscriber, 2), ["http", "session"]);
        assert_eq!(queue.pop_payloads("group=g&batch=9&autoAck=true"), stored);
    }
}

fn subscriber_keeps_its_queue_from_expiring(broker: &Broker, queue: &Queue) {
    let mut session = broker.session();
    let subscriber = session.subscribe(&queue.name, json!({"credit": 9}));
    queue.configure(json!({"queueExpiresMs": 100}));
    let unused = broker.queue("unused");
    unused.configure(json!({"queueExpiresMs": 400}));
    eventually("several periods have passed", || unused.row().is_none());

    publish(queue, &[1]);
    assert_eq!(session.payloads(subscriber, 1), [1]);
    assert_eq!(queue.row().unwrap()["tier"], "declared");
    drop(session);
    eventually("the queue has expired", || queue.row().is_none());
}

fn invalid_publishes_are_rejected(broker: &Broker, queue: &Queue) {
    queue.configure(json!({"maxLength": 1, "maxBytes": 1_024}));
    let mut session = broker.session();
    session.subscribe(&queue.name, json!({"credit": 9}));
    let valid = json!({"queue": queue.name, "publish": true, "messages": [{"payload": 1}]});
    for (fields, named) in [
        (json!({"publish": "yes"}), "publish"),
        (json!({"partition": "a"}), "partition"),
        (json!({"messages": [{"payload": 1}, {"payload": 2}]}), "maxLength"),
        (json!({"messages": [{"payload": "x".repeat(1_024)}]}), "maxBytes"),
    ] {
        let response = queue.post("/api/v1/ephemeral/push", &with(valid.clone(), fields));
        assert!(response.status >= 400 && response.text().contains(named), "{}", response.text());
    }
    session.assert_only_gaps();
}
