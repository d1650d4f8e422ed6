//! Messages that expire after the broker has sent them.

use std::time::{Duration, Instant};

use super::fake_broker::{FakeBroker, FakeSession, MAX_MESSAGE_BYTES, TTL, each_fake};
use super::*;
use crate::support::poll::sleep;

/// The fake broker's clock, shortly before it needs a higher `id` in a frame.
const START_MS: u64 = (5 << 32) - 1_000;
const HOUR_MS: u64 = 3_600_000;

fn subscribe(fake: &FakeBroker, client: &mut Driver) -> (FakeSession, Value) {
    let subscribing = client.start(command("subscribe", "q", ()));
    let (mut session, connect) = fake.accept_socket();
    session.send(json!({"op": "result", "id": connect["id"], "status": 200,
        "maxMessageBytes": MAX_MESSAGE_BYTES, "clockMs": START_MS}));
    let subscribe = session.accept("subscribe");
    client.outcome(subscribing).unwrap();
    (session, subscribe)
}

fn deliver(session: &mut FakeSession, subscribe: &Value, payload: u32, expiry_ms: u64) {
    session.send_data(json!({"op": "message", "member": subscribe["id"], "payload": payload,
        "flags": TTL, "id": expiry_ms >> 32, "value": expiry_ms as u32}));
}

#[test]
#[ignore = "needs python, node"]
fn messages_that_expire_in_the_buffer_become_one_gap() {
    each_client(json!({}), |client, queue| {
        let publish = |messages: Vec<Value>| {
            let body = json!({"queue": queue.name, "publish": true, "messages": messages});
            queue.post("/api/v1/ephemeral/push", &body).expect(201);
        };
        let started = Instant::now();
        client.run("subscribe", &queue.name, ());
        let clock_error_max = started.elapsed();
        let mut messages = vec![json!({"payload": "first"})];
        messages.extend(vec![json!({"payload": "expired", "ttlMs": 50}); 10]);
        messages.push(json!({"payload": "live", "ttlMs": HOUR_MS}));
        publish(messages);
        // The broker has sent the others together with the first.
        assert_eq!(read(client, &queue.name, 1), json!(["first"]));
        sleep(clock_error_max + Duration::from_millis(150));
        assert_eq!(read(client, &queue.name, 2), json!(["gap", "live"]));
    });
}

#[test]
#[ignore = "needs python, node"]
fn messages_that_expire_in_the_socket_become_a_gap_and_return_their_credit() {
    each_fake(|fake, client| {
        let (mut session, subscribe) = subscribe(fake, client);
        deliver(&mut session, &subscribe, 1, START_MS + HOUR_MS);
        for _ in 0..510 {
            deliver(&mut session, &subscribe, 2, START_MS - 10);
        }
        session.deliver(&subscribe, 3);
        session.synchronize(client);
        assert_eq!(read(client, "q", 3), json!([1, "gap", 3]));
        assert!(session.expect("credit")["value"].as_u64() >= Some(500));
    });
}

#[test]
#[ignore = "needs python, node"]
fn pings_correct_the_estimate_of_the_clock() {
    each_fake(|fake, client| {
        let (mut session, subscribe) = subscribe(fake, client);
        // A result counts only until the next ping has been sent.
        eventually_within(DEADLINE, "the client knows that two hours have passed", || {
            let ping = session.next_ping();
            session.send(json!({"op": "result", "id": ping["id"], "status": 200,
                "clockMs": START_MS + 2 * HOUR_MS}));
            deliver(&mut session, &subscribe, 1, START_MS + HOUR_MS);
            deliver(&mut session, &subscribe, 2, START_MS + 3 * HOUR_MS);
            read(client, "q", 2) == json!(["gap", 2])
        });
    });
}
