//! The request that a responder receives, and the response that its reply becomes.

use super::*;

#[test]
fn responder_on_http_receives_the_documented_envelope() {
    each_setup(|broker| {
        let queue = broker.queue("service");
        let mut seen = Vec::new();
        for core in 0..broker.cores().count() {
            let mut client = broker.cores().take(core);
            let fields = json!({"payload": [core], "headers": {"trace": "t"}});
            send(&mut client, &queue, fields);
            let popped = queue.get(&queue.pop_target("autoAck=true&wait=true")).expect(200);
            let message = &popped["messages"][0];
            assert!(message["expiresAt"].is_string(), "{message}");
            let request = &message["payload"];
            let expected = json!({
                "id": request["id"].as_str(), "replyTo": request["replyTo"].as_str(),
                "timeoutMs": request["timeoutMs"], "data": [core], "headers": {"trace": "t"},
            });
            assert_eq!(*request, expected);
            assert!((200_000..=300_000).contains(&request["timeoutMs"].as_u64().unwrap()));
            for unique in [&request["id"], &request["replyTo"]] {
                assert!(!seen.contains(unique), "{unique} was used before");
                seen.push(unique.clone());
            }
            reply(broker, request, json!({"data": "done"}));
            assert_eq!(client.read().expect(200), json!({"payload": "done"}));
            wait_until_ended(broker, request);
        }
    });
}

#[test]
fn responder_on_a_session_exchanges_bytes() {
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
    let queue = broker.queue_named("q");
    let mut client = broker.client();
    let payload = r#"[ 18446744073709551617, 1.0, "\u00e9" ]"#;
    let body = format!(r#"{{"queue":"q","waitForResponder":true,"payload":{payload}}}"#);
    client.send("POST", REQUEST, Some(body.as_bytes()));
    let popped = queue.get(&queue.pop_target("wait=true"));
    assert!(popped.text().contains(payload), "{}", popped.text());
    let request = &popped.json()["messages"][0]["payload"];
    assert!((1..=5_000).contains(&request["timeoutMs"].as_u64().unwrap()));
    let push = format!(
        r#"{{"queue":{},"messages":[{{"payload":{{"id":{},"data":{payload}}}}}]}}"#,
        request["replyTo"], request["id"]
    );
    queue.post_raw("/api/v1/ephemeral/push", push.as_bytes()).expect(201);
    assert_eq!(client.read().text(), format!(r#"{{"payload":{payload}}}"#));
}

#[test]
fn reply_determines_the_response() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue("service");
    let mut client = broker.client();
    for (fields, status, expected) in [
        (json!({"unknown": 1, "error": null}), 200, json!({"payload": null})),
        (json!({"error": "no"}), 502, json!({"error": "no", "code": "handler_error"})),
        (
            json!({"error": "no", "code": "owner_moved", "data": [1]}),
            502,
            json!({"error": "no", "code": "handler_error", "handlerCode": "owner_moved", "data": [1]}),
        ),
    ] {
        send(&mut client, &queue, json!({"payload": null}));
        reply(&broker, &receive(&queue), fields);
        assert_eq!(client.read().expect(status), expected);
    }
}

#[test]
fn first_valid_reply_wins() {
    each_setup(|broker| {
        let queue = broker.queue("service");
        let mut client = broker.client();
        send(&mut client, &queue, json!({"payload": 1}));
        let request = receive(&queue);
        let envelope = |fields| reply_envelope(&request, fields);
        let address = address(broker, &request);
        address.push(&[
            json!("text"),
            json!([request["id"], 0, null, null, null, null]),
            json!({"data": 0}),
            envelope(json!({"id": "another call", "data": 0})),
            envelope(json!({"error": 0})),
            envelope(json!({"error": "no", "code": 0})),
            envelope(json!({"bytes": "not base64"})),
            envelope(json!({"bytes": "AA==", "data": 0})),
            envelope(json!({"headers": {"a": 0}})),
        ]);
        address.push(&[json!(0), envelope(json!({"data": 1})), envelope(json!({"data": 2}))]);
        assert_eq!(client.read().expect(200), json!({"payload": 1}));
    });
}

#[test]
fn pipelined_calls_wait_concurrently_and_respond_in_order() {
    each_setup(|broker| {
        let queue = broker.queue("service");
        let mut client = broker.client();
        let payloads = [1, 400_000, 2].map(|bytes| json!("x".repeat(bytes)));
        for payload in &payloads {
            send(&mut client, &queue, json!({"payload": payload}));
        }
        client.send("GET", "/health", None);
        for request in payloads.each_ref().map(|_| receive(&queue)).iter().rev() {
            reply(broker, request, json!({"data": request["data"]}));
        }
        for payload in &payloads {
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
    echo(&broker, &queue);
    assert_eq!(client.read().expect(200), json!({"payload": 1}));
    assert!(client.is_closed());
}
