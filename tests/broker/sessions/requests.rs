//! Requests: live consumers, `no_responders`, and the return of requests whose queue moves.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::brokers::Cluster;
use super::*;
use crate::catalog::fixtures::broker_on;
use crate::support::queue::{name_with_owners, unique};

const GRACE: Duration = Duration::from_secs(5);

fn request(queue: &str, id: &str) -> Value {
    with(push(queue, id), json!({"id": id, "request": true, "ttlMs": 600_000}))
}

fn waiting_request(queue: &str, id: &str) -> Value {
    with(request(queue, id), json!({"waitForResponder": true}))
}

/// Stores `count` requests, in several partitions, and returns their ids.
fn store_backlog(caller: &mut Session, queue: &str, count: usize) -> BTreeSet<String> {
    let ids = BTreeSet::from_iter((0..count).map(|_| unique("call")));
    for (number, id) in ids.iter().enumerate() {
        caller
            .expect(201, with(request(queue, id), json!({"partition": (number % 8).to_string()})));
    }
    ids
}

/// Waits for one failure per id.
#[track_caller]
fn expect_failures(caller: &mut Session, queue: &str, ids: &BTreeSet<String>, code: &str) {
    for id in ids {
        let result = caller.result(&json!(id));
        let fields = json!([result["status"], result["code"], result["queue"]]);
        assert_eq!(fields, json!([503, code, queue]));
    }
}

/// Waits until `queue` has no live consumer, and keeps the `others` connected meanwhile. The
/// requests expire on arrival, so they cannot fail later.
#[track_caller]
fn wait_for_no_responders(caller: &mut Session, queue: &str, others: &mut [&mut Session]) {
    eventually("the queue has no live consumer", || {
        others.iter_mut().for_each(|other| other.ping());
        let probe = with(request(queue, "probe"), json!({"ttlMs": 0}));
        caller.call(probe)["code"] == "no_responders"
    });
}

#[test]
fn consumed_request_does_not_linger_for_a_late_group() {
    let broker = BrokerBuilder::any().start();
    let mut session = broker.session();
    let worker = session.subscribe("q", json!({"autoAck": true, "credit": 2}));
    session.expect(201, request("q", "consumed"));
    session.expect(201, push("q", "plain"));
    assert_eq!(session.payloads(worker, 2), ["consumed", "plain"]);
    let late = session.subscribe("q", json!({"group": "late", "autoAck": true, "credit": 1}));
    assert_eq!(session.payloads(late, 1), ["plain"]);
}

#[test]
fn invalid_and_forged_requests_are_rejected() {
    let broker = BrokerBuilder::any().start();
    let mut session = broker.session();
    let address = session.reply_to.clone();
    let messages = json!([{"payload": 1}, {"payload": 2}]);
    let invalid = [
        with(request("q", "a"), json!({"id": 1})),
        with(push("q", 1), json!({"id": "a", "request": true})),
        with(waiting_request("q", "a"), json!({"request": false})),
        json!({"op": "push", "id": "a", "request": true, "queue": "q", "ttlMs": 9, "messages": messages}),
        request(&address, "a"),
        with(request("q", "a"), json!({"replyTo": address})),
        json!({"op": "subscribe", "id": 1, "queue": "q", "purpose": "busy"}),
    ];
    for frame in invalid {
        session.expect_error(400, "ephemeral_bad_request", frame);
    }
    let failure = json!({"replyTo": address, "id": "\"a\"", "queue": "q", "hasMoved": true});
    let response = broker.queue("q").post("/internal/v1/call-failure", &failure);
    response.assert_error(404, "no_such_route");
    session.assert_idle();
}

