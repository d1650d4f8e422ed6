//! The role `end-user`: what it permits, the limits of each subject, and their effect on other users.

use super::access::{assert_rejected, renew, token, with_auth};
use super::*;
use crate::support::session::calls::{BROADCAST, ERROR, FAILURE, PART, REPLY};
use crate::support::token::bearer;
use crate::support::{shared, unique};

const DENIED: &str = "user_limit_exceeded";

pub(super) fn user_token(subject: &str) -> String {
    let scope = json!({"ephemeral": {"produce": ["*"], "consume": ["*"], "manage": ["*"]}});
    token(json!({"role": "end-user", "sub": subject, "queen_scope": scope}))
}

pub(super) fn user(broker: &Broker, subject: &str) -> Session {
    Session::connect(broker.plain_client(), json!({"token": user_token(subject)}))
}

pub(super) fn backend(broker: &Broker) -> Session {
    Session::connect(broker.plain_client(), json!({"token": token(json!({}))}))
}

pub(super) fn queue(broker: &Broker, name: &str) -> Queue {
    broker.queue_named(name).with_header("authorization", &bearer("admin", "root"))
}

/// A broker on which the rate limit does not hide the others.
pub(super) fn without_rate() -> BrokerBuilder {
    with_auth().set("QUEEN_USER_RATE", 1_000_000)
}

#[track_caller]
fn assert_names(error: &Value, limit: &str) {
    assert!(error["code"] == DENIED && error["error"].to_string().contains(limit), "{error}");
}

#[test]
fn role_permits_only_calls_publishes_subscriptions_and_members() {
    let broker = shared(with_auth());
    let scope = json!({"ephemeral": {"produce": ["open"], "consume": ["user:{sub}:*"]}});
    for claims in [
        json!({"sub": "ada"}),
        json!({"sub": "", "queen_scope": {}}),
        json!({"queen_scope": {}}),
        json!({"sub": "ada:inbox", "queen_scope": scope}),
    ] {
        let token = token(with(claims, json!({"role": "end-user"})));
        assert_rejected(broker.plain_client(), json!({"token": token}), 401);
    }
    let claims = json!({"role": "end-user", "sub": "a@example.co", "queen_scope": scope});
    let header = format!("Bearer {}", token(claims.clone()));
    let mut session =
        Session::connect(broker.plain_client().with_header("authorization", &header), json!({}));
    let mut worker = backend(&broker);
    worker.serve("open", json!({}));
    let call = session.call(Frame::call("open", 1));
    assert!(worker.echo().value <= 300_000, "the timeout is not limited");
    assert_eq!(session.reply(call), 1);
    session.publish("open", 1);
    session.request(Frame::call("open", 1).with_flags(BROADCAST)).expect_failure(403, "forbidden");
    session.request(Frame::publish("closed", 1)).expect_failure(403, "scope_denied");
    session.expect_error(403, "forbidden", serve_frame("user:a@example.co:inbox"));
    for op in ["subscribe", "watch", "members"] {
        session.expect(200, json!({"op": op, "queue": "user:a@example.co:inbox"}));
        let other = json!({"op": op, "queue": "user:a@example.co.uk:inbox"});
        session.expect_error(403, "scope_denied", other);
    }

    // Otherwise a session could move to another account, or escape from its own.
    let mut session = user(&broker, "renewing");
    session.expect(200, renew(&user_token("renewing")));
    session.expect_error(403, "forbidden", renew(&user_token("other")));
    session.expect_error(403, "forbidden", renew(&token(json!({"sub": "renewing"}))));
    backend(&broker).expect_error(403, "forbidden", renew(&user_token("renewing")));
}

#[test]
fn only_application_errors_reach_an_end_user_intact() {
    let broker = shared(without_rate());
    let served = unique("served");
    let mut worker = backend(&broker);
    worker.serve(&served, json!({}));
    let details = json!({"error": "/srv/app.py", "data": 1});
    let hidden = json!({"error": "the handler failed"});
    let mut callers = [user(&broker, "erring"), backend(&broker)];
    for (index, code, expected) in [(0, "", &hidden), (0, "sold_out", &details), (1, "", &details)]
    {
        let caller = &mut callers[index];
        let mut errors = Vec::new();
        for flags in [0, PART] {
            let id = caller.call(Frame::call(&served, 1).with_flags(flags));
            let call = worker.next_call();
            if flags == PART {
                worker.send_data([call.reply(1).with_flags(PART)]);
                caller.outcome(id);
            }
            let error = Frame { name: code.to_owned(), ..call.answer(ERROR) };
            worker.send_data([error.with_json(details.clone())]);
            errors.push(caller.outcome(id));
        }
        for error in errors {
            assert_eq!((error.kind, &*error.name, &error.json()), (ERROR, code, expected));
        }
    }
    // The HTTP route hides nothing, so it must remain closed to end users.
    let header = format!("Bearer {}", user_token("erring"));
    let request = json!({"queue": served, "payload": 1}).to_string();
    let http = broker.queue_named(&served).with_header("authorization", &header);
    http.post_raw("/api/v1/ephemeral/request", request.as_bytes()).expect(403);
}

