//! Requests to routes over a session: their results, their order and their metrics.

mod access;
mod cancellation;
mod closing;
mod limits;

use super::*;
use crate::catalog::fixtures::{broker_on, wait_until_connected};
use crate::ephemeral::UNTIL_WOKEN;
use crate::support::queue::{name_with_owners, numbers, payloads};
use crate::support::session::requests::NEEDS_RECEIPT;
use crate::support::{Cluster, Database, Message, Response};

const PUSH: &str = "/api/v1/ephemeral/push";

fn push_body(queue: &Queue, payload: impl Into<Value>) -> Value {
    json!({"queue": queue.name, "messages": [{"payload": payload.into()}]})
}

fn push(queue: &Queue, payload: impl Into<Value>) -> Frame {
    Frame::post(PUSH, &push_body(queue, payload))
}

fn pop(queue: &Queue, query: &str) -> Frame {
    Frame::get(&queue.pop_target(query))
}

/// Starts a pop, and returns its id once it waits.
fn park(session: &mut Session, queue: &Queue, query: &str) -> u32 {
    let before = queue.waiting();
    let id = session.call(pop(queue, &format!("{query}&{UNTIL_WOKEN}")));
    eventually("the pop waits", || queue.waiting() > before);
    id
}

/// A session whose socket holds little of what it has not read.
fn slow_reader(broker: &Broker) -> Session {
    let session = broker.session().kept_open();
    socket2::SockRef::from(&session.stream()).set_recv_buffer_size(128 * 1024).unwrap();
    session
}

/// Runs `test` with a broker, and a function that returns queues of the other one in its cluster.
fn through_a_second_broker(test: impl FnOnce(&Broker, &dyn Fn() -> Queue)) {
    let cluster = Cluster::<2>::start().connected();
    let broker = &cluster.brokers[0];
    test(broker, &|| broker.queue_named(&name_with_owners(2, 1, 2)));
}

#[track_caller]
fn check_round_trip(session: &mut Session, queue: &Queue, payload: &Value) {
    let pushed = session.request(push(queue, payload.clone()));
    assert_eq!(pushed.flags & NEEDS_RECEIPT, 0);
    assert_eq!(pushed.into_response().expect(201)["pushed"], 1);
    let messages = Message::all(&session.fetch(pop(queue, "")));
    assert!(payloads(&messages) == [payload.clone()]);
    let acks = json!({"queue": queue.name, "acks": [{"id": messages[0].id}]});
    let acked = session.fetch(Frame::post("/api/v1/ephemeral/ack", &acks)).expect(200);
    assert_eq!((&acked["results"][0]["outcome"], queue.held().0), (&json!("acked"), 0));

    let inbox = queue.pop_target("autoAck=true").replace("pop", "push/next");
    let next = session.fetch(Frame::post(&inbox, &push_body(queue, payload.clone())));
    assert!(next.json()["pushed"] == 1 && payloads(&Message::all(&next)) == [payload.clone()]);
}

/// One size for each way in which a body is received and a response is sent.
fn sizes() -> [Value; 5] {
    [1, 20_000, 100_000, 300_000, 3 * MIB].map(|bytes| json!("x".repeat(bytes)))
}

/// Pushes of every size, in one message and in several, with ids that are consecutive or not.
#[track_caller]
fn check_order(session: &mut Session, queue: &Queue) {
    let padding = |number| if number % 200 == 7 { 300_000 } else { 0 };
    let frames = Vec::from_iter((0..600).map(|number| Frame {
        id: number + number / 3,
        ..push(queue, json!([number, "x".repeat(padding(number))]))
    }));
    frames.chunks(250).for_each(|frames| session.send_data(frames.to_vec()));
    frames.iter().for_each(|frame| _ = session.response(frame.id).expect(201));
    let stored = queue.pop_payloads("batch=1000");
    assert_eq!(Vec::from_iter(stored.iter().map(|it| it[0].clone())), numbers(0..600));
}

#[test]
fn messages_of_any_size_are_pushed_popped_and_acked() {
    each_setup(|broker| {
        for payload in sizes() {
            check_round_trip(&mut broker.session(), &broker.queue("sizes"), &payload);
        }
    });
}

#[test]
fn pushes_are_stored_in_order() {
    each_setup(|broker| {
        (0..3).for_each(|_| check_order(&mut broker.session(), &broker.queue("order")));
    });
}

#[test]
fn requests_reach_the_owner_of_their_queue() {
    through_a_second_broker(|broker, remote| {
        let mut session = broker.session();
        sizes().iter().for_each(|payload| check_round_trip(&mut session, &remote(), payload));
        check_order(&mut session, &remote());
    });
}

#[test]
fn waiting_pop_delays_nothing() {
    each_setup(|broker| {
        let [idle, other] = ["idle", "other"].map(|name| broker.queue(name));
        let mut session = broker.session();
        // More than the requests that may run at once.
        let waiting = session.call_all(vec![pop(&idle, UNTIL_WOKEN); 300]);
        check_round_trip(&mut session, &other, &json!(1));
        session.publish(&other.name, 1);
        eventually("the pops wait", || idle.waiting() == 300);
        session.fetch(push(&idle, "woken")).expect(201);
        assert_eq!(payloads(&Message::all(&session.response(waiting[0]))), ["woken"]);
    });
}

