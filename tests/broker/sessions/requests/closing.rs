//! The requests of a session that the broker closes.

use std::time::{SystemTime, UNIX_EPOCH};

use super::*;
use crate::sessions::access::{token, with_auth};

#[test]
fn waiting_pop_ends_and_requests_are_still_answered() {
    each_driver(|builder| {
        let broker = builder.start();
        let (mut session, queue) = (broker.session(), broker.queue("stopping"));
        let waiting = park(&mut session, &queue, "");
        broker.send_sigterm();
        session.next("reconnect");
        assert_eq!(Message::all(&session.response(waiting)), []);
        session.fetch(push(&queue, 1)).expect(201);
        session.close();
        assert!(broker.wait_for_exit().success());
    });
}

#[test]
fn session_that_stays_gets_a_response_to_its_forwarded_pops() {
    through_a_second_broker(|broker, remote| {
        let (mut session, queue) = (broker.session(), remote());
        let ephemeral = park(&mut session, &queue, "");
        let durable = session.call(Frame::get(&format!("/api/v1/pop/queue/q?{UNTIL_WOKEN}")));
        session.ping();
        broker.send_sigterm();
        assert_eq!(Message::all(&session.response(ephemeral)), []);
        assert_ne!(session.response(durable).status, 500);
        assert_eq!(session.end(), End::Closed(1001));
        drop(session);
        assert!(broker.wait_for_exit().success());
    });
}

#[test]
fn expired_token_leaves_no_outcome_unknown() {
    let database = Database::create();
    let broker = with_auth().on_database(&database).start();
    wait_until_connected(&broker);
    let expiry = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 4;
    let connect = |claims| Session::connect(broker.plain_client(), json!({"token": token(claims)}));
    let mut session = connect(json!({"exp": expiry}));
    let incr = json!([{"op": "incr", "ns": "n", "key": "k", "delta": 1, "ttlSeconds": 600}]);
    let mut answered = 0;
    // Two requests overlap, so one is usually running when the token expires.
    session.call(Frame::post("/api/v1/kv", &incr));
    loop {
        session.call(Frame::post("/api/v1/kv", &incr));
        match session.try_take_data(|_| true) {
            Ok(frame) => answered += u64::from(frame.value == 200),
            Err(end) => break assert_eq!(end, End::Closed(1008)),
        }
    }
    session.next("drained");
    assert_eq!(connect(json!({})).fetch(Frame::get("/api/v1/kv/n/k")).json()["value"], answered);
}

#[test]
fn message_that_is_too_large_lets_earlier_requests_finish() {
    let database = Database::create();
    let broker = broker_on(&database).set("QUEEN_MAX_BODY_BYTES", 100_000).start();
    wait_until_connected(&broker);
    let mut session = broker.session();
    let push = Frame::post("/api/v1/push", &json!({"items": [{"queue": "q", "payload": 1}]}));
    session.send_raw(&[raw_frame(BINARY, push.encode()), frame_header(BINARY, MIB)].concat());
    session.response(0).expect(201);
    session.next("drained");
    assert_eq!(session.end(), End::Closed(1009));
}

#[test]
fn silent_client_keeps_a_session_that_has_only_requests() {
    let broker = BrokerBuilder::any().start();
    let (queue, mut popping, mut serving) = (broker.queue("q"), broker.session(), broker.session());
    let waiting = park(&mut popping, &queue, "autoAck=true");
    // This one falls silent later.
    serving.fetch(Frame::get("/livez")).expect(200);
    serving.serve("service", json!({}));
    eventually("the worker is closed", || !has_members(&broker, "service"));
    queue.push(&[json!(1)]);
    assert_eq!(payloads(&Message::all(&popping.response(waiting))), [1]);
    popping.ping();
}
