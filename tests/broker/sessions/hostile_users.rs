//! End users that flood the broker or hold its memory leave room for trusted programs and other users.

use std::time::{SystemTime, UNIX_EPOCH};

use super::access::{renew, token, with_auth};
use super::end_users::{backend, queue, user, user_token, without_rate};
use super::*;
use crate::support::Database;
use crate::support::session::calls::REPLY;
use crate::support::tls::Certificate;
use crate::support::token::bearer;

const ACCOUNTS: usize = 50;

fn small_broker() -> BrokerBuilder {
    without_rate().set("QUEEN_MEMORY_BYTES", 256 * MIB)
}

fn attacker(broker: &Broker, number: usize) -> Session {
    user(broker, &format!("mallory{number}"))
}

fn attackers(broker: &Broker) -> Vec<Session> {
    (0..ACCOUNTS).map(|number| attacker(broker, number)).collect()
}

/// Calls the worker of `files` with `request_bytes`, which replies with `reply_bytes`.
#[track_caller]
fn assert_served(
    caller: &mut Session,
    worker: &mut Session,
    request_bytes: usize,
    reply_bytes: usize,
) {
    let id = caller.call(Frame::call("files", 1).with_bytes(vec![b'x'; request_bytes]));
    let call = worker.next_call();
    worker.send_data([call.answer(REPLY).with_bytes(vec![b'x'; reply_bytes])]);
    let outcome = caller.outcome(id);
    assert_eq!(outcome.kind, REPLY, "{}", outcome.name);
}

#[test]
fn every_kind_of_input_pauses_a_user_that_is_over_its_rate() {
    let broker = with_auth().set("QUEEN_USER_RATE", 1).start();
    let mut observer = backend(&broker);
    observer.subscribe("done", credit(100));
    let text = |frame: Value| raw_frame(TEXT, frame.to_string());
    let data = |frame: Frame| raw_frame(BINARY, frame.encode());
    // The burst is 512 frames, and 18 more are read per second.
    let floods = [
        raw_frame(0x8a, "").repeat(2_000),
        raw_frame(0x89, "").repeat(2_000),
        [raw_frame(0x02, ""), raw_frame(0, "").repeat(2_000), raw_frame(0x80, "")].concat(),
        raw_frame(BINARY, "").repeat(2_000),
        text(json!([])).repeat(2_000),
        text(json!({"op": "ping"})).repeat(2_000),
        text(json!(vec![json!({"op": "unsubscribe", "member": 1}); 1_000])).repeat(2),
        text(renew(&user_token("mallory7"))).repeat(200),
        data(Frame::cancel(1)).repeat(2_000),
        data(Frame::credit(1, 1)).repeat(2_000),
        raw_frame(BINARY, Frame::call("a", 1).with_timeout_ms(0).encode().repeat(2_000)),
    ];
    let mut sessions = Vec::from_iter((0..floods.len()).map(|number| attacker(&broker, number)));
    for (session, flood) in sessions.iter_mut().zip(&floods) {
        session.send_raw(&[&flood[..], &data(Frame::publish("done", 1))].concat());
    }
    // After three seconds, the broker sends a ping frame to show that it is alive. A ping of
    // RFC 6455 comes first if the session was idle for a second before its flood.
    let mut message = None;
    eventually("the broker sends a message", || {
        message = sessions[0].read_message().unwrap();
        message.is_some()
    });
    assert!(message.as_ref().is_some_and(|message| message.is_text()), "{message:?}");
    observer.ping();
    assert!(!observer.has_data(|_| true), "a flood has been read to its end");
    user(&broker, "ada").publish("done", 1);

    sessions.drain(1..).for_each(Session::reset);
    eventually("the paused sessions end", || broker.sample("queen_sessions") == 2.0);
    drop(observer);
    broker.send_sigterm();
    sessions[0].next("reconnect");
}

