//! Calls to every broadcast worker.

use super::*;

scenarios! {
    #[ignore = "slow"]
    each_broadcast_worker_has_an_outcome,
    broadcasts_and_single_calls_have_their_own_workers,
    sessions_with_the_same_secret_count_as_one_worker,
    worker_that_leaves_in_an_orderly_way_is_skipped,
    lost_worker_fails_its_part,
    timeout_ends_all_parts,
    waiting_parts_are_shed_or_cancelled,
    waiting_parts_share_their_payload_and_fail_alone,
}

fn workers<const COUNT: usize>(service: &Service<'_>) -> [Session; COUNT] {
    std::array::from_fn(|index| service.worker_with(json!({"broadcast": index.to_string()})))
}

fn broadcast(service: &Service<'_>, payload: impl Into<Value>) -> Frame {
    service.call(payload).with_flags(BROADCAST)
}

/// Reads a broadcast to its end. Returns the replies, error codes and failure codes in sorted order.
#[track_caller]
fn parts(caller: &mut Session, id: u32) -> Vec<String> {
    let mut parts = Vec::new();
    let mut recipients = None;
    loop {
        let frame = caller.outcome(id);
        match frame.kind {
            RECIPIENTS => recipients = Some(frame.value as usize),
            END => break,
            _ if frame.flags & PART == 0 => panic!("{frame:?} after {parts:?}"),
            REPLY => parts.push(frame.json().as_str().unwrap().to_owned()),
            _ => parts.push(frame.name),
        }
    }
    assert_eq!(recipients, Some(parts.len()), "{parts:?}");
    parts.sort();
    parts
}

fn each_broadcast_worker_has_an_outcome(service: &Service<'_>) {
    let mut workers = workers::<3>(service);
    let mut caller = service.caller();
    let id = caller.call(broadcast(service, "a").with_headers("{}"));
    let calls = workers.each_mut().map(Session::next_call);
    assert!(calls.iter().all(|call| call.headers == b"{}" && call.json() == "a"), "{calls:?}");
    workers[0].send_data([calls[0].echo()]);
    workers[1].send_data([Frame { name: "busy".into(), ..calls[1].answer(ERROR) }]);
    workers[2].send_data([calls[2].answer(FAILURE)]);
    assert_eq!(parts(&mut caller, id), ["a", "busy", "worker_lost"]);
    service.assert_idle(&mut caller);
}

fn broadcasts_and_single_calls_have_their_own_workers(service: &Service<'_>) {
    let mut caller = service.caller();
    // On a new broker, a broadcast waits for workers, and so creates its queue.
    let mut names = (0..).map(|number| format!("{}.typo{number}", service.queue.name));
    eventually("a broadcast without workers creates no queue", || {
        let name = names.next().unwrap();
        let call = Frame { name: name.clone(), ..broadcast(service, 0) };
        caller.request(call).expect_failure(503, "no_responders");
        service.workers.queue_named(&name).row().is_none()
    });
    let mut ordinary = service.worker(1);
    caller.request(broadcast(service, 0)).expect_failure(503, "no_responders");

    let [mut worker] = workers(service);
    let singles = caller.call_all(service.calls(2));
    let ids = caller.call_all(["a", "b"].map(|payload| broadcast(service, payload)));
    service.wait_for_backlog(2);
    for (id, payload) in ids.into_iter().zip(["a", "b"]) {
        worker.echo();
        assert_eq!(parts(&mut caller, id), [payload]);
    }
    for (number, id) in singles.into_iter().enumerate() {
        ordinary.echo();
        assert_eq!(caller.reply(id), number);
    }
    service.assert_idle(&mut ordinary);
    service.assert_idle(&mut worker);
}

fn sessions_with_the_same_secret_count_as_one_worker(service: &Service<'_>) {
    let [mut old] = workers(service);
    let mut caller = service.caller();
    let ids = caller.call_all(["a", "b"].map(|payload| broadcast(service, payload)));
    service.wait_for_backlog(1);
    let mut new = service.worker_with(json!({"broadcast": "0", "busy": 1}));
    let last = caller.call(broadcast(service, "c"));
    service.wait_for_backlog(2);
    old.unserve(WORKER);
    old.echo();
    new.send_data([Frame::credit(WORKER, 1)]);
    assert_eq!([new.echo().json(), new.echo().json()], ["b", "c"]);
    assert_eq!([ids[0], ids[1], last].map(|id| parts(&mut caller, id)), [["a"], ["b"], ["c"]]);
}

