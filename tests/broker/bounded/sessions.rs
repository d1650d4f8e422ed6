//! Small frames that cause much work do not hold up other clients.
//!
//! The broker is suspended while the input arrives, so the order of its work does not depend on the
//! speed of the clients.

use serde_json::{Value, json};

use crate::support::session::calls::{BROADCAST, Frame};
use crate::support::token::{SECRET, bearer};
use crate::support::{Broker, BrokerBuilder, Session, Setup};

const MIB: usize = 1 << 20;

fn with_auth() -> Broker {
    let builder = BrokerBuilder::new(Setup::with_shards(1));
    builder.set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start()
}

fn token() -> String {
    bearer("read-write", "ada").replace("Bearer ", "")
}

fn connect(broker: &Broker) -> Session {
    Session::connect(broker.plain_client(), json!({"token": token()}))
}

/// Checks that a client that needs 30 iterations of the event loop finishes before sessions that
/// `send` over 100 expensive frames between them.
fn assert_takes_turns(broker: &Broker, send: impl Fn(&mut Session, usize)) {
    for (sessions, frames) in [(1, 200), (16, 8)] {
        let mut greedy = Vec::from_iter((0..sessions).map(|_| connect(broker)));
        greedy.iter_mut().for_each(|session| _ = session.subscribe_many("q", 0, 100));
        let mut other = connect(broker);
        let order = other.subscribe("order", json!({"credit": 99}));
        broker.while_stopped(|| {
            for session in &mut greedy {
                send(session, frames);
                session.call(Frame::publish("order", "greedy"));
            }
            (0..2).for_each(|_| other.send(json!(vec![json!({"op": "ping"}); 1_000])));
            other.call(Frame::publish("order", "other"));
        });
        assert_eq!(other.payloads(order, 1), ["other"]);
        other.payloads(order, sessions);
    }
}

#[test]
fn renewals_take_turns_with_other_work() {
    assert_takes_turns(&with_auth(), |session, count| {
        session.send(json!(vec![json!({"op": "renew", "token": token()}); count]));
    });
}

#[test]
fn lists_of_members_take_turns_with_other_work() {
    assert_takes_turns(&with_auth(), |session, count| {
        let frame = |id| json!({"op": "members", "id": 10_000 + id, "queue": "q"});
        session.send(Value::from_iter((0..count).map(frame)));
    });
}

#[test]
fn broadcasts_take_turns_with_other_work() {
    assert_takes_turns(&with_auth(), |session, count| {
        (0..count).for_each(|_| _ = session.call(Frame::call("q", 1).with_flags(BROADCAST)));
    });
}

#[test]
fn oversized_token_is_not_parsed() {
    let broker = with_auth();
    let mut session = connect(&broker);
    // The header is `{"a":[0,0,0, ... 0]}`.
    let token = format!("eyJhIjpb{}MF19.e30.", "MCwwLDAs".repeat(MIB / 4));
    let before = broker.peak_resident_bytes();
    session.expect_error(401, "unauthorized", json!({"op": "renew", "token": token}));
    let growth = (broker.peak_resident_bytes() - before) as usize;
    assert!(growth < 16 * MIB, "{growth}");
}