#[test]
fn token_that_expires_during_a_pause_ends_the_session() {
    let broker = with_auth().set("QUEEN_USER_RATE", 1).start();
    let expiry = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 4;
    let claims = json!({"role": "end-user", "sub": "mallory", "queen_scope": {}, "exp": expiry});
    let mut session = Session::connect(broker.plain_client(), json!({"token": token(claims)}));
    // At this rate, the broker would read these for over a minute.
    session.send_raw(&raw_frame(0x8a, "").repeat(2_000));
    assert_eq!(session.end(), End::Closed(1008));
    assert!(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() >= expiry);
    eventually("the session is removed", || broker.sample("queen_sessions") == 0.0);
}

#[test]
fn message_that_is_too_large_for_a_user_becomes_a_gap() {
    // With a small total, the next publish would evict the message from the log.
    let broker = without_rate().set("QUEEN_RESPONSE_BUFFER_BYTES", 4 * MIB).start();
    let [mut page, mut program] = [user(&broker, "ada"), backend(&broker)];
    let [limited, trusted] = [&mut page, &mut program].map(|it| it.subscribe("room", credit(2)));
    let mut publisher = backend(&broker);
    let [too_large, large] = [3 * MIB, MIB / 2].map(|bytes| json!("x".repeat(bytes)));
    publisher.publish("room", too_large.clone());
    assert!(program.next_message(trusted).json() == too_large);
    publisher.publish("room", large.clone());
    publisher.publish("room", 1);
    page.expect_gap(limited);
    assert!(page.payloads(limited, 2) == [large, json!(1)]);
}

#[test]
fn credit_for_each_message_does_not_count_towards_the_rate() {
    let broker = with_auth().set("QUEEN_USER_RATE", 1).start();
    let mut page = user(&broker, "ada");
    let subscriber = page.subscribe("room", credit(100));
    let mut publisher = backend(&broker);
    publisher.call_all(vec![Frame::publish("room", 1); 3_000]);
    for _ in 0..3_000 {
        page.next_message(subscriber);
        page.add_credit(subscriber, 1);
    }
    page.publish("room", 1);
    // A burst somewhat above the limit is rejected, without a pause.
    let ids = page.call_all(vec![Frame::publish("other", 1); 300]);
    let outcomes = Vec::from_iter(ids.into_iter().map(|id| page.outcome(id)));
    assert!(outcomes.iter().any(|outcome| outcome.name == "user_limit_exceeded"));
    user(&broker, "ada").ping();
}

#[test]
fn unread_replies_of_many_users_do_not_make_other_replies_fail() {
    let certificate = Certificate::new();
    in_parallel(&[false, true], |&has_tls| {
        let builder = if has_tls { small_broker().with_tls(&certificate) } else { small_broker() };
        let broker = builder.start();
        let mut worker = backend(&broker);
        worker.serve("files", json!({"slots": 1_000}));
        let mut attackers = attackers(&broker);
        for attacker in &mut attackers {
            attacker.call_all(vec![Frame::call("files", 1); 10]);
        }
        for call in Vec::from_iter((0..10 * ACCOUNTS).map(|_| worker.next_call())) {
            worker.send_data([call.answer(REPLY).with_bytes(vec![b'x'; 60_000])]);
        }
        worker.ping();
        assert_served(&mut user(&broker, "ada"), &mut worker, 1, 30_000);
        assert_served(&mut backend(&broker), &mut worker, MIB, MIB);
    });
}

#[test]
fn users_on_slow_links_receive_their_replies() {
    let broker = small_broker().start();
    let mut worker = backend(&broker);
    worker.serve("files", json!({"slots": 1_000}));
    // Each user reads only after all replies have been sent.
    let mut users = Vec::from_iter((0..4).map(|number| user(&broker, &number.to_string())));
    let ids = Vec::from_iter(users.iter_mut().map(|it| it.call(Frame::call("files", 1))));
    for call in Vec::from_iter(ids.iter().map(|_| worker.next_call())) {
        worker.send_data([call.answer(REPLY).with_bytes(vec![b'x'; 650_000])]);
    }
    worker.ping();
    assert_served(&mut backend(&broker), &mut worker, 1, MIB);
    for (user, id) in users.iter_mut().zip(ids) {
        assert_eq!(user.outcome(id).kind, REPLY);
    }
}

