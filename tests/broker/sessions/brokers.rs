//! Sessions in a cluster.

use rustix::process::Signal;

use super::*;
use crate::catalog::fixtures::{broker_on, database, wait_until_connected};
use crate::support::Database;
use crate::support::data_dir::{signal, suspend};
use crate::support::link::Link;
use crate::support::queue::{name_with_owners, numbers};

/// Two brokers. `remote` is a queue of the second, and moves to the first if the second leaves.
pub(super) struct Cluster {
    pub(super) first: Broker,
    pub(super) second: Broker,
    pub(super) remote: Queue,
    pub(super) database: Database,
}

impl Cluster {
    pub(super) fn start() -> Cluster {
        let database = database();
        let [first, second] = [(); 2].map(|()| {
            let broker = broker_on(&database).start();
            wait_until_connected(&broker);
            broker
        });
        first.wait_for_members(2);
        second.wait_for_members(2);
        let remote = first.queue_named(&name_with_owners(2, 1, 2));
        Cluster { first, second, remote, database }
    }
}

/// Pushes until the subscription delivers, because a move loses the messages of the former owner.
#[track_caller]
fn assert_resumes(session: &mut Session, subscription: u64, queue: &Queue) {
    eventually("the subscription waits at the new owner", || {
        session.ping();
        queue.try_depth("").json()["waiting"] == 1
    });
    session.expect(201, push(&queue.name, "resumed"));
    assert_eq!(session.payloads(subscription, 1), ["resumed"]);
}

#[test]
fn every_operation_reaches_the_owner() {
    let Cluster { first, remote, .. } = &Cluster::start();
    let mut session = first.session();
    let subscription = session.subscribe(&remote.name, json!({"group": "g"}));
    let sizes = [MIB, 1, 100_000, 2, 3];
    session.send_raw(&sizes.map(|bytes| large_push(bytes, &remote.name, bytes)).concat());
    assert!(sizes.iter().all(|id| session.result(&json!(id))["pushed"] == 1));
    assert_eq!(remote.group("g")["pending"], sizes.len());
    for sizes in sizes.chunks(4) {
        session.add_credit(subscription, sizes.len());
        for (message, bytes) in session.messages(subscription, sizes.len()).iter().zip(sizes) {
            assert!(message["payload"] == "x".repeat(*bytes) && message.get("partition").is_none());
            let ack = json!({"op": "ack", "queue": remote.name, "group": "g", "acks": [{"id": message["id"]}]});
            assert_eq!(session.expect(200, ack)["results"][0]["outcome"], "acked");
        }
    }
    session.unsubscribe(subscription);

    let subscription = session.subscribe(&remote.name, with(auto_ack(900), json!({"group": "g"})));
    session.send((0..500).map(|number| push(&remote.name, number)).collect());
    assert_eq!(session.payloads(subscription, 500), numbers(0..500));
    session.send(with(push(&remote.name, 1), json!({"ttlMs": 600_000, "partition": "p"})));
    let message = session.messages(subscription, 1).remove(0);
    assert_eq!(message, json!({"payload": 1, "partition": "p", "ttlMs": message["ttlMs"]}));
    remote.configure(json!({"maxBytes": 1}));
    assert_eq!(
        session.expect_error(429, "queue_full", push(&remote.name, 10))["queue"],
        remote.name
    );
    session.assert_idle();
}

#[test]
fn ending_a_remote_subscription_loses_no_message() {
    let Cluster { first, remote, .. } = &Cluster::start();
    let mut session = first.session();
    let mut received = Vec::new();
    for number in 0..30 {
        let subscription = session.subscribe(&remote.name, auto_ack(5));
        session.send(push(&remote.name, number));
        received.extend(session.unsubscribe(subscription).iter().map(|m| m["payload"].clone()));
    }
    session.assert_idle();
    eventually("the other messages are in the queue", || {
        received.extend(remote.pop_payloads("autoAck=true&batch=99"));
        received.len() >= 30
    });
    received.sort_by_key(Value::as_u64);
    assert_eq!(received, numbers(0..30));
}

#[test]
fn message_for_a_disconnected_session_returns_to_its_owner() {
    let Cluster { first, second, remote, .. } = &Cluster::start();
    let mut producer = second.session();
    for number in 0..4 {
        let mut session = first.session();
        session.subscribe(&remote.name, auto_ack(1));
        eventually("the subscription waits", || remote.waiting() == 1);
        first.while_stopped(|| {
            producer.expect(201, push(&remote.name, number));
            session.reset();
        });
        assert_eq!(remote.pop_payloads("autoAck=true&wait=true&timeout=20000"), [number]);
    }
}

