//! The call that a worker receives, and the response that its reply becomes.

use super::*;

#[test]
fn worker_receives_the_payload_headers_and_timeout() {
    each_setup(|broker| {
        let queue = broker.queue("service");
        let mut worker = queue.worker(1);
        for core in 0..broker.cores().count() {
            let mut client = broker.cores().take(core);
            send(&mut client, &queue, json!({"payload": [core], "headers": {"trace": "t"}}));
            let call = worker.next_call();
            assert_eq!(call.json(), json!([core]));
            assert_eq!(call.headers, br#"{"trace":"t"}"#);
            assert!((200_000..=300_000).contains(&call.value), "{call:?}");
            worker.send_data([call.reply("done")]);
            assert_eq!(client.read().expect(200), json!({"payload": "done"}));
        }
    });
}

#[test]
fn worker_exchanges_bytes() {
    each_setup(|broker| {
        let queue = broker.queue("service");
        let mut session = broker.session();
        session.serve(&queue.name, json!({}));
        let mut client = broker.client();
        let body = format!(r#"{{"queue":"{}","bytes":"\/w==","timeoutMs":60000}}"#, queue.name);
        client.send("POST", REQUEST, Some(body.as_bytes()));
        let call = session.next_call();
        assert!(call.flags == 0 && call.payload == [0xff] && call.headers.is_empty(), "{call:?}");
        session.send_data([call.echo().with_bytes([0, 1]).with_headers(r#"{"a":"b"}"#)]);
        assert_eq!(client.read().expect(200), json!({"bytes": "AAE=", "headers": {"a": "b"}}));
    });
}

#[test]
fn payloads_are_kept_byte_for_byte() {
    let broker = BrokerBuilder::any().start();
    let mut worker = broker.queue_named("q").worker(1);
    let mut client = broker.client();
    let payload = r#"[ 18446744073709551617, 1.0, "\u00e9" ]"#;
    let body = format!(r#"{{"queue":"q","waitForResponder":true,"payload":{payload}}}"#);
    client.send("POST", REQUEST, Some(body.as_bytes()));
    let call = worker.echo();
    assert_eq!(call.payload, payload.as_bytes());
    assert!((1..=5_000).contains(&call.value), "{call:?}");
    assert_eq!(client.read().text(), format!(r#"{{"payload":{payload}}}"#));
}

#[test]
fn reply_determines_the_response() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue("service");
    let mut client = broker.client();
    let mut worker = queue.worker(1);
    send(&mut client, &queue, json!({"payload": null}));
    worker.echo();
    assert_eq!(client.read().expect(200), json!({"payload": null}));
    for (code, error, details) in [
        ("", json!({"error": "no", "unknown": 1}), json!({})),
        (
            "owner_moved",
            json!({"error": "no", "data": [1]}),
            json!({"handlerCode": "owner_moved", "data": [1]}),
        ),
    ] {
        send(&mut client, &queue, json!({"payload": null}));
        let error = worker.next_call().answer(ERROR).with_json(error);
        worker.send_data([Frame { name: code.into(), ..error }]);
        let expected = with(json!({"error": "no", "code": "handler_error"}), details);
        assert_eq!(client.read().expect(502), expected);
    }
}

#[test]
fn pipelined_calls_run_in_order() {
    each_setup(|broker| {
        let queue = broker.queue("service");
        let mut client = broker.client();
        let payloads = [1, 400_000, 2].map(|bytes| json!("x".repeat(bytes)));
        for payload in &payloads {
            send(&mut client, &queue, json!({"payload": payload}));
        }
        client.send("GET", "/health", None);
        let mut worker = queue.worker(3);
        for payload in &payloads {
            let call = worker.next_call();
            worker.send_data([call.echo()]);
            assert!(client.read().expect(200)["payload"] == *payload);
        }
        assert!(client.read().json()["status"].is_string());
    });
}

#[test]
fn http_1_0_client_gets_its_reply_before_the_close() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue("service");
    let mut client = broker.client();
    let body = body(&queue, json!({"payload": 1})).to_string();
    let head = format!("POST {REQUEST} HTTP/1.0\r\ncontent-length: {}\r\n\r\n", body.len());
    client.send_raw((head + &body).as_bytes());
    echo(&queue);
    assert_eq!(client.read().expect(200), json!({"payload": 1}));
    assert!(client.is_closed());
}