#[test]
fn results_and_errors_are_those_of_http() {
    let broker = BrokerBuilder::any().start();
    let full = broker.queue_named("full");
    full.configure(json!({"maxLength": 1, "ttlSeconds": 600}));
    full.push(&[json!(1)]);
    let (mut session, mut client) = (broker.session(), broker.client());
    let too_large = format!(r#"{{"queue":"{}"}}"#, "x".repeat(20_000));
    for (method, target, body) in [
        ("POST", PUSH, &*push_body(&full, 2).to_string()),
        ("POST", PUSH, r#"{"queue":"q","messages":[{"payload":nul}]}"#),
        ("POST", PUSH, "\u{feff}{\"queue\":\"q\",\"messages\":[]}\r\n"),
        ("POST", PUSH, ""),
        ("POST", "/api/v1/ephemeral/push?queue=q", "{}"),
        ("POST", "/api/v1/ephemeral/reset", &too_large),
        ("GET", "/api/v1/ephemeral/pop?queue=a%20b&wait=true&timeout=1", ""),
        ("GET", "/api/v1/ephemeral/pop?queue=q&wiat=true", ""),
        ("GET", "/api/v1/ephemeral/queues/missing/depth", ""),
        ("GET", "/api/v1/ephemeral/queues?prefix=none&limit=1", ""),
        ("DELETE", "/api/v1/ephemeral/queue/missing", ""),
        ("POST", "/api/v1/push", r#"{"items":[{"queue":"q","payload":1}]}"#),
        ("GET", "/livez", ""),
        ("GET", "/nowhere", ""),
        ("PUT", PUSH, ""),
        ("BREW", PUSH, ""),
    ] {
        let expected = client.request(method, target, Some(body.as_bytes()));
        let actual = session.fetch(Frame::request(method, target).with_bytes(body));
        let parts =
            |it: &Response| (it.status, it.text(), it.header("retry-after").map(String::from));
        assert_eq!(parts(&actual), parts(&expected), "{method} {target}");
        client = broker.client();
    }
    let listed = session.fetch(Frame::get("/api/v1/ephemeral/queues?prefix=fu")).expect(200);
    assert_eq!(listed["queues"][0]["queue"], "full");
    let samples = r#"route="/api/v1/ephemeral/push",status="429"}"#;
    let metrics = broker.plain_client().get("/api/v1/system/metrics").text();
    assert!(metrics.contains(&format!("{samples} 2")), "{metrics}");
}

#[test]
fn malformed_target_fails_only_its_request() {
    each_setup(|broker| {
        let mut session = broker.session();
        for name in ["", "GET", "GET ", "GET livez", "GET /a b", "GET /a\r\n", "GET /%", "GET /%4"]
        {
            let frame = Frame { name: name.into(), ..Frame::get("") };
            assert_eq!(session.fetch(frame).status, 400, "{name:?}");
        }
        let queue = broker.queue("duplicate");
        let id = park(&mut session, &queue, "");
        session.send_data([Frame { id, ..push(&queue, 1) }]);
        assert_eq!(session.end(), End::Closed(1007));
        eventually("the pop has ended", || queue.waiting() == 0);
        assert_eq!(queue.pop(""), []);

        let mut session = Session::open(broker.client());
        session.send_data([push(&queue, 1)]);
        assert_eq!(session.end(), End::Closed(1008));
    });
}

#[test]
fn durable_requests_reach_the_leader() {
    let cluster = Cluster::<2>::start();
    for (index, broker) in cluster.brokers.iter().enumerate() {
        let (mut session, queue) = (broker.session(), format!("jobs-{index}"));
        let item =
            |payload| json!({"items": [{"queue": queue, "partition": "p", "payload": payload}]});
        let sent = [json!(0), json!("x".repeat(300_000)), json!(2)];
        for id in session.call_all(sent.iter().map(|it| Frame::post("/api/v1/push", &item(it)))) {
            assert_eq!(session.response(id).expect(201)[0]["status"], "queued");
        }
        let pop = Frame::get(&format!("/api/v1/pop/queue/{queue}?batch=9&{UNTIL_WOKEN}"));
        let crossed = session.request(pop.clone());
        assert_ne!(crossed.flags & NEEDS_RECEIPT, 0);
        session.send_data([Frame::cancel_request(crossed.id)]);
        let popped = session.fetch(pop).expect(200);
        let messages = popped["messages"].as_array().unwrap();
        assert!(messages.iter().map(|it| &it["data"]).eq(&sent));
        assert_eq!(messages[0]["deliveryAttempt"], 1);
    }
}

#[test]
fn pause_fails_waiting_pops_and_pushes() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    wait_until_connected(&broker);
    let (mut session, queue) = (broker.session(), broker.queue("paused"));
    let waiting = park(&mut session, &queue, "");
    queue.post("/api/v1/system/ephemeral", &json!({"enabled": false})).expect(200);
    let expected = queue.get(&queue.pop_target("")).expect(503);
    assert_eq!(session.response(waiting).expect(503), expected);
    assert_eq!(session.fetch(push(&queue, 1)).expect(503), expected);
}
