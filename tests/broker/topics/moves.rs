//! Subscribers receive a gap for the publishes that they miss while a queue moves between brokers.

use rustix::process::Signal;
use serde_json::json;

use crate::durable::fixture::WAIT_TIMEOUT;
use crate::support::data_dir::{signal, suspend};
use crate::support::link::Link;
use crate::support::queue::name_with_owners;
use crate::support::session::Session;
use crate::support::{
    Broker, BrokerBuilder, Cluster, Database, eventually_within, wait_until_formed,
};

fn start(database_url: String) -> Broker {
    let plan = BrokerBuilder::any().set("QUEEN_SHARDS", 2).set("QUEEN_DURABLE", "on");
    plan.set("DATABASE_URL", database_url).start()
}

/// Returns a new session and its subscription.
fn subscribe(broker: &Broker, queue: &str) -> (Session, u32) {
    let mut session = broker.session();
    let subscription = session.subscribe(queue, json!({"credit": 10}));
    (session, subscription)
}

#[track_caller]
fn publish(broker: &Broker, queue: &str, payload: &str) {
    let body = json!({"queue": queue, "publish": true, "messages": [{"payload": payload}]});
    broker.plain_client().post("/api/v1/ephemeral/push", &body).expect(201);
}

#[test]
fn gap_follows_a_publish_to_the_old_owner() {
    let database = Database::create();
    let link = Link::start();
    link.set_target(database.port());
    let old_owner = start(database.proxy_url(link.port));
    old_owner.wait_for_brokers(1);
    let moved = name_with_owners(2, 1, 2);

    link.set_blocked(true);
    let new_owner = start(database.url());
    eventually_within(WAIT_TIMEOUT, "the broker joins", || new_owner.cluster_brokers().len() == 2);
    let (mut on_moved, moved_subscription) = subscribe(&new_owner, &moved);
    publish(&old_owner, &moved, "missed");
    publish(&new_owner, &moved, "received");
    assert_eq!(on_moved.payloads(moved_subscription, 1), ["received"]);
    on_moved.assert_idle();

    link.set_blocked(false);
    on_moved.expect_gap(moved_subscription);
}

#[test]
fn gap_follows_the_publishes_that_a_broker_accepts_before_it_joins() {
    let database = Database::create();
    let owner = start(database.url());
    owner.wait_for_brokers(1);
    // The join does not move this queue.
    let name = name_with_owners(1, 2, 2);
    let (mut session, subscription) = subscribe(&owner, &name);
    let queue = owner.queue_named(&name);
    let has_gap = |wait_ms: u32| {
        let query = format!("group=cache&autoAck=true&gaps=true&wait=true&timeout={wait_ms}");
        queue.get(&queue.pop_target(&query)).expect(200)["gap"] == true
    };
    assert_eq!([1, 1].map(has_gap), [true, false]);

    let link = Link::start();
    link.set_target(database.port());
    link.set_blocked(true);
    let newcomer = start(database.proxy_url(link.port));
    (0..20).for_each(|_| publish(&newcomer, &name, "missed"));
    session.assert_idle();

    link.set_blocked(false);
    wait_until_formed(&[&owner, &newcomer]);
    session.expect_gap(subscription);
    eventually_within(WAIT_TIMEOUT, "the group gets a gap", || has_gap(1_000));
}

#[test]
fn subscribers_of_an_evicted_broker_receive_a_gap_when_it_rejoins() {
    let cluster = Cluster::start();
    let [other, frozen] = cluster.brokers;
    // The frozen broker is member 2, and rejoins as member 3. It owns only the first queue again.
    let queues = [name_with_owners(3, 2, 3), name_with_owners(2, 1, 3)];
    let subscribers = queues.each_ref().map(|queue| subscribe(&frozen, queue));

    suspend(frozen.pid());
    other.wait_for_brokers(1);
    for queue in &queues {
        publish(&other, queue, "missed");
    }
    signal(frozen.pid(), Signal::CONT);
    for (mut session, subscription) in subscribers {
        session.expect_gap(subscription);
    }
}
