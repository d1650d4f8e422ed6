//! What a topic sends between shards and between brokers.

use std::sync::Arc;

use serde_json::json;

use super::scenarios::publish;
use crate::support::link::Link;
use crate::support::queue::name_with_owners;
use crate::support::{Broker, BrokerBuilder, Cluster, Database, Queue, Session, Setup};

/// Subscribers on every shard of a broker.
struct Subscribers(Vec<(Session, Vec<u32>)>);

impl Subscribers {
    fn start(broker: &Broker, queue: &str, count: usize) -> Subscribers {
        let sessions = 2 * broker.cores().count();
        let subscribe = |_| {
            let mut session = broker.session();
            let members = session.subscribe_many(queue, 99, count.div_ceil(sessions));
            (session, members)
        };
        Subscribers((0..sessions).map(subscribe).collect())
    }

    #[track_caller]
    fn expect(&mut self, payload: &str) {
        for (session, members) in &mut self.0 {
            assert!(members.iter().all(|&member| session.payloads(member, 1) == [payload]));
        }
    }
}

/// Returns a cluster, the link through which its second broker reaches the first, and a queue of
/// the first.
fn start() -> (Cluster<2>, Arc<Link>, Queue) {
    let link = Link::start();
    let cluster = Cluster::start_on(Database::create(), |index, builder| {
        if index == 0 { builder.start_behind(&link) } else { builder.start() }
    });
    let queue = cluster.brokers[0].queue_named(&name_with_owners(1, 2, 2));
    (cluster, link, queue)
}

#[test]
fn link_carries_a_message_once_for_each_shard_and_needs_no_request() {
    const BYTES: usize = 20_000;
    let (Cluster { brokers: [_, other], .. }, link, queue) = &start();
    let mut subscribers = Subscribers::start(other, &queue.name, 100);
    let before = link.response_bytes();
    let large = "x".repeat(BYTES);
    publish(queue, &[large.as_str()]);
    subscribers.expect(&large);
    assert_eq!((link.response_bytes() - before) / BYTES, other.cores().count());

    // A stream therefore takes one delay of the link, and not a round trip.
    link.set_requests_blocked(true);
    for payload in ["a", "b", "c"] {
        publish(queue, &[payload]);
        subscribers.expect(payload);
    }
    link.set_requests_blocked(false);
}

#[test]
fn failed_link_is_a_gap() {
    let (Cluster { brokers: [_, other], .. }, link, queue) = &start();
    let mut session = other.session();
    let subscriber = session.subscribe(&queue.name, json!({"credit": 9}));
    link.set_responses_blocked(true);
    publish(queue, &["lost"]);
    link.cut();
    session.expect_gap(subscriber);
    link.set_responses_blocked(false);
    session.expect_gap(subscriber);
    publish(queue, &["resumed"]);
    assert_eq!(session.payloads(subscriber, 1), ["resumed"]);
}

#[test]
fn frames_between_shards_do_not_grow_with_the_subscribers() {
    const SHARDS: u16 = 4;
    const PUBLISHES: u16 = 20;
    let broker = BrokerBuilder::new(Setup::with_shards(SHARDS)).start();
    let mut subscribers = Subscribers::start(&broker, "q", 200);
    let mut publisher = broker.session();
    let hops_of = |core| broker.sample(&format!(r#"queen_core_hops_total{{core="{core}"}}"#));
    let hops = || (0..SHARDS).map(hops_of).sum::<f64>() as u16;
    let before = hops();
    for _ in 0..PUBLISHES {
        publisher.publish("q", "a");
        subscribers.expect("a");
    }
    // The publish and its result. Each other shard gets the message, and may report its deliveries.
    let hops = hops() - before;
    assert!(hops <= PUBLISHES * (2 + 2 * (SHARDS - 1)), "{hops}");
}
