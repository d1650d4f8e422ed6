//! Which worker gets a call, and when its slot is free again.

use super::*;
use crate::support::token::{SECRET, bearer, bearer_with};

scenarios! {
    #[ignore = "slow"]
    burst_is_spread_evenly,
    idle_workers_take_turns,
    frozen_worker_gets_few_calls,
    waiting_calls_start_in_order_as_slots_become_free,
    slot_is_taken_until_the_handler_has_ended,
    busy_slots_are_freed_by_credit,
    unserve_follows_the_last_call,
    worker_can_answer_only_the_calls_that_it_holds,
    repeated_answer_does_not_end_a_later_call,
    subscribers_and_plain_pushes_are_separate_from_calls,
    workers_of_one_session_are_separate,
}

fn burst_is_spread_evenly(service: &Service<'_>) {
    let mut workers = [(); 4].map(|()| service.worker(64));
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(64));
    let calls = workers.each_mut().map(|worker| next_calls(worker, 16));
    for (worker, calls) in workers.iter_mut().zip(calls) {
        worker.send_data(calls.iter().map(Frame::echo));
        service.assert_idle(worker);
    }
    for (number, id) in ids.into_iter().enumerate() {
        assert_eq!(caller.reply(id), number);
    }
    caller.assert_idle();
}

/// Answers the calls that have gone to `worker`, and returns their number.
fn answer_received(service: &Service<'_>, worker: &mut Session) -> usize {
    service.sync(worker);
    let calls = worker.received_calls();
    worker.send_data(calls.iter().map(Frame::echo));
    service.sync(worker);
    calls.len()
}

fn idle_workers_take_turns(service: &Service<'_>) {
    let mut workers = [8, 1, 2].map(|slots| service.worker(slots));
    let mut caller = service.caller();
    let mut counts = [0; 3];
    for call in service.calls(6) {
        caller.call(call);
        service.sync(&mut caller);
        for (count, worker) in counts.iter_mut().zip(&mut workers) {
            *count += answer_received(service, worker);
        }
    }
    assert_eq!(counts, [2; 3]);
}

fn frozen_worker_gets_few_calls(service: &Service<'_>) {
    const BATCH: usize = 4;
    let [_frozen, mut healthy] = [(); 2].map(|()| service.worker(64));
    let mut caller = service.caller();
    let mut answered = 0;
    for _ in 0..20 {
        caller.call_all(service.calls(BATCH));
        service.sync(&mut caller);
        answered += answer_received(service, &mut healthy);
    }
    assert!(20 * BATCH - answered <= BATCH + 1, "{answered} calls were answered");
}

fn waiting_calls_start_in_order_as_slots_become_free(service: &Service<'_>) {
    let mut worker = service.worker(2);
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(6));
    service.wait_for_backlog(4);
    let [first, second] = [(); 2].map(|()| worker.next_call());
    service.assert_idle(&mut worker);

    let error = second.answer(ERROR).with_json(json!({"error": "no", "data": [1]}));
    worker.send_data([Frame { name: "sold_out".into(), ..error.clone() }]);
    let expected = Frame { id: ids[1], member: 0, name: "sold_out".into(), ..error };
    assert_eq!(caller.outcome(ids[1]), expected);
    let third = worker.next_call();
    assert_eq!(third.json(), 2);
    worker.send_data([third.answer(FAILURE)]);
    caller.outcome(ids[2]).expect_failure(502, "worker_lost");
    assert_eq!(worker.next_call().json(), 3);
    service.assert_idle(&mut worker);

    let mut late = service.worker(9);
    assert_eq!([(); 2].map(|()| late.next_call().json()), [4, 5]);
    assert_eq!(service.queue.waiting_calls(), Some(0));
    worker.send_data([first.echo()]);
    assert_eq!(caller.reply(ids[0]), 0);
}

fn slot_is_taken_until_the_handler_has_ended(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    for is_timeout in [false, true] {
        let id = caller.call(service.call(0).with_timeout_ms(if is_timeout {
            1_000
        } else {
            TIMEOUT_MS
        }));
        let ignoring = worker.next_call();
        if is_timeout {
            caller.outcome(id).expect_failure(504, "timeout");
        } else {
            caller.send_data([Frame::cancel(id)]);
        }
        worker.expect_cancel(&ignoring);
        let next = caller.call(service.call(1));
        service.wait_for_backlog(1);
        service.assert_idle(&mut worker);
        worker.send_data([ignoring.echo()]);
        worker.echo();
        assert_eq!(caller.reply(next), 1);
        caller.assert_idle();
    }
}

fn busy_slots_are_freed_by_credit(service: &Service<'_>) {
    let mut worker = service.worker_with(json!({"slots": 3, "busy": 4}));
    let mut caller = service.caller();
    caller.call_all(service.calls(9));
    service.wait_for_backlog(9);
    // The last credit exceeds the busy slots.
    for (credit, started) in [(1, 0), (1, 1), (u32::MAX, 2), (1, 0)] {
        worker.send_data([Frame::credit(WORKER, credit)]);
        service.sync(&mut worker);
        assert_eq!(worker.received_calls().len(), started);
    }
}