#[test]
fn each_limit_covers_all_sessions_of_one_user() {
    let broker = without_rate().set("QUEEN_USER_MAX_SESSIONS", 2).start();
    let [mut first, mut second, mut other] = ["ada", "ada", "bob"].map(|it| user(&broker, it));
    let connect = || {
        let connect = with(connect_frame(), json!({"token": user_token("ada")}));
        Session::open(broker.plain_client()).execute(connect)
    };
    assert_names(&connect(), "2 sessions");

    let subscribers = first.subscribe_many("room", 0, 16);
    assert_names(&second.expect(429, subscribe_frame("room")), "16 subscriptions");
    other.subscribe("room", json!({}));
    first.unsubscribe(subscribers[0]);
    second.subscribe("room", json!({}));

    let calls = first.call_all(vec![Frame::call("absent", 1).with_flags(WAIT); 8]);
    first.ping();
    assert_names(&second.request(Frame::publish("room", 1)).json(), "8 calls");
    assert_names(&second.expect(429, json!({"op": "members", "queue": "room"})), "8 calls");
    other.publish("room", 1);
    first.send_data([Frame::cancel(calls[0])]);
    first.ping();
    second.publish("room", 1);

    let sized = |bytes: usize| Frame::publish("room", "x".repeat(bytes - 2));
    assert_eq!(second.request(sized(65_536)).kind, REPLY);
    assert_names(&second.request(sized(65_537)).expect_failure(413, DENIED), "65536 bytes");
    first.close();
    eventually("the closed session no longer counts", || connect()["status"] == 200);
    second.subscribe_many("room", 0, 15);
    let _ = second.try_send_raw(&raw_frame(BINARY, large_publish(1, "room", MIB)));
    assert_eq!(second.end(), End::Closed(1009));
}

#[test]
fn rate_counts_bytes_and_outlasts_the_session() {
    let broker = with_auth().set("QUEEN_USER_RATE", 1).start();
    let large = || Frame::publish("room", "x".repeat(63 * 1024));
    // The burst is 128, and each of these counts as 16.
    for _ in 0..8 {
        assert_eq!(user(&broker, "ada").request(large()).kind, REPLY);
    }
    let error = user(&broker, "ada").request(large()).expect_failure(429, DENIED);
    assert_names(&error, "QUEEN_USER_RATE");
    assert_eq!(error["retryAfter"], 1);
    assert_eq!(user(&broker, "bob").request(large()).kind, REPLY);
}

#[test]
fn user_gets_half_of_the_slots_even_if_it_cancels_its_calls() {
    let broker = shared(with_auth());
    let name = &unique("shares");
    let mut worker = backend(&broker);
    worker.serve(name, json!({"slots": 4}));
    let [mut greedy, mut other] = ["greedy", "modest"].map(|it| user(&broker, it));
    let calls = greedy.call_all((0..10).map(|number| Frame::call(name, number)));
    let held = [worker.next_call(), worker.next_call()];
    greedy.send_data(calls[..3].iter().map(|&id| Frame::cancel(id)));
    held.iter().for_each(|call| worker.expect_cancel(call));
    let late = greedy.request(Frame::call(name, 0).with_timeout_ms(1_000));
    late.expect_failure(429, "service_overloaded");

    let call = other.call(Frame::call(name, "other"));
    assert_eq!(worker.echo().name, "modest");
    assert_eq!(other.reply(call), "other");
    worker.send_data(held.iter().map(Frame::echo));
    for (number, &call) in calls.iter().enumerate().skip(3) {
        worker.echo();
        assert_eq!(greedy.reply(call), number);
    }
}

#[test]
fn users_take_turns_at_a_worker_that_arrives_later() {
    let broker = shared(with_auth());
    let queue = queue(&broker, &unique("turns"));
    let call = || Frame::call(&queue.name, 1).with_flags(WAIT);
    let _sessions = [("first", 3), ("second", 2)].map(|(subject, count)| {
        let mut session = user(&broker, subject);
        session.call_all(vec![call(); count]);
        session.expect(200, json!({"op": "members", "queue": queue.name}));
        session
    });
    let mut worker = queue.worker(1);
    let subjects = [(); 5].map(|()| worker.echo().name);
    assert_eq!(subjects, ["first", "second", "first", "second", "first"]);
}

