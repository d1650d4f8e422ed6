//! Topics that a stalled subscriber keeps at their limit.

use serde_json::{Value, json};

use crate::support::{Broker, each_builder};

#[test]
fn publish_succeeds_after_many_subscribers_join_a_full_topic() {
    each_builder(|builder| join_and_publish(&builder.start()));
}

fn join_and_publish(broker: &Broker) {
    let mut session = broker.session();
    session.subscribe("news", json!({"subscriber": "stalled"}));
    let publish = |count: usize| {
        let messages = vec![json!({"payload": 1}); count];
        json!({"op": "push", "queue": "news", "publish": true, "messages": messages})
    };
    for _ in 0..10 {
        session.expect(201, publish(1_000));
    }

    let mut subscribers = broker.session();
    for first in (1_000..4_000).step_by(500) {
        let subscribe = |id: u64| {
            let name = format!("s{id}");
            json!({"op": "subscribe", "id": id, "queue": "news", "subscriber": name})
        };
        subscribers.send(Value::from_iter((first..first + 500).map(subscribe)));
        for _ in 0..500 {
            assert_eq!(subscribers.next("result")["status"], 200);
        }
    }
    let last = subscribers.subscribe("news", json!({"subscriber": "last", "credit": 1}));

    session.expect(201, publish(1));
    subscribers.messages(last, 1);
}
