//! Small frames that cause much work do not hold up other clients.
//!
//! The broker is suspended while the input arrives, so the order of its work does not depend on the
//! speed of the clients.

use serde_json::{Value, json};

use crate::support::session::calls::{BROADCAST, Frame, RECIPIENTS};
use crate::support::session::raw_frame;
use crate::support::token::{SECRET, bearer};
use crate::support::{Broker, BrokerBuilder, Session, Setup};

const MIB: usize = 1 << 20;

fn one_shard() -> BrokerBuilder {
    BrokerBuilder::new(Setup::with_shards(1))
}

fn with_auth() -> Broker {
    one_shard().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start()
}

fn token() -> String {
    bearer("read-write", "ada").replace("Bearer ", "")
}

fn connect(broker: &Broker) -> Session {
    Session::connect(broker.plain_client(), json!({"token": token()}))
}

#[test]
fn renewals_of_sessions_with_many_members_take_turns_with_other_work() {
    let broker = with_auth();
    for (count, renewals) in [(1, 200), (16, 8)] {
        let mut greedy = Vec::from_iter((0..count).map(|_| connect(&broker)));
        greedy.iter_mut().for_each(|session| _ = session.subscribe_many("q", 0, 100));
        let mut other = connect(&broker);
        let order = other.subscribe("order", json!({"credit": 99}));
        broker.while_stopped(|| {
            for session in &mut greedy {
                session.send(json!(vec![json!({"op": "renew", "token": token()}); renewals]));
                session.call(Frame::publish("order", "greedy"));
            }
            // These take about 30 iterations of the event loop.
            (0..2).for_each(|_| other.send(json!(vec![json!({"op": "ping"}); 1_000])));
            other.call(Frame::publish("order", "other"));
        });
        assert_eq!(other.payloads(order, 1), ["other"]);
        other.payloads(order, count);
    }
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

#[test]
fn broadcasts_to_many_workers_take_turns() {
    const WORKERS: usize = 1_024;
    const PAIRS: u32 = 100;
    let broker = one_shard().start();
    let mut workers = broker.session();
    let serve = |number: usize| json!({"op": "serve", "queue": "q", "slots": 1, "busy": 1, "broadcast": number.to_string()});
    workers.add_members((0..WORKERS).map(serve).collect());
    let mut caller = broker.session();
    let broadcast = Frame::call("q", 1).with_flags(BROADCAST);
    let id = caller.call(broadcast.clone());
    assert_eq!(caller.outcome(id).value as usize, WORKERS);
    caller.send_data([Frame::cancel(id)]);

    // Most of these are cancelled before they have caused a job for each worker.
    let pair = |id| [Frame { id, ..broadcast.clone() }, Frame::cancel(id)];
    let messages = (0..PAIRS).flat_map(pair).map(|frame| raw_frame(0x82, frame.encode()));
    broker.while_stopped(|| caller.send_raw(&Vec::from_iter(messages).concat()));
    let last = caller.call_all(vec![broadcast; 8]);
    let mut started = 0;
    loop {
        let frame = caller.try_take_data(|_| true).unwrap();
        assert!(frame.kind == RECIPIENTS, "{frame:?}");
        if frame.id == last[7] {
            break;
        }
        started += u32::from(frame.id < PAIRS);
    }
    assert!(started < PAIRS / 4, "{started}");
}

#[test]
fn pages_of_members_are_short_while_many_are_requested() {
    let broker = one_shard().start();
    let mut members = broker.session();
    members.subscribe_many("q", 0, 1_000);
    let request = json!({"op": "members", "id": 1, "queue": "q", "limit": 1_000});
    let mut sessions = Vec::from_iter((0..32).map(|_| broker.session()));
    broker.while_stopped(|| sessions.iter_mut().for_each(|it| it.send(request.clone())));
    let rows = |page: Value| page["members"].as_array().unwrap().len();
    let pages = Vec::from_iter(sessions.iter_mut().map(|it| rows(it.result(&json!(1)))));
    assert!(!pages.contains(&0) && pages.iter().sum::<usize>() < 16_000, "{pages:?}");
    assert_eq!(rows(members.expect(200, request)), 1_000);
}
