//! A pop that is cancelled, or whose response is not written, delivers nothing and spends no attempt.

use super::*;

const ACK_MODES: [&str; 2] = ["autoAck=false", "autoAck=true"];

/// Waits for the one message of the queue, which must not have been delivered before.
#[track_caller]
fn assert_first_delivery(queue: &Queue, payload: &Value) {
    let message = queue.pop_one("autoAck=true&wait=true&timeout=20000");
    assert!(message.payload == *payload);
    assert_eq!(message.attempts, 1);
}

#[track_caller]
fn check_cancellations(session: &mut Session, queue: &Queue, ack_mode: &str) {
    let id = park(session, queue, ack_mode);
    session.send_data([Frame::cancel_request(id)]);
    eventually("the pop has ended", || queue.waiting() == 0);
    queue.push(&[json!("later")]);
    assert_first_delivery(queue, &json!("later"));
    session.assert_idle();

    for payload in [json!("crossed"), json!("x".repeat(3 * MIB))] {
        queue.push(std::slice::from_ref(&payload));
        let response = session.request(pop(queue, ack_mode));
        assert_ne!(response.flags & NEEDS_RECEIPT, 0);
        session.send_data([Frame::cancel_request(response.id), Frame::cancel_request(response.id)]);
        assert_first_delivery(queue, &payload);
    }

    // The result of the first pop may still be on its way from another shard or broker.
    queue.push(&[json!("raced")]);
    let first = Frame { id: 7, ..pop(queue, ack_mode) };
    let again = Frame { id: 7, ..Frame::get("/livez") };
    session.send_data([first, Frame::cancel_request(7), again]);
    assert_first_delivery(queue, &json!("raced"));
    while session.outcome(7).flags & NEEDS_RECEIPT != 0 {}

    queue.push(&[json!("kept")]);
    let id = session.call(pop(queue, ack_mode));
    assert_eq!(payloads(&Message::all(&session.response(id))), ["kept"]);
    session.send_data([Frame::receipt(id), Frame::cancel_request(id)]);
    assert_eq!(Message::all(&session.fetch(pop(queue, ""))), []);
    session.assert_idle();
}

#[test]
fn cancelled_pop_delivers_nothing() {
    each_setup(|broker| {
        for ack_mode in ACK_MODES.repeat(2) {
            check_cancellations(&mut broker.session(), &broker.queue("cancelled"), ack_mode);
        }
    });
}

#[test]
fn cancellation_reaches_the_owner() {
    through_a_second_broker(|broker, remote| {
        for ack_mode in ACK_MODES {
            check_cancellations(&mut broker.session(), &remote(), ack_mode);
        }
    });
}

#[test]
fn cancelled_durable_pop_of_one_message_spends_no_delivery() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    wait_until_connected(&broker);
    let mut session = broker.session();
    let options = json!({"queue": "jobs", "options": {"maxDeliveries": 2}});
    session.fetch(Frame::post("/api/v1/configure", &options)).expect(200);
    let items = json!({"items": [{"queue": "jobs", "payload": 1}]});
    session.fetch(Frame::post("/api/v1/push", &items)).expect(201);
    for _ in 0..4 {
        let id = session.call(Frame::get(&format!("/api/v1/pop/queue/jobs?{UNTIL_WOKEN}")));
        assert_eq!(session.response(id).expect(200)["messages"][0]["deliveryAttempt"], 1);
        session.send_data([Frame::cancel_request(id)]);
    }
}

#[test]
fn every_durable_pop_of_a_closed_session_is_cancelled() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    wait_until_connected(&broker);
    let target = "/api/v1/pop/queue/jobs?autoAck=true";
    let mut session = broker.session();
    for _ in 0..40 {
        session.call_all(vec![Frame::get(&format!("{target}&{UNTIL_WOKEN}")); 500]);
        // Its response shows that the engine has taken them.
        session.fetch(Frame::get("/api/v1/kv/a/b"));
    }
    eventually("pops wait", || broker.budget_fill("durable_long_polls") > 0.0);
    session.close();
    eventually("no pop waits", || broker.budget_fill("durable_long_polls") == 0.0);
}

