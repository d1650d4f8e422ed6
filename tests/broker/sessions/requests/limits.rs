//! The memory that the requests of a session can hold.

use super::*;

fn response_bytes(broker: &Broker) -> f64 {
    broker.sample(r#"queen_buffer_bytes{budget="responses"}"#)
}

#[test]
fn client_that_does_not_read_stops_taking_messages() {
    let broker = BrokerBuilder::any().set("QUEEN_SHARDS", 1).start();
    let queue = broker.queue("unread");
    queue.push(&vec![json!("x".repeat(40_000)); 400]);
    let mut session = slow_reader(&broker);
    let ids = session.call_all(vec![pop(&queue, "autoAck=true"); 400]);
    eventually("responses wait", || response_bytes(&broker) > 0.0);
    // Each of these lets the session's task run.
    (0..20).for_each(|_| _ = queue.depth());
    assert!(queue.held().0 > 200, "{:?}", queue.held());
    for id in ids {
        assert_eq!(Message::all(&session.response(id)).len(), 1);
    }
}

#[test]
fn waiting_pops_of_a_client_that_does_not_read_return_their_messages() {
    let broker = BrokerBuilder::any().set("QUEEN_RESPONSE_BUFFER_BYTES", 1 << 30).start();
    let queue = broker.queue("unread");
    let mut session = slow_reader(&broker);
    let ids = session.call_all(vec![pop(&queue, &format!("autoAck=true&{UNTIL_WOKEN}")); 75]);
    eventually("the pops wait", || queue.waiting() == 75);
    let body = push_body(&queue, "x".repeat(MIB)).to_string();
    (0..75).for_each(|_| _ = queue.post_raw(PUSH, body.as_bytes()).expect(201));
    eventually("no pop waits", || queue.waiting() == 0);
    let statuses = Vec::from_iter(ids.into_iter().map(|id| session.response(id).status));
    let delivered = statuses.iter().filter(|&&status| status == 200).count() as u64;
    assert!((60..75).contains(&delivered), "{statuses:?}");
    eventually("the others are back", || queue.held().0 == 75 - delivered);
}

#[test]
fn waiting_pops_are_limited_by_the_connection_budget() {
    let builder = BrokerBuilder::any().set("QUEEN_SHARDS", 1);
    let broker = builder.set("QUEEN_CONNECTION_BUFFER_BYTES", MIB).start();
    let (mut session, queue) = (broker.session(), broker.queue("many"));
    let ids = session.call_all(vec![pop(&queue, UNTIL_WOKEN); 1_000]);
    session.response(ids[999]).assert_error(429, "overloaded");
    assert!((500..900).contains(&queue.waiting()), "{}", queue.waiting());
    for id in session.call_all(vec![push(&broker.queue("other"), 1); 100]) {
        session.response(id).expect(201);
    }
    session.reset();
    eventually("the budget is free", || {
        queue.waiting() == 0 && broker.budget_fill("connection_buffers") < 0.1
    });
}

#[test]
fn response_is_kept_until_its_receipt_or_for_some_seconds() {
    let broker = BrokerBuilder::any().start();
    let (mut session, queue) = (broker.session().kept_open(), broker.queue("kept"));
    let mut take = || {
        queue.push(&[json!("x".repeat(MIB))]);
        let id = session.request(pop(&queue, "autoAck=true")).id;
        eventually("the response is charged", || response_bytes(&broker) >= MIB as f64);
        id
    };
    let forgotten = take();
    wait_until_released(&broker);
    let confirmed = take();
    session.send_data([Frame::cancel_request(forgotten), Frame::receipt(confirmed)]);
    assert_eq!(Message::all(&session.fetch(pop(&queue, ""))), []);
    assert_eq!(response_bytes(&broker), 0.0);
}

#[test]
fn responses_without_receipts_are_limited_and_can_all_be_cancelled() {
    let broker = BrokerBuilder::any().set("QUEEN_RESPONSE_BUFFER_BYTES", 8 * MIB).start();
    let (mut session, queue) = (broker.session(), broker.queue("unconfirmed"));
    queue.push(&vec![json!("x".repeat(200_000)); 40]);
    let mut taken = Vec::new();
    let refusal = loop {
        let frame = session.request(pop(&queue, "autoAck=true"));
        if frame.flags & NEEDS_RECEIPT == 0 {
            break frame.into_response();
        }
        taken.push(frame.id);
    };
    refusal.assert_error(429, "overloaded");
    assert!(response_bytes(&broker) < (5 * MIB) as f64);
    session.send_data(taken.into_iter().map(Frame::cancel_request));
    eventually("all messages are back", || queue.held().0 == 40);
    assert_eq!(Message::all(&session.fetch(pop(&queue, ""))).len(), 1);
}