#[test]
fn published_messages_have_their_sender_and_displace_no_call() {
    let broker = shared(with_auth());
    let queue = queue(&broker, &unique("signed"));
    queue.configure(json!({"maxLength": 3}));
    assert_eq!(queue.pop("group=g").len(), 0);
    let mut observer = backend(&broker);
    let subscriber = observer.subscribe(&queue.name, json!({"credit": 9}));
    let subject = r#"a","subject":"\b"#;
    let mut sender = user(&broker, subject);
    for number in 0..5 {
        sender.publish(&queue.name, json!({"subject": "bob", "number": number}));
        let message = observer.next_message(subscriber);
        assert_eq!((&*message.name, &message.json()["number"]), (subject, &json!(number)));
    }
    let forged = Frame::publish_text(&queue.name, r#"1,"subject":"bob""#);
    assert_eq!(sender.request(forged).kind, FAILURE);

    let mut caller = user(&broker, "caller");
    let call = caller.call(Frame::call(&queue.name, 7).with_flags(WAIT));
    observer.serve(&queue.name, json!({"busy": 1}));
    caller.expect(200, json!({"op": "members", "queue": queue.name}));
    assert_eq!(caller.received_outcome(call), None, "the call does not wait");
    caller.send_data([Frame::cancel(call)]);
    caller.expect(200, json!({"op": "members", "queue": queue.name}));
    assert_eq!(queue.pop("group=g&batch=9"), []);
}

#[test]
fn queues_of_a_user_end_with_its_session() {
    let broker = shared(with_auth());
    let [subscribed, watched, called, popped, declared] =
        ["subscribed", "watched", "called", "popped", "declared"]
            .map(|it| queue(&broker, &unique(it)));
    let mut session = user(&broker, "leaving");
    for queue in [&subscribed, &popped, &declared] {
        session.subscribe(&queue.name, json!({}));
        session.publish(&queue.name, 1);
    }
    session.watch(&watched.name, 0);
    session.call(Frame::call(&called.name, 1).with_flags(WAIT));
    popped.pop("group=g");
    declared.configure(json!({}));
    eventually("the call has created its queue", || called.row().is_some());
    session.reset();
    eventually("the queues are deleted", || {
        [&subscribed, &watched, &called].iter().all(|queue| queue.row().is_none())
    });
    assert!(popped.row().is_some() && declared.row().is_some());
}

#[test]
fn other_users_work_during_an_attack_by_every_means() {
    let broker = without_rate().set("QUEEN_RESPONSE_BUFFER_BYTES", 64 * MIB).start();
    let before = broker.resident_bytes();
    let mut worker = backend(&broker);
    worker.serve("files", json!({"slots": 64}));
    worker.serve("echo", json!({"slots": 4}));
    let mut attackers = Vec::from_iter((0..16).map(|_| user(&broker, "mallory")));
    for (number, attacker) in attackers.iter_mut().enumerate() {
        attacker.subscribe_many("room", 1_000_000, 4);
        attacker.subscribe_many(&format!("own:{number}"), 0, 4);
    }
    // Streams that are never consumed, and large messages and replies that are never read.
    attackers[0].call_all(vec![Frame::call("echo", 1).with_flags(PART); 8]);
    let _stalled = [worker.next_call(), worker.next_call()];
    for number in 0..300 {
        attackers[0].publish(&format!("own:{}", number % 16), "x".repeat(60_000));
    }
    for attacker in &mut attackers[1..] {
        attacker.call_all(vec![Frame::call("files", 1); 2]);
    }
    let file = vec![b'x'; 6 * MIB];
    for call in [(); 30].map(|()| worker.next_call()) {
        worker.send_data([call.answer(REPLY).with_bytes(file.clone())]);
    }
    eventually("the unread replies count", || {
        let outcome = attackers[0].request(Frame::publish("room", 1));
        outcome.kind == FAILURE && outcome.json()["error"].to_string().contains("unread bytes")
    });
    for attacker in &mut attackers[1..] {
        attacker.call_all(vec![Frame::publish("room", 1); 1_000]);
    }

    let mut victim = user(&broker, "victim");
    let call = victim.call(Frame::call("echo", 1));
    worker.echo();
    assert_eq!(victim.reply(call), 1);
    let call = victim.call(Frame::call("files", 1));
    let request = worker.next_call();
    worker.send_data([request.answer(REPLY).with_bytes(file)]);
    assert_eq!(victim.outcome(call).kind, REPLY);
    let subscriber = victim.subscribe("room", json!({"credit": 1_000_000}));
    victim.publish("room", "x".repeat(60_000));
    while victim.next_message(subscriber).name != "victim" {}
    let page = victim.expect(200, json!({"op": "members", "queue": "room"}));
    assert!(page["members"].as_array().unwrap().iter().any(|it| it["subject"] == "victim"));
    assert!(broker.peak_resident_bytes() - before < 128 * MIB as u64);
}

#[test]
fn users_leave_one_second_of_the_tenants_rate() {
    for (burst, trusted_messages) in [(100, 1), (1, 0)] {
        let builder = with_auth().set("QUEEN_EPHEMERAL_RATE", 1);
        let broker = builder.set("QUEEN_EPHEMERAL_BURST", burst).start();
        let mut ada = user(&broker, "ada");
        ada.publish("q", 1);
        for frame in [Frame::publish("q", 1), Frame::call("q", 1).with_timeout_ms(1)] {
            assert!((0..150).any(|_| ada.request(frame.clone()).name == "rate_limited"));
        }
        queue(&broker, "q").push(&vec![json!(1); trusted_messages]);
    }
}
