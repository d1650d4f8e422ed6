//! Calls to a queue that another broker owns.

use super::*;
use crate::support::data_dir::suspend;
use crate::support::queue::name_with_owners;
use crate::support::{Cluster, Database, Server};

/// Returns the brokers, and a queue of the second as seen from the first.
fn start(database: Database) -> (Cluster<2>, Queue) {
    let cluster = Cluster::start_on(database, |_, builder| builder.start());
    let queue = cluster.brokers[0].queue_named(&name_with_owners(2, 1, 2));
    (cluster, queue)
}

fn forwarded(broker: &Broker) -> f64 {
    broker.sample("queen_ephemeral_forwarded_total")
}

#[test]
fn request_and_reply_cross_brokers() {
    let (cluster, queue) = start(Database::create());
    let [first, owner] = cluster.brokers;
    let mut client = first.client();
    let mut session = owner.queue_named(&queue.name).worker(1);
    for bytes in [1, 400_000] {
        let payload = "x".repeat(bytes);
        send(&mut client, &queue, json!({"payload": payload}));
        session.echo();
        assert!(client.read().expect(200)["payload"] == payload);
    }

    send(&mut client, &queue, json!({"payload": 1, "waitForResponder": false}));
    let call = session.next_call();
    session.send_data([call.reply(2)]);
    assert_eq!(client.read().expect(200)["payload"], 2);

    queue.configure(json!({"maxBytes": 1}));
    send(&mut client, &queue, json!({"payload": 10}));
    client.read().assert_error(429, "queue_full");
}

#[test]
fn queued_request_follows_its_queue_when_the_owner_stops() {
    let (cluster, queue) = start(Database::create());
    let [first, owner] = cluster.brokers;
    let is_queued = || queue.waiting_calls() == Some(1);
    let mut client = first.client();
    send(&mut client, &queue, json!({"payload": 1}));
    eventually("the request is at its owner", is_queued);
    owner.terminate();
    eventually("the request is at the new owner", is_queued);
    echo(&queue);
    assert_eq!(client.read().expect(200)["payload"], 1);
    assert_eq!(queue.waiting_calls(), Some(0));
}

#[test]
fn request_is_submitted_again_while_its_owner_is_unreachable() {
    let (Cluster { brokers: [first, owner], database }, queue) = start(Server::start().database());
    // Without the database, the queue stays with its dead owner.
    database.server().hang();
    owner.kill();
    eventually("the owner is unreachable", || {
        queue.try_depth("").json()["reason"] == "not_executed"
    });
    let mut client = first.client();
    send(&mut client, &queue, json!({"payload": 1}));
    // A shorter call ends with the error of its last attempt.
    let response = queue.post(REQUEST, &body(&queue, json!({"payload": 2, "timeoutMs": 100})));
    response.assert_error(503, "ephemeral_forward_failed");
    assert_eq!(response.json()["reason"], "not_executed");
    database.server().resume();
    eventually("the request is at the new owner", || queue.waiting_calls() == Some(1));
    echo(&queue);
    assert_eq!(client.read().expect(200)["payload"], 1);
    assert_eq!(queue.waiting_calls(), Some(0));
}

#[test]
fn request_with_an_unknown_outcome_is_not_submitted_again() {
    let (cluster, queue) = start(Database::create());
    let [first, owner] = cluster.brokers;
    // This client's core is known to have a link.
    let mut client = first.client();
    client.get(&queue.pop_target("")).expect(200);
    let before = forwarded(&first);
    suspend(owner.pid());
    send(&mut client, &queue, json!({"payload": 1, "timeoutMs": 1_000}));
    eventually("the request has been forwarded", || forwarded(&first) > before);
    owner.kill();
    client.read().assert_error(504, "timeout");
    assert_eq!(forwarded(&first), before + 1.0);
}
