//! Publishes: what they store and evict, and the number of responders of a published request.

use serde_json::{Value, json};

use crate::catalog::fixtures::{broker_on, database, wait_until_connected};
use crate::support::queue::{name_with_owners, numbers};
use crate::support::{BrokerBuilder, Queue, Response, Session, Setup, each_setup, eventually};

fn body(queue: &Queue, partition: &str, payload: u64) -> Value {
    json!({"queue": queue.name, "partition": partition, "publish": true, "messages": [{"payload": payload}]})
}

fn publish(queue: &Queue, partition: &str, payload: u64) -> Response {
    queue.post("/api/v1/ephemeral/push", &body(queue, partition, payload))
}

fn request(queue: &Queue, id: &str) -> Value {
    json!({"op": "push", "id": id, "queue": queue.name, "payload": id, "ttlMs": 600_000, "publish": true, "request": true})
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
    let mut session = broker.session();
    session.subscribe(&queue.name, json!({"subscriber": "s"}));
    queue.push(&numbers(0..1));
    for number in 1..9 {
        publish(&queue, &number.to_string(), number).expect(201);
    }
    assert_eq!(queue.held().0, 9);
    session.close();
    eventually("only the plain message is left", || queue.held().0 == 1);
}

#[test]
fn invalid_publishes_are_rejected_and_reply_addresses_ignore_the_flag() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue("topic");
    let mut session = broker.session();
    for (field, value) in [("waitForResponder", json!(true)), ("publish", json!("yes"))] {
        let mut frame = request(&queue, "a");
        frame[field] = value;
        session.expect_error(400, "ephemeral_bad_request", frame);
    }
    publish(&broker.queue_named(&session.reply_to), "a", 7).expect(201);
    assert_eq!(session.reply(), 7);
}

fn count_responders(session: &mut Session, queue: &Queue) {
    session.expect_error(503, "no_responders", request(queue, "no queue"));
    session.subscribe(&queue.name, json!({"group": "ordinary"}));
    session.subscribe(&queue.name, json!({"subscriber": "listener"}));
    session.expect_error(503, "no_responders", request(queue, "no workers"));
    let workers = ["a", "b"].map(|name| {
        session.subscribe(&queue.name, json!({"subscriber": name, "responder": true, "credit": 9}))
    });
    assert_eq!(session.expect(201, request(queue, "both"))["responders"], 2);
    for worker in workers {
        assert_eq!(session.payloads(worker, 1), ["both"]);
    }
    session.unsubscribe(workers[0]);
    eventually("one worker is left", || {
        session.expect(201, request(queue, "one"))["responders"] == 1
    });
}

#[test]
fn published_request_counts_the_broadcast_workers() {
    each_setup(|broker| count_responders(&mut broker.session(), &broker.queue("service")));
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
    session.expect(201, json!({"op": "push", "queue": remote.name, "payload": 3, "publish": true}));
    assert_eq!(remote.row(), None);
    count_responders(&mut session, &remote);
}
