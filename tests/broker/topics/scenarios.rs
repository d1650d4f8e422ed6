//! Runs the tests of subscribers with each setup, and through a second broker.

use serde_json::{Value, json};

use crate::catalog::fixtures::{broker_on, wait_until_connected};
use crate::support::queue::name_with_owners;
use crate::support::setup::in_parallel;
use crate::support::{Broker, Cluster, Database, Queue};

/// Stands for a gap in a list of payloads.
pub(super) const GAP: &str = "<gap>";

/// Takes the broker that the clients use, and a queue that does not exist yet.
pub(super) type Scenario = fn(&Broker, &Queue);

/// Defines a test for each [`Scenario`], and one in which all of them share a cluster.
macro_rules! scenarios {
    ($($name:ident,)*) => {
        mod one_broker {
            $(#[test]
            fn $name() {
                crate::support::each_setup(|broker| super::$name(broker, &broker.queue("topic")));
            })*
        }

        #[test]
        fn through_a_second_broker() {
            super::scenarios::run_in_cluster(&[$((stringify!($name), $name)),*]);
        }
    };
}
pub(super) use scenarios;

pub(super) fn join(database: &Database) -> Broker {
    let broker = broker_on(database).start();
    wait_until_connected(&broker);
    broker
}

pub(super) fn run_in_cluster(scenarios: &[(&str, Scenario)]) {
    let Cluster { brokers, .. } = &Cluster::<2>::start();
    in_parallel(scenarios, |(_, scenario)| {
        scenario(&brokers[0], &brokers[0].queue_named(&name_with_owners(2, 1, 2)));
    });
}

/// Publishes over HTTP, or pushes if `body` names a partition. It has the other fields of the push.
#[track_caller]
pub(super) fn send_with(queue: &Queue, mut body: Value, payloads: &[impl Clone + Into<Value>]) {
    let ttl_ms = body.as_object_mut().unwrap().remove("ttlMs");
    let message = |payload: Value| match &ttl_ms {
        Some(ttl_ms) => json!({"payload": payload, "ttlMs": ttl_ms}),
        None => json!({"payload": payload}),
    };
    body["messages"] = payloads.iter().cloned().map(Into::into).map(message).collect();
    body["queue"] = json!(queue.name);
    body["publish"] = json!(body["partition"].is_null());
    assert_eq!(queue.post("/api/v1/ephemeral/push", &body).expect(201)["pushed"], payloads.len());
}

#[track_caller]
pub(super) fn publish(queue: &Queue, payloads: &[impl Clone + Into<Value>]) {
    send_with(queue, json!({}), payloads);
}

/// Publishes `a`, `b` and `c`, and returns when `b` has expired.
#[track_caller]
pub(super) fn publish_and_expire_b(queue: &Queue) {
    publish(queue, &["a"]);
    send_with(queue, json!({"ttlMs": 20}), &["b"]);
    publish(queue, &["c"]);
    crate::support::poll::sleep(std::time::Duration::from_millis(40));
}

/// Queue options and fields of a publish with which a message may expire while a subscriber waits.
pub(super) fn brief_messages() -> Vec<(Value, Value)> {
    let window = json!({"windowBuffer": {"ms": 50, "count": 5}});
    let mut cases = Vec::new();
    for (options, ttl_ms) in [(json!({}), 0), (window.clone(), 0), (window, 10)] {
        for partition in [None, Some("Default"), Some("p0"), Some("p1")] {
            cases.push((options.clone(), json!({"ttlMs": ttl_ms, "partition": partition})));
        }
    }
    cases
}

#[track_caller]
pub(super) fn delete_group(queue: &Queue, name: &str) {
    let target = format!("/api/v1/ephemeral/queues/{}/groups/{name}", queue.name);
    assert_eq!(queue.request("DELETE", &target, None).expect(200)["deleted"], true);
}
