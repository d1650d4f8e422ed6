//! Rejected requests return the right status and code and have no side effects.

use serde_json::json;

use crate::support::queue::numbers;
use crate::support::{BrokerBuilder, each_builder, each_setup};

#[test]
fn malformed_push_is_rejected() {
    each_setup(|broker| {
        let queue = broker.queue("malformed");
        let name = json!(queue.name).to_string();
        let bodies = [
            String::new(),
            " ".into(),
            "{".into(),
            "null".into(),
            "[]".into(),
            "\"text\"".into(),
            "{}".into(),
            format!("{{\"queue\":{name}}}"),
            "{\"messages\":[]}".into(),
            format!("{{\"queue\":{name},\"messages\":{{}}}}"),
            format!("{{\"queue\":{name},\"messages\":null}}"),
            format!("{{\"queue\":{name},\"messages\":[1]}}"),
            format!("{{\"queue\":{name},\"messages\":[{{}}]}}"),
            format!("{{\"queue\":{name},\"messages\":[{{\"data\":1}}]}}"),
            r#"{"queue":5,"messages":[{"payload":1}]}"#.into(),
            r#"{"queue":null,"messages":[{"payload":1}]}"#.into(),
            format!("{{\"queue\":{name},\"queue\":{name},\"messages\":[{{\"payload\":1}}]}}"),
            format!("{{\"queue\":{name},\"messages\":[{{\"payload\":1,\"payload\":2}}]}}"),
            format!("{{\"queue\":{name},\"partition\":7,\"messages\":[{{\"payload\":1}}]}}"),
            format!("{{\"queue\":{name},\"partition\":\"\",\"messages\":[{{\"payload\":1}}]}}"),
            format!("{{\"queue\":{name},\"messages\":[{{\"payload\":1}}]}} x"),
            format!("{{\"queue\":{name},\"messages\":[{{\"payload\":1}}]}}{{}}"),
            format!(" \u{feff}{{\"queue\":{name},\"messages\":[{{\"payload\":1}}]}}"),
            format!("{{\"queue\":{name},\"messages\":[{{\"payload\":1}},{{\"payload\":}}]}}"),
        ];
        for body in bodies {
            let response = queue.post_raw("/api/v1/ephemeral/push", body.as_bytes());
            assert_eq!(response.status, 400, "{body}: {}", response.text());
            response.assert_error(400, "ephemeral_bad_request");
        }
        assert_eq!(queue.row(), None, "nothing was created");
    });
}

#[test]
fn malformed_ack_configure_and_reset_are_rejected() {
    each_setup(|broker| {
        let mut client = broker.client();
        let cases = [
            ("ack", json!({"queue": "q"})),
            ("ack", json!({"queue": "q", "acks": null})),
            ("ack", json!({"queue": "q", "acks": [{}]})),
            ("ack", json!({"queue": "q", "acks": ["e:1:p:1"]})),
            ("ack", json!({"queue": "q", "acks": [{"id": 1}]})),
            ("ack", json!({"queue": "q", "acks": [{"id": "e:1:p:1", "status": 1}]})),
            ("ack", json!({"queue": "q", "group": 1, "acks": []})),
            ("ack", json!({"acks": []})),
            ("configure", json!({"options": {}})),
            ("configure", json!({"queue": 1})),
            ("reset", json!({})),
            ("reset", json!({"queue": ["q"]})),
            ("reset", json!([])),
        ];
        for (verb, body) in cases {
            let response = client.post(&format!("/api/v1/ephemeral/{verb}"), &body);
            assert_eq!(response.status, 400, "{verb} {body}: {}", response.text());
            response.assert_error(400, "ephemeral_bad_request");
        }
        for verb in ["ack", "configure", "reset", "push"] {
            let response = client.post_raw(&format!("/api/v1/ephemeral/{verb}"), b"\xff\xfe");
            response.assert_error(400, "ephemeral_bad_request");
        }
    });
}

#[test]
fn pop_requires_queue() {
    each_setup(|broker| {
        let mut client = broker.client();
        for target in ["/api/v1/ephemeral/pop", "/api/v1/ephemeral/pop?batch=1"] {
            let response = client.get(target);
            response.assert_error(400, "ephemeral_bad_request");
            assert!(response.text().contains("queue is required"), "{}", response.text());
        }
        let response = client.get("/api/v1/ephemeral/pop?queue=");
        response.assert_error(400, "ephemeral_bad_request");
    });
}