fn unserve_follows_the_last_call(service: &Service<'_>) {
    let mut leaving = service.worker(50);
    let mut caller = service.caller();
    let ids = caller.call_all(service.calls(60));
    let mut held = vec![leaving.next_call()];
    leaving.unserve(WORKER);
    held.extend(leaving.received_calls());
    leaving.unserve(WORKER);
    let serve = json!({"op": "serve", "id": WORKER, "queue": service.queue.name, "slots": 60});
    leaving.expect_error(400, "ephemeral_bad_request", serve.clone());
    leaving.send_data(held.iter().map(Frame::echo));
    service.assert_idle(&mut leaving);

    leaving.expect(200, serve);
    (held.len()..60).for_each(|_| _ = leaving.echo());
    for (number, id) in ids.into_iter().enumerate() {
        assert_eq!(caller.reply(id), number);
    }
    service.assert_idle(&mut leaving);
}

fn worker_can_answer_only_the_calls_that_it_holds(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let mut intruder = service.worker_with(json!({"busy": 1}));
    let victim = service.workers.queue("victim");
    victim.pop("");
    let mut caller = service.caller();
    let id = caller.call(service.call(json!({"id": 1, "replyTo": victim.name})));
    let call = worker.next_call();
    for session in [&mut intruder, &mut caller] {
        session.send_data([call.reply("forged"), Frame { id, member: 0, ..call.reply("forged") }]);
        service.assert_idle(session);
    }
    intruder.send_data([Frame::cancel(id)]);
    service.sync(&mut intruder);
    let misdirected =
        [Frame { id: call.id + 1, ..call.echo() }, Frame { member: 2, ..call.echo() }];
    worker.send_data(misdirected.into_iter().chain([call.reply(1), call.reply(2)]));
    assert_eq!(caller.reply(id), 1);
    service.assert_idle(&mut worker);
    service.assert_idle(&mut caller);
    assert_eq!(victim.pop(""), []);
}

fn repeated_answer_does_not_end_a_later_call(service: &Service<'_>) {
    let mut worker = service.worker(1);
    let mut caller = service.caller();
    let mut answered = Vec::new();
    for number in 0..3 {
        let id = caller.call(service.call(number));
        answered.push(worker.next_call());
        worker.send_data(answered.iter().map(Frame::echo));
        assert_eq!(caller.reply(id), number);
        if number == 1 {
            worker.unserve(WORKER);
            worker.serve(&service.queue.name, json!({"id": WORKER}));
        }
    }
}

fn subscribers_and_plain_pushes_are_separate_from_calls(service: &Service<'_>) {
    let queue = &service.queue;
    queue.configure(json!({"maxLength": 4}));
    let mut observer = service.workers.session();
    let reading = observer.subscribe(&queue.name, json!({"credit": 99}));
    observer.subscribe(&queue.name, json!({"credit": 0}));
    let mut caller = service.caller();
    let id = caller.call(service.call(0).with_flags(WAIT));
    service.wait_for_backlog(1);

    let mut worker = service.worker(1);
    worker.echo();
    assert_eq!(caller.reply(id), 0);
    queue.push(&[json!({"id": 1, "replyTo": "inbox", "data": "pushed"})]);
    (0..9).for_each(|_| service.assert_serves(&mut caller, &mut worker));
    assert_eq!(observer.payloads(reading, 1)[0]["data"], "pushed");
    observer.assert_only_gaps();
}

fn workers_of_one_session_are_separate(service: &Service<'_>) {
    let mut session = service.worker(1);
    let second = session.serve(&service.queue.name, json!({}));
    let ids = session.call_all(service.calls(2));
    let calls = next_calls(&mut session, 2);
    assert_eq!([calls[0].member, calls[1].member], [WORKER, second]);
    session.send_data(calls.iter().rev().map(Frame::echo));
    assert_eq!([session.reply(ids[0]), session.reply(ids[1])], [0, 1]);
}

#[test]
fn worker_receives_the_verified_subject() {
    let builder = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET);
    let Cluster { brokers, .. } = &Cluster::<2>::start_with(builder);
    let client =
        |broker: &Broker, token: &str| broker.plain_client().with_header("authorization", token);
    let admin = bearer("admin", "root");
    let name = name_with_owners(2, 1, 2);
    let mut worker = Session::connect(client(&brokers[0], &admin), json!({}));
    worker.serve(&name, json!({}));
    for broker in brokers {
        let mut caller =
            Session::connect(client(broker, &bearer("write-only", "ada é")), json!({}));
        caller.expect_error(403, "forbidden", json!({"op": "serve", "queue": name, "slots": 1}));
        for (subject, next_claims) in [
            ("ada é", json!({"role": "write-only", "sub": "bob"})),
            ("bob", json!({"role": "write-only"})),
            ("", json!({"role": "write-only"})),
        ] {
            let call = Frame::call(&name, 1).with_headers(r#"{"subject":"root"}"#);
            let id = caller.call(call);
            assert_eq!(worker.echo().name, subject);
            assert_eq!(caller.outcome(id).name, "");
            let token = bearer_with(next_claims).replace("Bearer ", "");
            caller.expect(200, json!({"op": "renew", "token": token}));
        }
    }
}
