//! Calls that end without a reply, because of their caller, their worker or their deadline.

use std::assert_matches;

use super::*;
use crate::support::session::{frame_header, raw_frame};

scenarios! {
    cancelled_calls_do_not_run,
    calls_of_a_closed_session_do_not_run,
    calls_of_closed_http_connections_do_not_run,
    cancellation_that_follows_its_call_at_once_leaves_nothing,
    lost_worker_fails_its_calls_at_once,
    timeout_ends_waiting_and_running_calls,
    id_of_an_ended_call_can_be_used_again,
    duplicate_id_closes_the_session,
    call_that_cannot_start_in_time_is_shed,
}

/// Asserts that the running call is cancelled, and that none of the waiting ones starts.
#[track_caller]
fn assert_withdrawn(service: &Service<'_>, mut worker: Session) {
    let running = worker.next_call();
    worker.expect_cancel(&running);
    service.wait_for_backlog(0);
    worker.send_data([running.answer(FAILURE)]);
    service.assert_serves(&mut service.caller(), &mut worker);
    worker.unserve(WORKER);
    worker.assert_idle();
}

fn cancelled_calls_do_not_run(service: &Service<'_>) {
    let worker = service.worker(1);
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(200));
    service.wait_for_backlog(199);
    caller.send_data(ids.iter().chain(&ids).map(|&id| Frame::cancel(id)));
    assert_withdrawn(service, worker);
    caller.assert_idle();
}

fn calls_of_a_closed_session_do_not_run(service: &Service<'_>) {
    for leave in [Session::close, Session::reset, drop] {
        let worker = service.worker(1);
        let mut caller = service.caller();
        caller.call_all(service.calls(200));
        service.wait_for_backlog(199);
        leave(caller);
        assert_withdrawn(service, worker);
    }
}

fn calls_of_closed_http_connections_do_not_run(service: &Service<'_>) {
    for leave in [Client::reset, drop] {
        let worker = service.worker(1);
        let callers = [(); 20].map(|()| service.http_call(json!({"payload": 1})));
        service.wait_for_backlog(19);
        callers.into_iter().for_each(leave);
        assert_withdrawn(service, worker);
    }
}

/// A small frame can overtake a large one between brokers.
fn cancellation_that_follows_its_call_at_once_leaves_nothing(service: &Service<'_>) {
    let mut worker = service.worker_with(json!({"busy": 1}));
    let mut caller = service.caller();
    let call = |id, bytes| Frame { id, ..service.call(0).with_bytes(vec![0; bytes]) };
    caller.send_data([call(1, MIB), Frame::cancel(1), call(2, 1), Frame::cancel(2), call(3, MIB)]);
    service.queue.configure(json!({"maxBytes": 2 * MIB + 1}));
    // The rejection of a further large call shows that the others have arrived.
    caller.request(call(0, 2 * MIB + 2)).expect_failure(429, "queue_full");
    service.wait_for_backlog(1);
    caller.send_data([Frame::cancel(3)]);
    service.wait_for_backlog(0);

    worker.send_data([Frame::credit(WORKER, 1)]);
    service.sync(&mut worker);
    caller.send_data([call(4, MIB), Frame::cancel(4)]);
    assert_withdrawn(service, worker);
}

fn lost_worker_fails_its_calls_at_once(service: &Service<'_>) {
    let violate = |mut worker: Session| {
        worker.send_raw(&raw_frame(0x82, [0]));
        assert_eq!(worker.end(), End::Closed(1007));
    };
    let cut_short = |mut worker: Session| worker.send_raw(&frame_header(0x82, MIB));
    for leave in [Session::close, Session::reset, drop, violate, cut_short] {
        let mut worker = service.worker(2);
        let mut caller = service.caller();
        let running = caller.call(service.call(0));
        let mut over_http = service.http_call(json!({"payload": 1}));
        next_calls(&mut worker, 2);
        let waiting = caller.call(service.call(2).with_flags(WAIT));
        service.wait_for_backlog(1);
        leave(worker);
        caller.outcome(running).expect_failure(502, "worker_lost");
        over_http.read().assert_error(502, "worker_lost");

        let mut next = service.worker(9);
        next.echo();
        assert_eq!(caller.reply(waiting), 2);
        next.unserve(WORKER);
        next.assert_idle();
    }
}

fn timeout_ends_waiting_and_running_calls(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    let ids = caller.call_all([1_000, 1, 50].map(|ms| service.call(0).with_timeout_ms(ms)));
    let running = worker.next_call();
    assert!((1..=1_000).contains(&running.value), "{running:?}");
    worker.expect_cancel(&running);
    worker.send_data([running.answer(FAILURE)]);
    caller.outcome(ids[0]).expect_failure(504, "timeout");
    for &id in &ids[1..] {
        // With so little time, the caller's shard may be the first to end the call.
        let failure = caller.outcome(id);
        assert_matches!(&*failure.name, "service_overloaded" | "timeout", "{failure:?}");
    }
    service.assert_serves(&mut caller, &mut worker);
    caller.assert_idle();
}

fn id_of_an_ended_call_can_be_used_again(service: &Service<'_>) {
    let mut worker = service.worker(2);
    let mut caller = service.caller();
    caller.send_data([service.call("old")]);
    let old = worker.next_call();
    caller.send_data([Frame::cancel(0), service.call("new")]);
    let new = worker.next_call();
    worker.send_data([old.echo(), new.echo()]);
    assert_eq!(caller.reply(0), "new");
    caller.send_data([service.call("last")]);
    worker.echo();
    assert_eq!(caller.reply(0), "last");
}

fn duplicate_id_closes_the_session(service: &Service<'_>) {
    for duplicate in [service.call(1), Frame::call("", 1)] {
        let worker = service.worker(1);
        let mut caller = service.caller();
        caller.send_data([service.call(0), duplicate]);
        assert_eq!(caller.end(), End::Closed(1007));
        assert_withdrawn(service, worker);
    }
}

/// On a busy machine the timeout can come first, so each call is repeated until it does not.
fn call_that_cannot_start_in_time_is_shed(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    let running = caller.call(service.call("running"));
    let held = worker.next_call();
    eventually("a call over HTTP is shed", || {
        worker.ping();
        caller.ping();
        let response = service.http_call(json!({"payload": 1, "timeoutMs": 500})).read();
        if response.status != 504 {
            response.assert_error(429, "service_overloaded");
            assert_eq!(response.header("retry-after"), Some("1"));
        }
        response.status != 504
    });
    eventually("a call of a session is shed", || {
        worker.ping();
        let outcome = caller.request(service.call(1).with_timeout_ms(500));
        outcome.name != "timeout" && outcome.expect_failure(429, "service_overloaded").is_object()
    });
    worker.send_data([held.echo()]);
    assert_eq!(caller.reply(running), "running");
    service.assert_serves(&mut caller, &mut worker);
}
