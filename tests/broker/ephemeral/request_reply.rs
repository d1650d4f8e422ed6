//! The request/reply pattern: each requester names a temporary inbox queue and long-polls it.

use std::time::Duration;

use serde_json::{Value, json};

use crate::ephemeral::UNTIL_WOKEN;
use crate::support::queue::payloads;
use crate::support::{Broker, BrokerBuilder, Message, Queue, Setup, encode, eventually_within};

const INBOXES: usize = 2_000;

fn respond(broker: &Broker, requests: &Queue, count: usize) {
    let mut client = broker.client();
    let mut replied = 0;
    while replied < count {
        let received =
            requests.pop("batch=100&autoAck=true&wait=true&timeout=5000&group=responders");
        assert!(!received.is_empty(), "only {replied} of {count} requests came");
        for request in received {
            let body = json!({
                "queue": request.payload["replyTo"],
                "messages": [{"payload": {"sum": request.payload["n"].as_u64().unwrap() + 1}}],
            });
            client.post("/api/v1/ephemeral/push", &body).expect(201);
            replied += 1;
        }
    }
}

#[test]
fn concurrent_inboxes_are_served_and_collected() {
    for &setup in Setup::all() {
        let broker = BrokerBuilder::new(setup).set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1).start();
        let requests = broker.queue("requests");
        requests.configure(json!({}));
        let mut sender = broker.client();
        let mut waiting = Vec::new();
        for number in 0..INBOXES {
            let inbox = format!("inbox/{number}");
            let mut client = broker.plain_client();
            let target = format!(
                "/api/v1/ephemeral/pop?queue={}&{UNTIL_WOKEN}&autoAck=true",
                encode(&inbox)
            );
            client.send("GET", &target, None);
            let body = json!({
                "queue": requests.name,
                "messages": [{"payload": {"replyTo": inbox, "n": number}}],
            });
            sender.post("/api/v1/ephemeral/push", &body).expect(201);
            waiting.push(client);
        }
        respond(&broker, &requests, INBOXES);
        for (number, client) in waiting.iter_mut().enumerate() {
            let received = Message::all(&client.read());
            assert_eq!(payloads(&received), [json!({"sum": number + 1})]);
        }
        let list = "/api/v1/ephemeral/queues?prefix=inbox%2F";
        eventually_within(Duration::from_secs(20), "the inboxes are collected", || {
            sender.get(list).expect(200)["count"] == 0
                && broker.sample("queen_ephemeral_queues") == 1.0
        });
        assert_eq!(broker.sample("queen_ephemeral_bytes"), 0.0);
    }
}

#[test]
fn early_reply_is_not_lost() {
    for &setup in Setup::all() {
        let broker = crate::support::shared(BrokerBuilder::new(setup));
        let inbox = broker.queue("early-reply");
        inbox.push(&[json!("early")]);
        let received: Vec<Value> = inbox.pop_payloads("wait=true&timeout=5000&autoAck=true");
        assert_eq!(received, [json!("early")]);
    }
}
