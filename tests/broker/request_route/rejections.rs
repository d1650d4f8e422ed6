//! Invalid requests, and the limits that a call shares with a push.

use super::*;

#[test]
fn invalid_body_names_the_problem() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue("service");
    let nested = (0..120).fold(json!(0), |inner, _| json!([inner]));
    for (fields, problem) in [
        (json!({}), "payload or bytes is required"),
        (json!({"payload": 1, "bytes": ""}), "either payload or bytes"),
        (json!({"bytes": "AA"}), "base64"),
        (json!({"payload": nested}), "nested deeper than 119"),
        (json!({"payload": 1, "headers": {"a": 1}}), "headers must be"),
        (json!({"payload": 1, "headers": ["a"]}), "headers must be"),
        (json!({"payload": 1, "timeoutMs": 0}), "timeoutMs must be"),
        (json!({"payload": 1, "timeoutMs": 300_001}), "timeoutMs must be"),
        (json!({"payload": 1, "timeoutMs": "1"}), "timeoutMs must be"),
        (json!({"payload": 1, "waitForResponder": 1}), "waitForResponder must be"),
        (json!({"payload": 1, "replyTo": "q"}), "replyTo"),
        (json!({"payload": 1, "partition": "p"}), "partition"),
    ] {
        let response = queue.post(REQUEST, &body(&queue, fields));
        response.assert_error(400, "ephemeral_bad_request");
        assert!(response.text().contains(problem), "{}", response.text());
    }
    assert_eq!(queue.row(), None);
}

#[test]
fn full_backlog_fails_the_call() {
    each_setup(|broker| {
        let queue = broker.queue("full");
        queue.configure(json!({"maxLength": 1}));
        let mut waiting = broker.client();
        send(&mut waiting, &queue, json!({"payload": 0}));
        eventually("a call waits", || queue.waiting_calls() == Some(1));
        for _ in 0..broker.cores().count() {
            let response = queue.post(REQUEST, &body(&queue, json!({"payload": 1})));
            response.assert_error(429, "queue_full");
            assert_eq!(response.header("retry-after"), Some("1"));
        }
    });
}

#[test]
fn rate_limit_and_pause_apply() {
    let builder = BrokerBuilder::any().set("QUEEN_EPHEMERAL_RATE", 1);
    let broker = builder.set("QUEEN_EPHEMERAL_BURST", 1).start();
    let queue = broker.queue("service");
    let call = || queue.post(REQUEST, &body(&queue, json!({"payload": 1, "timeoutMs": 1})));
    eventually("a call is rate limited", || call().json()["code"] == "rate_limited");
    queue.post("/api/v1/system/ephemeral", &json!({"enabled": false})).expect(200);
    call().assert_error(503, "ephemeral_disabled");
}

#[test]
fn call_reaches_only_the_workers_of_its_tenant() {
    let broker = BrokerBuilder::any().set("QUEEN_TENANCY_HEADER", "on").start();
    let owner = "00000000-0000-0000-0000-00000000000a";
    let intruder = "00000000-0000-0000-0000-00000000000b";
    let queue = broker.queue("service").with_header("x-queen-tenant", owner);
    let mut client = broker.client().with_header("x-queen-tenant", owner);
    let mut other =
        broker.queue_named(&queue.name).with_header("x-queen-tenant", intruder).worker(1);
    send(&mut client, &queue, json!({"payload": 1}));
    let mut worker = queue.worker(1);
    let call = worker.next_call();
    other.send_data([call.reply(intruder)]);
    other.assert_idle();
    worker.send_data([call.reply(owner)]);
    assert_eq!(client.read().expect(200)["payload"], owner);
}