#[test]
fn ack_is_limited_to_10_000_ids() {
    each_setup(|broker| {
        let queue = broker.queue("many-acks");
        let acks: Vec<_> = (0..10_001).map(|_| json!({"id": "x"})).collect();
        let body = json!({"queue": queue.name, "acks": acks[..10_000]});
        let response = queue.post("/api/v1/ephemeral/ack", &body).expect(200);
        assert_eq!(response["results"].as_array().unwrap().len(), 10_000);
        let body = json!({"queue": queue.name, "acks": acks});
        let response = queue.post("/api/v1/ephemeral/ack", &body);
        response.assert_error(400, "ephemeral_bad_request");
    });
}

#[test]
fn connection_is_reusable_after_error() {
    each_setup(|broker| {
        let queue = broker.queue("serves-on");
        let mut client = broker.client();
        for _ in 0..5 {
            client.send("POST", "/api/v1/ephemeral/push", Some(b"{"));
            client.read().assert_error(400, "ephemeral_bad_request");
            let body = json!({"queue": queue.name, "messages": [{"payload": 1}]});
            client.send("POST", "/api/v1/ephemeral/push", Some(body.to_string().as_bytes()));
            assert_eq!(client.read().status, 201);
        }
        assert_eq!(queue.held().0, 5);
    });
}

#[test]
fn rate_limit_sets_retry_after() {
    each_builder(|builder| {
        let broker =
            builder.set("QUEEN_EPHEMERAL_RATE", 5).set("QUEEN_EPHEMERAL_BURST", 20).start();
        let queue = broker.queue("rate");
        queue.push(&numbers(0..20));
        let response = queue.try_push(None, &numbers(20..35));
        response.assert_error(429, "rate_limited");
        let wait: u64 = response.header("retry-after").expect("Retry-After").parse().unwrap();
        assert!((2..=3).contains(&wait), "15 messages at 5 a second: {wait} s");
        assert_eq!(queue.held().0, 20, "all or nothing");
        // Pops, acks and empty pushes are not limited.
        for _ in 0..30 {
            assert_eq!(queue.try_push(None, &[]).status, 201);
        }
        let popped = queue.pop("batch=20");
        assert_eq!(popped.len(), 20);
        queue.ack(None, &popped);
        crate::support::eventually("the bucket refills", || {
            queue.try_push(None, &numbers(0..5)).status == 201
        });
    });
}

#[test]
fn oversized_batch_consumes_whole_burst() {
    let broker = BrokerBuilder::any()
        .set("QUEEN_EPHEMERAL_RATE", 1)
        .set("QUEEN_EPHEMERAL_BURST", 10)
        .start();
    let mut client = broker.plain_client();
    // One write, so that the bucket has no time to refill between the pushes.
    let pushes = [50, 1].map(|count| {
        let body = json!({"queue": "burst", "messages": vec![json!({"payload": 1}); count]});
        client.request_bytes("POST", "/api/v1/ephemeral/push", Some(body.to_string().as_bytes()))
    });
    client.send_raw(&pushes.concat());
    assert_eq!(client.read().expect(201)["pushed"], 50);
    let response = client.read();
    response.assert_error(429, "rate_limited");
    assert_eq!(response.header("retry-after"), Some("1"));
}

#[test]
fn rate_is_unlimited_by_default() {
    each_setup(|broker| {
        let queue = broker.queue("no-rate");
        queue.configure(json!({"policy": "dropOldest"}));
        for _ in 0..20 {
            queue.push(&numbers(0..5_000));
        }
        queue.delete();
    });
}

#[test]
fn only_depth_returns_404_for_missing_queue() {
    each_setup(|broker| {
        let queue = broker.queue("no-404");
        assert_eq!(queue.settle_one(None, "e:1:p:1", "completed"), "stale");
        assert_eq!(queue.reset(), 0);
        assert_eq!(queue.delete(), (false, false));
        queue.try_depth("").assert_error(404, "ephemeral_queue_not_found");
        assert_eq!(queue.pop(""), []);
    });
}