/// Starts two broadcasts, which only the first of two workers answers. Returns the second worker.
fn start_two(service: &Service<'_>, caller: &mut Session) -> (Vec<u32>, Session, Frame) {
    let [mut staying, mut leaving] = workers(service);
    let ids = caller.call_all(["a", "b"].map(|payload| broadcast(service, payload)));
    staying.echo();
    staying.echo();
    staying.unserve(WORKER);
    let running = leaving.next_call();
    (ids, leaving, running)
}

fn worker_that_leaves_in_an_orderly_way_is_skipped(service: &Service<'_>) {
    let mut caller = service.caller();
    let (ids, mut leaving, running) = start_two(service, &mut caller);
    leaving.unserve(WORKER);
    assert_eq!(parts(&mut caller, ids[1]), ["b"]);
    leaving.send_data([running.echo()]);
    assert_eq!(parts(&mut caller, ids[0]), ["a", "a"]);
}

fn lost_worker_fails_its_part(service: &Service<'_>) {
    let mut caller = service.caller();
    let (ids, leaving, _) = start_two(service, &mut caller);
    leaving.reset();
    assert_eq!(parts(&mut caller, ids[0]), ["a", "worker_lost"]);
    assert_eq!(parts(&mut caller, ids[1]), ["b", "worker_lost"]);
}

fn timeout_ends_all_parts(service: &Service<'_>) {
    let mut workers = workers::<2>(service);
    let mut caller = service.caller();
    let id = caller.call(broadcast(service, 0).with_timeout_ms(1_000));
    let timeout = caller.try_take_data(|frame| frame.kind != RECIPIENTS).unwrap();
    assert_eq!((timeout.id, timeout.flags), (id, JSON));
    timeout.expect_failure(504, "timeout");
    for worker in &mut workers {
        let running = worker.next_call();
        worker.expect_cancel(&running);
    }
}

fn waiting_parts_are_shed_or_cancelled(service: &Service<'_>) {
    let mut workers = workers::<2>(service);
    let mut caller = service.caller();
    let ids = caller.call_all([broadcast(service, 0), broadcast(service, 1).with_timeout_ms(500)]);
    // On a busy machine, the caller's shard may end the call before its parts are shed.
    let mut frames = std::iter::repeat_with(|| caller.outcome(ids[1]));
    let last = frames.find(|frame| frame.kind != RECIPIENTS && frame.name != "service_overloaded");
    assert!(last.as_ref().is_some_and(|it| it.kind == END || it.name == "timeout"), "{last:?}");
    let waiting = caller.call(broadcast(service, 2));
    caller.send_data([Frame::cancel(waiting), Frame::cancel(ids[0])]);
    let id = caller.call(broadcast(service, "next"));
    for worker in &mut workers {
        let running = worker.next_call();
        worker.expect_cancel(&running);
        worker.send_data([running.answer(FAILURE)]);
        worker.echo();
    }
    assert_eq!(parts(&mut caller, id), ["next"; 2]);
}

fn waiting_parts_share_their_payload_and_fail_alone(service: &Service<'_>) {
    service.queue.configure(json!({"maxLength": 2, "maxBytes": 3}));
    let mut workers = workers::<3>(service);
    let mut caller = service.caller();
    let ids = caller.call_all(["a", "b"].map(|payload| broadcast(service, payload)));
    service.wait_for_backlog(2);
    for (worker, count) in workers.iter_mut().zip([2, 2, 1]) {
        (0..count).for_each(|_| _ = worker.echo());
    }
    assert_eq!(parts(&mut caller, ids[0]), ["a"; 3]);
    assert_eq!(parts(&mut caller, ids[1]), ["b", "b", "queue_full"]);
}

#[test]
fn broadcast_reaches_as_many_workers_as_a_queue_may_have() {
    const MAX: usize = 4_096;
    let broker = BrokerBuilder::any().start();
    let service = Service::on(&broker);
    let mut session = broker.session();
    let serve = |id: usize| json!({"op": "serve", "id": id, "queue": service.queue.name, "slots": 1, "broadcast": id.to_string()});
    for first in (1..=MAX).step_by(512) {
        session.send((first..first + 512).map(serve).collect());
        assert!((0..512).all(|_| session.next("result")["status"] == 200));
    }
    session.expect_error(403, "ephemeral_quota_exceeded", serve(MAX + 1));
    let mut caller = service.caller();
    let id = caller.call(broadcast(&service, "a"));
    let calls = next_calls(&mut session, MAX);
    session.send_data(calls.iter().map(Frame::echo));
    assert_eq!(parts(&mut caller, id).len(), MAX);
}
