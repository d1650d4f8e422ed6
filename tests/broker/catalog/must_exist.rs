//! A configure with `mustExist` never creates an ephemeral queue.

use serde_json::json;

use crate::catalog::fixtures::{broker_on, has_option};
use crate::support::queue::numbers;
use crate::support::{BrokerBuilder, Database, Queue, Response, wait_for_propagation};

fn update(queue: &Queue) -> Response {
    let body = json!({"queue": queue.name, "mustExist": true, "options": {"maxLength": 7}});
    queue.post("/api/v1/ephemeral/configure", &body)
}

#[track_caller]
fn assert_only_updates(queue: &Queue) {
    update(queue).assert_error(404, "ephemeral_queue_not_found");
    assert_eq!(queue.row(), None);
    queue.push(&numbers(0..1));
    // The queue is implicit at the first update, and declared at the second.
    for _ in 0..2 {
        update(queue).expect(201);
        assert!(has_option(queue, "maxLength", 7));
    }
    queue.delete();
    update(queue).assert_error(404, "ephemeral_queue_not_found");
    assert_eq!(queue.row(), None);
}

#[test]
fn only_updates_without_a_database() {
    let broker = BrokerBuilder::any().start();
    assert_only_updates(&broker.queue("q"));
}

#[test]
fn only_updates_with_a_database() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    wait_for_propagation(&database, &[&broker]);
    assert_only_updates(&broker.queue("q"));
}
