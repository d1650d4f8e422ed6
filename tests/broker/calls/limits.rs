//! Invalid calls, the limits of a session, and clients that stop reading.

use super::*;
use crate::support::session::raw_frame;
use crate::support::tls::Certificate;
use crate::support::{Setup, shared};

#[test]
fn invalid_call_fails_alone_and_changes_nothing() {
    let broker = shared(BrokerBuilder::any());
    let service = Service::on(&broker);
    let mut session = service.caller();
    let valid = service.call(0).with_flags(WAIT);
    let ids = session.call_all([
        valid.clone().with_timeout_ms(0),
        valid.clone().with_timeout_ms(86_400_001),
        valid.clone().with_flags(BROADCAST),
        service.call(0).with_flags(PART | BROADCAST),
        valid.clone().with_flags(0x80),
        Frame { name: String::new(), ..valid.clone() },
        Frame { name: "x".repeat(65_535), ..valid.clone() },
    ]);
    expect_failures(&mut session, &ids, 400, "ephemeral_bad_request");
    let mut not_utf8 = valid.encode();
    not_utf8[HEADER_BYTES] = 0xff;
    session.send_raw(&raw_frame(0x82, not_utf8));
    session.outcome(0).expect_failure(400, "ephemeral_bad_request");
    assert_eq!(service.queue.row(), None);

    let ids =
        session.call_all([valid.clone().with_timeout_ms(0), valid.with_timeout_ms(86_400_000)]);
    service.worker(1).echo();
    assert_eq!(session.reply(ids[1]), 0);
}

#[test]
fn session_has_a_limited_number_of_calls() {
    const MAX: usize = 65_536;
    let broker = BrokerBuilder::any().set("QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH", 2 * MAX).start();
    let service = Service::on(&broker);
    let mut caller = service.caller();
    let ids = caller.call_all(vec![service.call(0).with_flags(WAIT); MAX + 1]);
    caller.outcome(ids[MAX]).expect_failure(429, "overloaded");
    service.wait_for_backlog(MAX);
    caller.send_data([Frame::cancel(ids[0])]);
    caller.call(service.call(0).with_flags(WAIT));
    service.assert_idle(&mut caller);
    caller.reset();
    wait_until_released(&broker);
}

#[test]
fn calls_of_one_tenant_leave_connection_budget_for_others() {
    let builder = BrokerBuilder::any().set("QUEEN_CONNECTION_BUFFER_BYTES", 2 * MIB);
    let broker = builder.set("QUEEN_TENANCY_HEADER", "on").start();
    let connect = |tenant| {
        let tenant = format!("00000000-0000-0000-0000-00000000000{tenant}");
        Session::connect(broker.plain_client(), json!({"tenant": tenant}))
    };
    let call = Frame::call("q", 0).with_flags(WAIT);
    let mut greedy = connect('a');
    let ids = greedy.call_all(vec![call.clone(); 4_000]);
    greedy.outcome(ids[3_999]).expect_failure(429, "overloaded");
    let mut other = connect('b');
    other.serve("q", json!({"slots": 32}));
    let ids = other.call_all(vec![call; 32]);
    let calls = next_calls(&mut other, 32);
    other.send_data(calls.iter().map(Frame::echo));
    assert!(ids.into_iter().all(|id| other.reply(id) == 0));
}

#[test]
fn unread_replies_are_limited_to_64_mib() {
    const CALLS: usize = 45;
    let broker = BrokerBuilder::any().start();
    let service = Service::on(&broker);
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(CALLS));
    let reply = Frame::default().with_bytes(vec![0; 2 * MIB]);
    for _ in 0..CALLS {
        let Frame { id, member, .. } = worker.next_call();
        worker.send_raw(&raw_frame(
            0x82,
            Frame { kind: REPLY, id, member, ..reply.clone() }.encode(),
        ));
    }
    service.assert_serves(&mut service.caller(), &mut worker);
    let (replies, dropped): (Vec<_>, _) =
        ids.into_iter().map(|id| caller.outcome(id)).partition(|frame| frame.kind == REPLY);
    // The socket buffers take some more.
    assert!((31..CALLS).contains(&replies.len()), "{}", replies.len());
    for error in dropped.iter().map(|failure| failure.expect_failure(502, "reply_dropped")) {
        assert!(error["error"].as_str().unwrap().contains("this caller"), "{error}");
    }
    service.assert_serves(&mut caller, &mut worker);
    wait_until_released(&broker);
}

/// Returns a worker that does not read, and the id of a call of which it has received a part.
fn stall_worker(service: &Service<'_>, caller: &mut Session) -> (Session, u32) {
    let worker = service.worker(9);
    let id = caller.call(service.call(0).with_bytes(vec![0; 15 * MIB]));
    eventually("the call is being written", || {
        worker.stream().peek(&mut [0; 1_000]).is_ok_and(|bytes| bytes == 1_000)
    });
    (worker, id)
}

fn only_unwritten_calls_go_to_another_worker(service: &Service<'_>) {
    let mut caller = service.caller();
    let (stalled, started) = stall_worker(service, &mut caller);
    let unwritten =
        caller.call_all([service.call(0), service.call("x".repeat(20_000)), service.call(2)]);
    let cancelled = caller.call(service.call(3));
    caller.send_data([Frame::cancel(cancelled)]);
    service.sync(&mut caller);
    let mut other = service.worker(9);
    stalled.reset();
    caller.outcome(started).expect_failure(502, "worker_lost");
    (0..3).for_each(|_| _ = other.echo());
    assert!(unwritten.into_iter().all(|id| caller.outcome(id).kind == REPLY));
    service.assert_idle(&mut other);
    caller.assert_idle();
}

#[test]
fn unwritten_calls_go_to_another_worker_on_one_broker() {
    let certificate = Certificate::new();
    in_parallel(&Setup::each_driver_with(2), |&setup| {
        for builder in [BrokerBuilder::new(setup), BrokerBuilder::new(setup).with_tls(&certificate)]
        {
            let broker = builder.start();
            only_unwritten_calls_go_to_another_worker(&Service::on(&broker));
            wait_until_released(&broker);
        }
    });
}

#[test]
fn unwritten_calls_go_to_another_worker_through_other_brokers() {
    let cluster = Cluster::<3>::start().connected();
    only_unwritten_calls_go_to_another_worker(&Service::at(&cluster, [1, 2, 3]));
    cluster.brokers.iter().for_each(wait_until_released);
}

#[test]
fn worker_that_stops_reading_gets_no_calls_beyond_the_response_budget() {
    let broker = BrokerBuilder::any().set("QUEEN_RESPONSE_BUFFER_BYTES", 4 * MIB).start();
    let [service, other] = [(); 2].map(|()| Service::on(&broker));
    let mut caller = service.caller();
    let (stalled, started) = stall_worker(&service, &mut caller);
    let large = service.call(0).with_bytes(vec![0; 2 * MIB]);
    caller.request(large).expect_failure(429, "overloaded");
    other.assert_serves(&mut caller, &mut other.worker(1));
    stalled.reset();
    caller.outcome(started).expect_failure(502, "worker_lost");
    wait_until_released(&broker);
}
