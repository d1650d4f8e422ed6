//! Calls while brokers join, stop, fail and lose their links.

use std::time::Duration;

use rustix::process::Signal;

use super::*;
use crate::catalog::fixtures::broker_on;
use crate::support::Database;
use crate::support::data_dir::{signal, suspend};
use crate::support::link::Link;
use crate::support::poll::sleep;
use crate::support::session::raw_frame;

/// A worker with one slot and a running call, and a waiting call of the same caller.
struct Busy<'a> {
    service: Service<'a>,
    caller: Session,
    worker: Session,
    held: Frame,
    running: u32,
    waiting: u32,
}

fn is_temporary(failure: &Frame) -> bool {
    matches!(&*failure.name, "owner_moved" | "ephemeral_forward_failed")
}

impl<'a> Busy<'a> {
    fn start(service: Service<'a>) -> Busy<'a> {
        let mut worker = service.worker(1);
        let mut caller = service.caller();
        let ids = caller.call_all(["running", "waiting"].map(|payload| service.call(payload)));
        let held = worker.next_call();
        service.wait_for_backlog(1);
        Busy { service, caller, worker, held, running: ids[0], waiting: ids[1] }
    }

    #[track_caller]
    fn assert_waiting_call_moved(&mut self) {
        self.caller.outcome(self.waiting).expect_failure(503, "owner_moved");
    }

    /// Repeats the waiting call until the worker has it, because the brokers adopt a new placement at
    /// different times. Unlike [`Self::call_until_accepted`], this works on a stopping broker.
    #[track_caller]
    fn repeat_waiting_call(&mut self) {
        self.waiting = self.caller.call(self.service.call("waiting"));
        eventually("the worker has the call", || {
            if let Some(failure) = self.caller.received_outcome(self.waiting) {
                assert!(is_temporary(&failure), "{failure:?}");
                self.waiting = self.caller.call(self.service.call("waiting"));
            }
            self.worker.ping();
            self.worker.has_data(|frame| frame.kind == CALL)
        });
    }

    /// Asserts that the worker is registered with the queue's new owner, that its call still has
    /// its slot there, and that the reply arrives.
    #[track_caller]
    fn assert_continues(&mut self) {
        let next = self.call_until_accepted();
        self.service.assert_idle(&mut self.worker);
        self.worker.send_data([self.held.echo()]);
        assert_eq!(self.caller.reply(self.running), "running");
        self.worker.echo();
        assert_eq!(self.caller.reply(next), "next");
    }

    /// Repeats a call as a library does, until it waits at an owner that has the worker.
    #[track_caller]
    fn call_until_accepted(&mut self) -> u32 {
        let members = format!("/api/v1/ephemeral/queues/{}/members", self.service.queue.name);
        eventually("the worker is registered", || {
            self.service.queue.get(&members).json()["members"][0].is_object()
        });
        let mut id = 0;
        eventually("a call is accepted", || {
            id = self.caller.call(self.service.call("next"));
            self.service.sync(&mut self.caller);
            let failure = self.caller.received_outcome(id);
            assert!(failure.as_ref().is_none_or(is_temporary), "{failure:?}");
            failure.is_none()
        });
        id
    }
}

#[test]
fn running_calls_outlast_a_move_to_a_new_broker() {
    let Cluster { brokers: [first, second], database } = &Cluster::start().connected();
    let mut services = [(first, first), (first, second), (second, first), (second, second)].map(
        |(callers, workers)| {
            Busy::start(Service::new(callers, workers, &name_with_owners(3, 2, 3)))
        },
    );
    let mut cancelled = Busy::start(Service::new(first, first, &name_with_owners(3, 2, 3)));
    let mut lost = Busy::start(Service::new(first, first, &name_with_owners(3, 2, 3)));
    let third = broker_on(database).spawn();
    eventually("the third broker has joined", || {
        third.is_healthy()
            && [first, second, &third].iter().all(|broker| broker.cluster_brokers().len() == 3)
    });
    for busy in &mut services {
        busy.assert_waiting_call_moved();
        busy.assert_continues();
    }
    cancelled.assert_waiting_call_moved();
    cancelled.caller.close();
    cancelled.worker.expect_cancel(&cancelled.held);
    lost.assert_waiting_call_moved();
    lost.worker.reset();
    lost.caller.outcome(lost.running).expect_failure(502, "worker_lost");
}

#[test]
fn running_calls_outlast_their_stopped_owner() {
    let brief_drain = BrokerBuilder::any().set("QUEEN_DRAIN_TIMEOUT_MS", 2_000);
    let cluster = Cluster::<3>::start_with(brief_drain).connected();
    let mut services = [[1, 2, 3], [3, 2, 1], [1, 2, 1], [3, 2, 3]]
        .map(|at| Busy::start(Service::at(&cluster, at)));
    cluster.brokers[1].send_sigterm();
    services.iter_mut().for_each(Busy::assert_waiting_call_moved);
    assert_eq!(cluster.brokers[1].wait_for_exit().code(), Some(0));
    services.iter_mut().for_each(Busy::assert_continues);
}

#[test]
fn running_calls_outlast_their_killed_owner() {
    let cluster = Cluster::<3>::start().connected();
    let mut services = [[1, 2, 3], [1, 2, 1]].map(|at| Busy::start(Service::at(&cluster, at)));
    cluster.brokers[1].kill();
    eventually("the owner is evicted", || {
        [0, 2].iter().all(|&index| cluster.brokers[index].cluster_brokers().len() == 2)
    });
    for busy in &mut services {
        busy.assert_continues();
        // The call that was waiting may have run, so it is not rejected or sent again.
        busy.caller.assert_idle();
        busy.service.assert_idle(&mut busy.worker);
    }
}

#[test]
fn killed_broker_ends_the_calls_of_its_callers_and_workers() {
    let cluster = Cluster::<3>::start().connected();
    let without_worker = [[1, 2, 3], [2, 2, 3]].map(|at| Busy::start(Service::at(&cluster, at)));
    let without_caller = [[3, 2, 1], [3, 2, 2]].map(|at| Busy::start(Service::at(&cluster, at)));
    cluster.brokers[2].kill();
    for Busy { service, mut caller, running, waiting, .. } in without_worker {
        caller.outcome(running).expect_failure(502, "worker_lost");
        let mut worker = cluster.brokers[0].session();
        worker.serve(&service.queue.name, json!({}));
        worker.echo();
        assert_eq!(caller.reply(waiting), "waiting");
    }
    for Busy { service, mut worker, held, .. } in without_caller {
        worker.expect_cancel(&held);
        service.wait_for_backlog(0);
    }
}

#[test]
fn frozen_broker_ends_the_calls_of_its_workers_and_delays_no_others() {
    let cluster = Cluster::<3>::start().connected();
    let mut lost = Busy::start(Service::at(&cluster, [1, 2, 3]));
    let healthy = Service::at(&cluster, [1, 2, 1]);
    let mut worker = healthy.worker(1);
    let stalled = Service::at(&cluster, [1, 3, 1]);
    suspend(cluster.brokers[2].pid());
    let id = lost.caller.call(stalled.call(0).with_timeout_ms(1_000));
    healthy.assert_serves(&mut lost.caller, &mut worker);
    lost.caller.outcome(id).expect_failure(504, "timeout");
    lost.caller.outcome(lost.running).expect_failure(502, "worker_lost");
    cluster.brokers[1].wait_for_log("worker lost: the link to its broker has closed");
    signal(cluster.brokers[2].pid(), Signal::CONT);
}

#[test]
fn stopping_broker_finishes_the_calls_of_its_callers_and_workers() {
    let cluster = Cluster::<3>::start().connected();
    let stopping = &cluster.brokers[0];
    let placements = [[1, 2, 3], [3, 2, 1], [1, 1, 3], [3, 1, 1], [1, 1, 1], [1, 2, 1]];
    let mut services = placements.map(|at| Busy::start(Service::at(&cluster, at)));
    stopping.send_sigterm();
    eventually("the queues have moved", || {
        cluster.brokers.iter().all(|broker| broker.cluster_brokers()[0]["stopping"] == true)
    });
    for (busy, [_, owner, _]) in services.iter_mut().zip(placements) {
        busy.worker.send_data([busy.held.echo()]);
        assert_eq!(busy.caller.reply(busy.running), "running");
        if owner == 1 {
            busy.assert_waiting_call_moved();
            busy.repeat_waiting_call();
        }
        busy.worker.echo();
        assert_eq!(busy.caller.reply(busy.waiting), "waiting");
    }
    drop(services);
    assert_eq!(stopping.wait_for_exit().code(), Some(0), "{}", stopping.output());
}

#[test]
fn stopping_lone_broker_hands_over_to_a_peer_that_joins() {
    let database = Database::create();
    let first = broker_on(&database).set("QUEEN_DRAIN_TIMEOUT_MS", "1h").start();
    let mut busy = Busy::start(Service::new(&first, &first, &name_with_owners(1, 2, 2)));
    first.send_sigterm();
    let _second = broker_on(&database).spawn();
    eventually("the first broker is no longer ready", || {
        first.plain_client().get("/readyz").status == 503
    });
    busy.assert_waiting_call_moved();
    busy.worker.send_data([busy.held.echo()]);
    assert_eq!(busy.caller.reply(busy.running), "running");
    drop(busy);
    assert_eq!(first.wait_for_exit().code(), Some(0), "{}", first.output());
}

#[test]
fn stopping_broker_waits_only_for_the_calls_of_sessions_that_ignore_reconnect() {
    let long_drain = BrokerBuilder::any().set("QUEEN_DRAIN_TIMEOUT_MS", "4m");
    let cluster = Cluster::<2>::start_with(long_drain).connected();
    let stopping = &cluster.brokers[0];
    let mut busy = Busy::start(Service::at(&cluster, [2, 2, 1]));
    let mut cancelled = Busy::start(Service::at(&cluster, [2, 2, 1]));
    cancelled.caller.close();
    cancelled.worker.expect_cancel(&cancelled.held);
    let service = Service::at(&cluster, [1, 2, 2]);
    let mut worker = service.worker(1);
    let mut http_caller = service.http_call(json!({"payload": "late"}));
    let held = worker.next_call();
    let mut idle = stopping.session();

    stopping.send_sigterm();
    for _ in 0..4 {
        idle.send_pong();
        sleep(Duration::from_secs(1));
    }
    assert_eq!([idle.end(), cancelled.worker.end()], [End::Closed(1001); 2]);
    assert_eq!(busy.worker.next("ended")["member"], WORKER);
    sleep(Duration::from_secs(2));
    let mut too_long = service.http_call(json!({"payload": 0}));
    too_long.read().assert_error(503, "ephemeral_unavailable");
    let mut short = service.http_call(json!({"payload": "short", "timeoutMs": 60_000}));
    busy.worker.send_data([busy.held.echo()]);
    assert_eq!(busy.caller.reply(busy.running), "running");
    assert_eq!(busy.worker.end(), End::Closed(1001));
    worker.send_data([held.echo()]);
    assert_eq!(http_caller.read().expect(200)["payload"], "late");
    worker.echo();
    assert_eq!(short.read().expect(200)["payload"], "short");
    assert_eq!(stopping.wait_for_exit().code(), Some(0), "{}", stopping.output());
}

/// Starts a cluster in which the others reach the broker with index `target` through a link.
fn with_link<const COUNT: usize>(target: usize) -> (Cluster<COUNT>, Arc<Link>) {
    let link = Link::start();
    let cluster = Cluster::start_on(Database::create(), |index, builder| {
        if index == target { builder.start_behind(&link) } else { builder.start() }
    });
    (cluster.connected(), link)
}

#[test]
fn cut_link_to_the_owner_repeats_no_call_and_exceeds_no_slot() {
    let (cluster, link) = with_link::<2>(1);
    let mut busy = Busy::start(Service::at(&cluster, [2, 2, 1]));
    link.cut();
    busy.caller.outcome(busy.running).expect_failure(502, "worker_lost");
    busy.service.sync(&mut busy.worker);
    assert_eq!(busy.worker.received_calls(), []);
    busy.worker.send_data([busy.held.echo()]);
    busy.worker.echo();
    assert_eq!(busy.caller.reply(busy.waiting), "waiting");
    busy.caller.assert_idle();
}

#[test]
fn caller_whose_link_to_the_owner_is_cut_gets_the_answer() {
    let (cluster, link) = with_link::<2>(1);
    let [mut stopped, mut finished] =
        [(); 2].map(|()| Busy::start(Service::at(&cluster, [1, 2, 2])));
    link.cut();
    // The owner cannot tell this from the loss of the caller's broker.
    stopped.worker.expect_cancel(&stopped.held);
    stopped.worker.send_data([stopped.held.answer(FAILURE)]);
    stopped.caller.outcome(stopped.running).expect_failure(502, "worker_lost");
    finished.worker.expect_cancel(&finished.held);
    finished.worker.send_data([finished.held.echo()]);
    assert_eq!(finished.caller.reply(finished.running), "running");
}

#[test]
fn reply_passes_the_owner_if_there_is_no_link_to_the_caller() {
    let (cluster, link) = with_link::<3>(0);
    let mut busy = Busy::start(Service::at(&cluster, [1, 2, 3]));
    link.set_blocked(true);
    link.cut();
    // Each core notices that by itself.
    let probe = Frame::call(&name_with_owners(1, 2, 3), 0).with_timeout_ms(100);
    eventually("the worker's core has no link", || {
        busy.worker.request(probe.clone()).name == "ephemeral_forward_failed"
    });
    busy.worker.send_data([busy.held.echo()]);
    assert_eq!(busy.caller.reply(busy.running), "running");
}

#[test]
fn stopping_broker_accepts_peer_links_and_replies() {
    let (cluster, link) = with_link::<2>(1);
    let service = Service::at(&cluster, [2, 1, 1]);
    let mut caller = service.caller();
    let ids = caller.call_all([0, 1].map(|payload| service.call(payload).with_flags(WAIT)));
    let mut worker = service.worker(2);
    let calls = next_calls(&mut worker, 2);
    service.callers.send_sigterm();
    caller.next("reconnect");
    eventually("the queues have moved", || {
        service.workers.cluster_brokers()[1]["stopping"] == true
    });
    worker.send_data([calls[0].echo()]);
    assert_eq!(caller.reply(ids[0]), 0);
    link.cut();
    let before = link.response_bytes();
    eventually("a new link is accepted", || {
        link.response_bytes() > before && service.workers.cluster_brokers()[1]["reachable"] == true
    });
    worker.send_data([calls[1].echo()]);
    assert_eq!(caller.reply(ids[1]), 1);
    drop(caller);
    assert_eq!(service.callers.wait_for_exit().code(), Some(0), "{}", service.callers.output());
}

/// The second broker has a request budget of 8 MiB, and a response budget of `response_bytes`.
fn with_small_budgets<const COUNT: usize>(
    behind_link: usize,
    response_bytes: usize,
) -> (Cluster<COUNT>, Arc<Link>) {
    let link = Link::start();
    let cluster = Cluster::start_on(Database::create(), |index, mut builder| {
        if index == 1 {
            builder = builder.set("QUEEN_REQUEST_BUFFER_BYTES", 8 * MIB);
            builder = builder.set("QUEEN_RESPONSE_BUFFER_BYTES", response_bytes);
        }
        if index == behind_link { builder.start_behind(&link) } else { builder.start() }
    });
    (cluster.connected(), link)
}

fn send_large_reply(worker: &mut Session, call: &Frame, bytes: usize, flags: u8) {
    let reply = call.answer(REPLY).with_bytes(vec![0; bytes]).with_flags(flags);
    worker.send_raw(&raw_frame(0x82, reply.encode()));
}

#[test]
fn worker_pauses_while_its_replies_exceed_the_rate_of_a_link() {
    const CALLS: usize = 40;
    let (cluster, link) = with_small_budgets::<2>(0, 8 * MIB);
    let service = Service::at(&cluster, [1, 2, 2]);
    let mut worker = service.worker(CALLS as u32);
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(CALLS));
    let calls = next_calls(&mut worker, CALLS);
    link.set_rates(Some(30 * MIB), None);
    std::thread::scope(|scope| {
        scope.spawn(|| calls.iter().for_each(|call| send_large_reply(&mut worker, call, MIB, 0)));
        ids.iter().for_each(|&id| assert_eq!(caller.outcome(id).name, ""));
    });
    wait_until_released(service.workers);
}