#[test]
fn requests_fail_unless_the_queue_has_a_live_consumer() {
    each_driver(|builder| {
        let started = Instant::now();
        let broker = builder.set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1).start();
        let [busy, expiring, polled, later, typo] =
            ["busy", "expiring", "polled", "later", "typo"].map(|name| broker.queue(name));
        let mut worker = broker.session();
        let mut caller = broker.session();
        let subscription = worker.subscribe(&busy.name, auto_ack(0));
        worker.subscribe(&expiring.name, json!({"group": "g"}));
        expiring.configure(json!({"queueExpiresMs": 1_000, "groupExpiresMs": 1_000}));
        polled.configure(json!({"leaseSeconds": 600}));
        polled.pop("");
        caller.expect(201, waiting_request(&later.name, "waits"));

        wait_for_no_responders(&mut caller, "unused", &mut [&mut worker]);
        assert!(started.elapsed() >= GRACE);
        caller.expect_error(503, "no_responders", request(&typo.name, "a"));
        assert_eq!(typo.row(), None);
        caller.expect(201, request(&polled.name, "b"));
        assert_eq!(expiring.row().unwrap()["groups"], 1);

        caller.expect(201, request(&busy.name, "received"));
        worker.add_credit(subscription, 1);
        assert_eq!(worker.payloads(subscription, 1), ["received"]);
        let ids = store_backlog(&mut caller, &busy.name, 16);
        caller.expect(201, waiting_request(&busy.name, "also waits"));
        busy.push(&[json!("ordinary")]);
        let closed = Instant::now();
        worker.unsubscribe(subscription);
        expect_failures(&mut caller, &busy.name, &ids, "no_responders");
        assert!(closed.elapsed() >= GRACE);
        assert_eq!(busy.pop_payloads("batch=99"), ["also waits", "ordinary"]);
        assert_eq!(later.pop_payloads(""), ["waits"]);
        caller.assert_idle();
    });
}

#[test]
fn remote_worker_that_misses_its_pings_outlasts_one_that_closes() {
    let Cluster { first, remote, .. } = &Cluster::start();
    remote.configure(json!({"leaseSeconds": 600}));
    let of_closed = name_with_owners(2, 1, 2);
    let [mut frozen, mut closing, mut caller] = [(); 3].map(|()| first.session());
    frozen.subscribe(&remote.name, auto_ack(0));
    closing.subscribe(&of_closed, auto_ack(0));
    let address = first.queue_named(&frozen.reply_to);
    eventually("the frozen session has ended", || {
        closing.ping();
        caller.ping();
        address.try_push(None, &[json!(0)]).json()["discarded"] == 1
    });
    let ids = store_backlog(&mut caller, &of_closed, 8);
    closing.close();
    expect_failures(&mut caller, &of_closed, &ids, "no_responders");
    caller.expect(201, request(&remote.name, "a"));
    caller.assert_idle();
}

#[test]
fn planned_moves_return_queued_requests_and_subscriptions_follow() {
    let Cluster { first, second, database, .. } = &Cluster::start();
    let queue = name_with_owners(3, 2, 3);
    let mut worker = first.session();
    let subscription = worker.subscribe(&queue, auto_ack(0));
    let mut callers = [first.session(), first.session(), second.session(), second.session()];
    let store = |worker: &mut Session, callers: &mut [Session; 4]| {
        callers[0].expect(201, request(&queue, "received"));
        worker.add_credit(subscription, 1);
        assert_eq!(worker.payloads(subscription, 1), ["received"]);
        callers.each_mut().map(|caller| store_backlog(caller, &queue, 16))
    };
    let expect_returned = |callers: &mut [Session; 4], backlogs: [BTreeSet<String>; 4]| {
        for (caller, ids) in callers.iter_mut().zip(backlogs) {
            expect_failures(caller, &queue, &ids, "owner_moved");
        }
    };

    let backlogs = store(&mut worker, &mut callers);
    let third = broker_on(database).spawn();
    eventually("the third broker has joined", || {
        callers.iter_mut().chain([&mut worker]).for_each(Session::ping);
        first.members().len() == 3 && second.members().len() == 3
    });
    expect_returned(&mut callers, backlogs);

    // Afterwards, only a new registration can keep the subscription live.
    let mut others = Vec::from_iter(callers.iter_mut().chain([&mut worker]));
    wait_for_no_responders(&mut first.session(), &name_with_owners(3, 2, 3), &mut others);
    let backlogs = store(&mut worker, &mut callers);
    third.send_sigterm();
    expect_returned(&mut callers, backlogs);
    assert_eq!(third.wait_for_exit().code(), Some(0));
    callers.iter_mut().for_each(Session::assert_idle);
}

#[test]
fn owner_forgets_the_subscriptions_of_a_killed_broker() {
    let Cluster { first, second, .. } = &Cluster::start();
    let queue = name_with_owners(1, 2, 2);
    let mut worker = second.session();
    worker.subscribe(&queue, auto_ack(0));
    let mut caller = first.session();
    let ids = store_backlog(&mut caller, &queue, 8);
    second.kill();
    expect_failures(&mut caller, &queue, &ids, "no_responders");
}
