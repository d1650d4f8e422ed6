//! Publishes: what they store and evict.

use serde_json::{Value, json};

use super::scenarios::delete_group;
use crate::catalog::fixtures::{broker_on, database, wait_until_connected};
use crate::support::queue::{name_with_owners, numbers};
use crate::support::session::with;
use crate::support::{BrokerBuilder, Queue, Response, Setup, each_setup, eventually, shared};

fn body(queue: &Queue, partition: &str, payload: u64) -> Value {
    json!({"queue": queue.name, "partition": partition, "publish": true, "messages": [{"payload": payload}]})
}

fn publish(queue: &Queue, partition: &str, payload: u64) -> Response {
    queue.post("/api/v1/ephemeral/push", &body(queue, partition, payload))
}

#[test]
fn publish_evicts_only_published_messages() {
    each_setup(|broker| {
        let queue = broker.queue("topic");
        assert_eq!(publish(&queue, "a", 0).expect(201)["pushed"], 1);
        assert_eq!(queue.row(), None);

        queue.configure(json!({"maxLength": 4}));
        queue.pop("group=g");
        queue.push(&numbers(0..1));
        for number in 1..20 {
            publish(&queue, &number.to_string(), number).expect(201);
        }
        let mut kept = Vec::new();
        eventually("the group has read everything", || {
            kept.extend(queue.pop_payloads("group=g&batch=9&autoAck=true"));
            queue.held().0 == 0
        });
        kept.sort_by_key(Value::as_u64);
        assert_eq!(kept, [0, 17, 18, 19]);
        assert_eq!(queue.drops("bounds"), 16);

        queue.push(&numbers(0..4));
        publish(&queue, "a", 4).assert_error(429, "queue_full");
    });
}

#[test]
fn published_messages_are_freed_with_the_last_subscriber() {
    let broker = BrokerBuilder::new(Setup::with_shards(2)).start();
    let queue = broker.queue("topic");
    queue.pop("subscriber=s");
    queue.push(&numbers(0..1));
    for number in 1..9 {
        publish(&queue, &number.to_string(), number).expect(201);
    }
    assert_eq!(queue.held().0, 9);
    delete_group(&queue, "s");
    eventually("only the plain message is left", || queue.held().0 == 1);
}

#[test]
fn publish_flag_must_be_a_boolean() {
    let broker = shared(BrokerBuilder::any());
    let queue = broker.queue("topic");
    let body = with(body(&queue, "a", 0), json!({"publish": "yes"}));
    queue.post("/api/v1/ephemeral/push", &body).assert_error(400, "ephemeral_bad_request");
}

#[test]
fn publishes_reach_the_owner() {
    let database = database();
    let brokers = [(); 2].map(|()| {
        let broker = broker_on(&database).start();
        wait_until_connected(&broker);
        broker
    });
    brokers.iter().for_each(|broker| broker.wait_for_members(2));
    let remote = brokers[0].queue_named(&name_with_owners(2, 1, 2));
    let mut session = brokers[0].session();
    publish(&remote, "a", 1).expect(201);
    session.publish(&remote.name, 3);
    assert_eq!(remote.row(), None);
    let subscriber = session.subscribe(&remote.name, json!({"credit": 9}));
    publish(&remote, "Default", 4).expect(201);
    session.publish(&remote.name, 5);
    assert_eq!(session.payloads(subscriber, 2), [4, 5]);
}
