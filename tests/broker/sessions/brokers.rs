//! Sessions in a cluster.

use rustix::process::Signal;

use super::*;
use crate::catalog::fixtures::broker_on;
use crate::support::Cluster;
use crate::support::data_dir::{signal, suspend};
use crate::support::queue::{name_with_owners, numbers};

/// Returns a queue of the second broker, which moves to the first if the second leaves.
fn remote_queue(first: &Broker) -> Queue {
    first.queue_named(&name_with_owners(2, 1, 2))
}

/// Waits for the gap of a move, and then for a new message.
#[track_caller]
fn assert_resumes(session: &mut Session, subscription: u32, queue: &Queue) {
    eventually("the new owner lists the subscriber", || {
        let page = session.execute(json!({"op": "members", "queue": queue.name}));
        page["members"][0].is_object()
    });
    session.expect_gap(subscription);
    session.publish(&queue.name, "resumed");
    assert_eq!(session.payloads(subscription, 1), ["resumed"]);
}

#[test]
fn every_operation_reaches_the_owner() {
    let Cluster { brokers: [first, _], .. } = &Cluster::start();
    let remote = &remote_queue(first);
    let mut session = first.session();
    let subscription = session.subscribe(&remote.name, credit(0));
    let sizes = [MIB, 1, 100_000, 2, 3];
    session.send_raw(&sizes.map(|bytes| large_publish(bytes, &remote.name, bytes)).concat());
    session.expect_published(sizes.map(|id| id as u32));
    for sizes in sizes.chunks(4) {
        session.add_credit(subscription, sizes.len());
        for (payload, bytes) in session.payloads(subscription, sizes.len()).iter().zip(sizes) {
            assert!(*payload == "x".repeat(*bytes));
        }
    }
    session.add_credit(subscription, 500);
    session.publish_all(&remote.name, 0..500);
    assert_eq!(session.payloads(subscription, 500), numbers(0..500));
    session.skip_gaps();
    let id = session.call(Frame::publish(&remote.name, 1).with_ttl_ms(1));
    session.expect_published([id]);
    // The subscriber has no credit left, so the message expires.
    session.expect_gap(subscription);
    remote.configure(json!({"maxBytes": 1}));
    session.request(Frame::publish(&remote.name, 10)).expect_failure(429, "queue_full");
    session.unsubscribe(subscription);
    session.assert_only_gaps();
    subscriptions::unsubscribe_during_delivery(session, &remote_queue(first));
}

#[test]
fn subscription_follows_its_queue() {
    let Cluster { brokers: [first, second], database } = &Cluster::start();
    let queues = [(3, 1), (3, 2)]
        .map(|(owner, fallback)| first.queue_named(&name_with_owners(owner, fallback, 3)));
    let mut session = first.session();
    let subscriptions = queues.each_ref().map(|queue| session.subscribe(&queue.name, credit(9)));
    let check = |session: &mut Session, members| {
        eventually("the brokers agree on the members", || {
            session.ping();
            [first, second].iter().all(|broker| broker.cluster_brokers().len() == members)
        });
        for (queue, subscription) in queues.iter().zip(subscriptions) {
            assert_resumes(session, subscription, queue);
        }
        session.assert_only_gaps();
    };
    let third = broker_on(database).start();
    check(&mut session, 3);
    third.kill();
    check(&mut session, 2);
}

#[test]
fn frozen_owner_delays_only_its_own_operations() {
    let Cluster { brokers: [first, second], .. } = &Cluster::start();
    let remote = &remote_queue(first);
    let local = name_with_owners(1, 2, 2);
    let mut session = first.session();
    let stalled = session.subscribe(&remote.name, credit(9));
    let served = session.subscribe(&local, credit(9));
    suspend(second.pid());
    session.send_raw(
        &[publish_message(&remote.name, [1], 1), publish_message(&local, [2], 2)].concat(),
    );
    session.expect_published([2]);
    assert_eq!(session.payloads(served, 1), [2]);
    session.assert_only_gaps();
    assert_eq!(session.outcome(1).name, "outcome_unknown");
    assert_resumes(&mut session, stalled, remote);
    signal(second.pid(), Signal::CONT);
}

#[test]
fn stopping_broker_gives_up_its_queues_before_its_sessions_end() {
    let Cluster { brokers: [first, second], .. } = &Cluster::start();
    let remote = &remote_queue(first);
    let mut leaving = second.session();
    leaving.watch(&remote.name, 0);
    let mut staying = first.session();
    let subscription = staying.subscribe(&remote.name, credit(9));
    second.send_sigterm();
    leaving.next("reconnect");
    eventually("the queues have moved", || first.cluster_brokers()[1]["stopping"] == true);
    assert_resumes(&mut staying, subscription, remote);
    leaving.ping();
    drop(leaving);
    assert_eq!(second.wait_for_exit().code(), Some(0), "{}", second.output());
}