#[test]
fn reply_addresses_work_through_any_broker_and_do_not_move() {
    let Cluster { first, second, database, .. } = &Cluster::start();
    let third = broker_on(database).start();
    [first, second, &third].iter().for_each(|broker| broker.wait_for_members(3));
    let mut callers = [second.session(), second.session()];
    let check = |callers: &mut [Session], broker: &Broker| {
        for caller in callers {
            broker.session().expect(201, push(&caller.reply_to, 0));
            let address = broker.queue_named(&caller.reply_to);
            address.push(&numbers(1..2));
            assert_eq!([(); 2].map(|()| caller.reply()), [0, 1]);
        }
    };
    check(&mut callers, &third);
    let departed = first.queue_named(&third.session().reply_to);
    third.terminate();
    callers.iter_mut().for_each(Session::ping);
    wait_until_ended(&departed);
    check(&mut callers, first);
    let [caller, _] = callers;
    let address = first.queue_named(&caller.reply_to);
    caller.close();
    wait_until_ended(&address);
}

#[test]
fn subscription_follows_its_queue() {
    let Cluster { first, second, database, .. } = &Cluster::start();
    let queues = [(3, 1), (3, 2)]
        .map(|(owner, fallback)| first.queue_named(&name_with_owners(owner, fallback, 3)));
    let mut session = first.session();
    let subscriptions = queues.each_ref().map(|queue| session.subscribe(&queue.name, auto_ack(9)));
    let check = |session: &mut Session, members| {
        eventually("the brokers agree on the members", || {
            session.ping();
            [first, second].iter().all(|broker| broker.members().len() == members)
        });
        for (queue, subscription) in queues.iter().zip(subscriptions) {
            assert_resumes(session, subscription, queue);
        }
        session.assert_idle();
    };
    let third = broker_on(database).start();
    check(&mut session, 3);
    third.kill();
    check(&mut session, 2);
}

#[test]
fn frozen_owner_delays_only_its_own_operations() {
    let Cluster { first, second, remote, .. } = &Cluster::start();
    let local = name_with_owners(1, 2, 2);
    let mut session = first.session();
    let stalled = session.subscribe(&remote.name, auto_ack(9));
    let served = session.subscribe(&local, auto_ack(9));
    suspend(second.pid());
    session.send(json!([with(push(&remote.name, 1), json!({"id": 1})), push(&local, 2)]));
    assert_eq!(session.payloads(served, 1), [2]);
    session.assert_idle();
    let failed = session.result(&json!(1));
    assert_eq!(
        json!([failed["code"], failed["queue"]]),
        json!(["ephemeral_forward_failed", remote.name])
    );
    assert_resumes(&mut session, stalled, remote);
    signal(second.pid(), Signal::CONT);
}

#[test]
fn stopping_broker_gives_up_its_queues_before_its_sessions_end() {
    let Cluster { first, second, remote, .. } = &Cluster::start();
    let mut leaving = second.session();
    leaving.subscribe(&remote.name, auto_ack(9));
    let mut staying = first.session();
    let subscription = staying.subscribe(&remote.name, auto_ack(9));
    second.send_sigterm();
    leaving.next("reconnect");
    leaving.expect(201, push(&staying.reply_to, 1));
    assert_eq!(staying.reply(), 1);
    assert_resumes(&mut staying, subscription, remote);
    drop(leaving);
    assert_eq!(second.wait_for_exit().code(), Some(0), "{}", second.output());
}

#[test]
fn stopping_broker_accepts_peer_links_and_replies() {
    let database = database();
    let staying = broker_on(&database).start();
    wait_until_connected(&staying);
    let link = Link::start();
    let advertised = format!("127.0.0.1:{}", link.port);
    let stopping = broker_on(&database).set("QUEEN_ADVERTISE_ADDR", advertised).start();
    link.set_target(stopping.address().port());
    [&staying, &stopping].iter().for_each(|broker| broker.wait_for_members(2));
    let mut caller = stopping.session();
    let mut worker = staying.session();

    stopping.send_sigterm();
    caller.next("reconnect");
    eventually("the queues have moved", || staying.members()[1]["stopping"] == true);
    worker.expect(201, push(&caller.reply_to, 1));
    assert_eq!(caller.reply(), 1);
    link.cut();
    eventually("a new link carries a reply", || {
        worker.call(push(&caller.reply_to, 2))["status"] == 201
    });
    assert_eq!(caller.reply(), 2);
    drop(caller);
    assert_eq!(stopping.wait_for_exit().code(), Some(0), "{}", stopping.output());
}