#[test]
fn forwarded_write_outlasts_its_cancellation_and_its_session() {
    let Cluster { brokers: [leader, follower], .. } = &Cluster::start();
    let put = |id: u32| {
        let body = json!({"value": id, "ttlSeconds": 600}).to_string();
        Frame { id, ..Frame::request("PUT", &format!("/api/v1/kv/last/{id}")).with_bytes(body) }
    };
    let frames = [put(1), Frame::cancel_request(1), put(2)].map(|frame| frame.encode()).concat();
    let mut session = follower.session();
    session.send_raw(&[raw_frame(BINARY, frames), raw_frame(0x88, "")].concat());
    for id in [1, 2] {
        let path = format!("/api/v1/kv/last/{id}");
        eventually("the key is written", || leader.client().get(&path).json()["value"] == id);
    }
    drop(session);
    eventually("the session has ended", || follower.sample("queen_sessions") == 0.0);
}

#[test]
fn cancelled_pop_after_a_push_keeps_the_push() {
    each_setup(|broker| {
        let [to, inbox] = ["to", "inbox"].map(|name| broker.queue(name));
        let target = inbox.pop_target(&format!("autoAck=true&{UNTIL_WOKEN}"));
        let mut session = broker.session();
        let id = session.call(Frame::post(&target.replace("pop", "push/next"), &push_body(&to, 1)));
        eventually("the pop waits", || inbox.waiting() == 1);
        inbox.push(&[json!("reply")]);
        assert_eq!(session.response(id).expect(200)["pushed"], 1);
        session.send_data([Frame::cancel_request(id)]);
        assert_first_delivery(&inbox, &json!("reply"));
        assert_first_delivery(&to, &json!(1));
    });
}

#[test]
fn message_that_expires_before_its_cancellation_stays_expired() {
    each_setup(|broker| {
        let (mut session, queue) = (broker.session(), broker.queue("expiring"));
        let id = park(&mut session, &queue, "autoAck=true");
        let body = json!({"queue": queue.name, "ttlMs": 0, "messages": [{"payload": 1}]});
        queue.post(PUSH, &body).expect(201);
        assert_eq!(payloads(&Message::all(&session.response(id))), [1]);
        crate::support::poll::sleep(std::time::Duration::from_millis(50));
        session.send_data([Frame::cancel_request(id)]);
        assert_eq!(Message::all(&session.fetch(pop(&queue, ""))), []);
    });
}

#[test]
fn session_that_ends_returns_only_what_was_not_written() {
    each_setup(|broker| {
        for (ack_mode, leave) in ACK_MODES.into_iter().zip([Session::close, Session::reset]) {
            let [read, waiting] = ["read", "waiting"].map(|name| broker.queue(name));
            read.push(&[json!("delivered")]);
            let mut session = broker.session();
            let id = session.call(pop(&read, ack_mode));
            assert_eq!(payloads(&Message::all(&session.response(id))), ["delivered"]);
            park(&mut session, &waiting, ack_mode);
            leave(session);
            eventually("the pop has ended", || waiting.waiting() == 0);
            waiting.push(&[json!("later")]);
            assert_first_delivery(&waiting, &json!("later"));
            assert_eq!(read.pop(""), []);
        }
    });
}

/// Leaves while a large response is half written, and a small one waits behind it.
#[track_caller]
fn check_unwritten(broker: &Broker, ack_mode: &str) {
    let mut session = slow_reader(broker);
    let (large, small) = (&broker.queue("large"), &broker.queue("small"));
    let payload = json!("x".repeat(12 * MIB));
    park(&mut session, large, ack_mode);
    park(&mut session, small, ack_mode);
    large.push(std::slice::from_ref(&payload));
    eventually("the response has started", || session.stream().peek(&mut [0; 64]).unwrap() == 64);
    small.push(&[json!("small")]);
    session.reset();
    assert_first_delivery(large, &payload);
    assert_first_delivery(small, &json!("small"));
}

#[test]
fn response_that_is_not_written_delivers_nothing() {
    each_driver(|builder| {
        let broker = builder.start();
        for ack_mode in ACK_MODES {
            check_unwritten(&broker, ack_mode);
        }
        wait_until_released(&broker);
    });
}