#[test]
fn partial_messages_of_many_users_leave_room_for_a_large_call() {
    let broker = small_broker().start();
    let mut attackers = attackers(&broker);
    for attacker in &mut attackers {
        attacker.send_raw(&[frame_header(BINARY, 256 * 1024), vec![0; 70_000]].concat());
    }
    let used = || broker.sample(r#"queen_buffer_bytes{budget="requests"}"#) as usize;
    eventually("partial messages are held", || used() >= MIB / 2);
    let mut worker = backend(&broker);
    worker.serve("files", json!({}));
    assert_served(&mut backend(&broker), &mut worker, MIB, 1);
    assert!((MIB / 2..2 * MIB).contains(&used()), "{}", used());
}

#[test]
fn sessions_of_many_users_leave_room_for_a_newcomer_and_for_programs() {
    let broker = with_auth().set("QUEEN_MAX_CONNECTIONS", 64).start();
    let mut held = Vec::new();
    for number in 0..10 {
        let token = user_token(&number.to_string());
        let error = loop {
            let mut session = Session::open(broker.plain_client());
            let result = session.execute(with(connect_frame(), json!({"token": token})));
            if result["status"] != 200 {
                break result;
            }
            held.push(session);
        };
        assert_eq!(error["code"], "user_limit_exceeded");
    }
    held.push(user(&broker, "ada"));
    held.extend((0..12).map(|_| backend(&broker)));
}

#[test]
fn calls_and_subscriptions_of_many_users_leave_room_for_others() {
    let broker = small_broker().start();
    let label = "x".repeat(1_000);
    let mut attackers = attackers(&broker);
    for (number, attacker) in attackers.iter_mut().enumerate() {
        let call = Frame::call(&format!("absent{number}"), 1).with_flags(WAIT);
        attacker.call_all(vec![call.with_bytes(vec![b'x'; 60_000]); 4]);
        let subscribe = |id| json!({"op": "subscribe", "id": id, "queue": format!("{number}:{id}"), "label": label});
        attacker.send((1..=64).map(subscribe).collect());
        attacker.result(&json!(64));
    }
    let mut program = backend(&broker);
    let subscriber = program.subscribe("room", credit(1));
    queue(&broker, "stored").push(&[json!("x".repeat(MIB))]);
    let mut page = user(&broker, "ada");
    page.subscribe("room", json!({}));
    page.publish("room", 1);
    program.next_message(subscriber);
}

#[test]
fn users_leave_queues_and_their_capacity_to_programs() {
    let database = Database::create();
    let broker =
        with_auth().on_database(&database).set("QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH", 8).start();
    let mut admin = broker.plain_client().with_header("authorization", &bearer("admin", "root"));
    let grant = "/api/v1/system/grants/00000000-0000-0000-0000-000000000001";
    let body = br#"{"maxQueues":4}"#;
    eventually("the grant is stored", || admin.request("PUT", grant, Some(body)).status == 200);
    let mut page = user(&broker, "mallory");
    (0..3).for_each(|number| _ = page.subscribe(&number.to_string(), json!({})));
    page.expect_error(429, "user_limit_exceeded", subscribe_frame("more"));
    let call = Frame::call("more", 1).with_flags(WAIT);
    page.request(call.clone()).expect_failure(429, "user_limit_exceeded");
    // The name exists only while it has a member.
    let mut program = backend(&broker);
    program.subscribe("more", json!({}));
    page.subscribe("more", json!({}));
    let calls = page.call_all(vec![call; 6]);
    page.outcome(calls[5]).expect_failure(429, "overloaded");
}
