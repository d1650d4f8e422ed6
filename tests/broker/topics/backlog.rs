//! Topics that a stalled subscriber keeps at their limit.

use serde_json::json;

use super::scenarios::publish;
use crate::support::{Broker, each_builder};

#[test]
fn publish_succeeds_after_many_subscribers_join_a_full_topic() {
    each_builder(|builder| join_and_publish(&builder.start()));
}

fn join_and_publish(broker: &Broker) {
    let mut session = broker.session();
    session.subscribe("news", json!({}));
    let queue = broker.queue_named("news");
    publish(&queue, &[1; 10_000]);

    let mut subscribers = broker.session();
    subscribers.subscribe_many("news", 0, 3_000);
    let last = subscribers.subscribe("news", json!({"credit": 1}));

    session.publish("news", 1);
    subscribers.payloads(last, 1);
}
