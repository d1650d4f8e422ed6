//! Topics that a stalled subscriber keeps at their limit.

use serde_json::{Value, json};

use super::scenarios::publish;
use crate::support::{Broker, each_builder};

#[test]
fn publish_succeeds_after_many_subscribers_join_a_full_topic() {
    each_builder(|builder| join_and_publish(&builder.start()));
}

fn join_and_publish(broker: &Broker) {
    let mut session = broker.session();
    session.subscribe("news", json!({"subscriber": "stalled"}));
    let queue = broker.queue_named("news");
    publish(&queue, &[1; 10_000]);

    let mut subscribers = broker.session();
    for first in (1_000..4_000).step_by(500) {
        let subscribe = |id: u64| {
            let name = format!("s{id}");
            json!({"op": "subscribe", "id": id, "queue": "news", "subscriber": name})
        };
        subscribers.send(Value::from_iter((first..first + 500).map(subscribe)));
        for _ in 0..500 {
            session.send_pong();
            assert_eq!(subscribers.next("result")["status"], 200);
        }
    }
    let last = subscribers.subscribe("news", json!({"subscriber": "last", "credit": 1}));

    session.publish("news", 1);
    subscribers.payloads(last, 1);
}
