//! The ephemeral pause flag is stored in the database and shared by all brokers.

use serde_json::{Value, json};

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, broker_on, durable, wait_until_connected, wait_until_disconnected,
};
use crate::support::queue::name_with_owners;
use crate::support::{Broker, Cluster, Database, Server, eventually_within, wait_until_formed};

const PAUSE_PATH: &str = "/api/v1/system/ephemeral";

#[track_caller]
fn set(broker: &Broker, enabled: bool) -> Value {
    let body = json!({"enabled": enabled});
    crate::catalog::fixtures::within_timeout("pause request", || {
        broker.plain_client().post(PAUSE_PATH, &body).expect(200)
    })
}

#[track_caller]
fn get(broker: &Broker) -> Value {
    broker.plain_client().get(PAUSE_PATH).expect(200)
}

fn pause_state(enabled: bool, mirrored: bool) -> Value {
    json!({"ephemeralEnabled": enabled, "mirrored": mirrored})
}

fn push_status(broker: &Broker) -> u16 {
    broker.queue_named("paused").try_push(None, &[json!(1)]).status
}

#[track_caller]
fn wait_for(broker: &Broker, enabled: bool) {
    eventually_within(WAIT_TIMEOUT, "the pause state propagates", || {
        get(broker) == pause_state(enabled, true)
    });
    let expected = if enabled { 201 } else { 503 };
    // After a resume, the queue's owner may be the last to know.
    eventually_within(WAIT_TIMEOUT, "pushes follow the state", || push_status(broker) == expected);
}

#[test]
fn pause_is_shared_and_survives_restart() {
    let cluster = Cluster::start();
    let [first, second] = cluster.brokers;
    assert_eq!(get(&first), pause_state(true, true));
    let queue = second.queue("parked");
    let mut parked = queue.park(second.client(), "group=g");
    assert_eq!(set(&first, false), pause_state(false, true));
    wait_for(&first, false);
    wait_for(&second, false);
    parked.response().assert_error(503, "ephemeral_disabled");
    drop(queue);
    first.terminate();
    second.kill();
    let (first, second) = (first.restart(), second.restart());
    wait_until_formed(&[&first, &second]);
    for broker in [&first, &second] {
        assert_eq!(push_status(broker), 503);
        assert_eq!(get(broker), pause_state(false, true));
    }
    assert_eq!(set(&second, true), pause_state(true, true));
    wait_for(&second, true);
    wait_for(&first, true);
}

#[test]
fn pause_can_be_set_by_sql() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    database.execute("UPDATE queen.switch SET enabled = false WHERE name = 'ephemeral'");
    wait_for(&broker, false);
    database.execute("DELETE FROM queen.switch");
    wait_for(&broker, true);
}

#[test]
fn pause_is_local_without_database() {
    let off = durable().set("QUEEN_DURABLE", "off").start();
    assert_eq!(get(&off), pause_state(true, false));
    assert_eq!(set(&off, false), pause_state(false, false));
    assert_eq!(get(&off), pause_state(false, false));
    assert_eq!(push_status(&off), 503);

    let database = Server::start().database();
    let broker = broker_on(&database).start();
    assert_eq!(get(&broker), pause_state(true, true));
    database.server().stop();
    wait_until_disconnected(&broker);
    assert_eq!(set(&broker, false), pause_state(false, false));
    assert_eq!(get(&broker), pause_state(false, false));
    assert_eq!(push_status(&broker), 503);
    assert_eq!(set(&broker, true), pause_state(true, false));
    assert_eq!(push_status(&broker), 201);
    database.server().restart();
    wait_until_connected(&broker);
    wait_for(&broker, true);
}

#[test]
fn pause_during_outage_is_persisted_on_reconnect() {
    let Cluster { brokers: [first, second], database } =
        Cluster::start_on(Server::start().database(), |_, builder| builder.start());
    database.server().stop();
    wait_until_disconnected(&first);
    wait_until_disconnected(&second);
    assert_eq!(set(&first, false), pause_state(false, false));
    second.queue_named(&name_with_owners(2, 1, 2)).push(&[json!(1)]);
    database.server().restart();
    wait_for(&first, false);
    wait_for(&second, false);
    first.terminate();
    assert_eq!(push_status(&first.restart()), 503);
}