/// The owner cannot pause a worker on another broker.
#[test]
fn relayed_parts_are_dropped_only_beyond_twice_the_response_budget() {
    const CALLS: usize = 64;
    // A lower limit applies once the link is 5 s behind, so the budget must be quick to fill.
    const BUDGET_BYTES: usize = MIB;
    const PART_BYTES: usize = BUDGET_BYTES / 8;
    let (cluster, link) = with_small_budgets::<3>(1, BUDGET_BYTES);
    let service = Service::at(&cluster, [1, 2, 3]);
    let mut worker = service.worker(CALLS as u32);
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(CALLS).map(|call| call.with_flags(PART)));
    let calls = next_calls(&mut worker, CALLS);
    link.set_rates(None, Some(MIB / 4));
    for call in &calls {
        send_large_reply(&mut worker, call, PART_BYTES, PART);
    }
    // A failure overtakes the parts of other calls.
    eventually("a part is dropped", || {
        caller.ping();
        caller.has_data(|frame| frame.kind == FAILURE)
    });
    link.set_rates(None, None);
    wait_until_released(service.workers);
    let outcomes = Vec::from_iter(ids.into_iter().map(|id| caller.outcome(id)));
    let relayed = outcomes.iter().take_while(|frame| frame.kind == REPLY).count();
    let error = outcomes[relayed].expect_failure(502, "reply_dropped");
    assert!(relayed * PART_BYTES >= 2 * BUDGET_BYTES, "after {relayed} parts: {error}");
    assert!(error["error"].as_str().unwrap().contains("link between brokers"), "{error}");
}
