//! The handshake, WebSocket framing, ids and invalid frames.

use tungstenite::Message;

use super::*;
use crate::support::session::SESSION_PATH;
use crate::support::tls::Certificate;

#[test]
fn invalid_handshakes_get_an_http_error() {
    let broker = crate::support::shared(BrokerBuilder::any());
    let valid = [
        ("connection", "keep-alive, Upgrade"),
        ("upgrade", "WebSocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA=="),
        ("sec-websocket-extensions", "permessage-deflate"),
    ];
    let send = |omitted| {
        let headers = valid.iter().filter(|(name, _)| *name != omitted);
        let mut client = headers
            .fold(broker.plain_client(), |client, (name, value)| client.with_header(name, value));
        client.get(SESSION_PATH)
    };
    let response = send("");
    assert_eq!((response.status, response.header("sec-websocket-extensions")), (101, None));
    for (omitted, _) in &valid[1..4] {
        let response = send(omitted);
        assert!(matches!(response.status, 400 | 426), "{omitted}: {response:?}");
        assert!(response.json()["code"].is_string());
    }
}

#[test]
fn frames_may_follow_connect_at_once() {
    each_setup(|broker| {
        let queue = broker.queue("eager");
        let mut session = Session::open(broker.client());
        let subscribe = json!({"op": "subscribe", "id": 2, "queue": queue.name, "credit": 2});
        let first = json!([{"op": "connect", "id": 1}, subscribe, push(&queue.name, 1)]);
        session.send_raw(
            &[raw_frame(TEXT, first.to_string()), large_push(3, &queue.name, 50_000)].concat(),
        );
        let connected = session.result(&json!(1));
        assert_eq!(connected["maxMessageBytes"], 64 * MIB, "{connected}");
        assert_eq!(session.payloads(2, 2)[0], 1);
    });
}

#[test]
fn results_repeat_the_id_unless_a_quiet_frame_succeeds() {
    each_setup(|broker| {
        let queue = broker.queue("ids");
        queue.configure(json!({"maxLength": 2}));
        let mut session = broker.session();
        for id in
            [json!(0), json!((1_u64 << 53) - 1), json!(""), json!("\"é\n"), json!("x".repeat(128))]
        {
            session.expect(200, json!({"op": "ping", "id": id}));
        }
        let quiet = |id| with(push(&queue.name, 1), json!({"id": id, "quiet": true}));
        session.send(json!([
            push(&queue.name, 1),
            quiet("stored"),
            quiet("full"),
            push(&queue.name, 1)
        ]));
        for id in [json!("full"), Value::Null] {
            let result = session.result(&id);
            assert_eq!(
                json!([result["status"], result["code"], result["queue"]]),
                json!([429, "queue_full", queue.name])
            );
        }
        session.send(json!([]));
        session.assert_idle();
    });
}

#[test]
fn invalid_frames_get_400_and_change_nothing() {
    each_setup(|broker| {
        let queue = broker.queue("invalid");
        let mut session = broker.session();
        let taken = session.subscribe(&broker.queue("other").name, json!({}));
        let valid_push = push(&queue.name, 1);
        let subscribe = json!({"op": "subscribe", "queue": queue.name});
        let changes = [
            (&valid_push, json!([{"op": "pop"}, {"op": null}, {"op": 1}, {"quiet": "yes"}])),
            (&valid_push, json!([{"queue": ""}, {"queue": 1}, {"queue": "x".repeat(600)}])),
            (&valid_push, json!([{"ttlMs": -1}, {"partition": []}, {"messages": [{}]}])),
            (&subscribe, json!([{"id": "text"}, {"id": taken}, {"queue": null}, {"group": 1}])),
            (&subscribe, json!([{"credit": -1}, {"credit": 0.5}, {"autoAck": "yes"}])),
            (&json!({"op": "push"}), json!([{"queue": queue.name}, {"payload": 1}])),
            (&json!({"op": "ack", "queue": queue.name}), json!([{}, {"acks": [{}]}])),
            (
                &json!({"op": "credit"}),
                json!([{"credit": 1}, {"subscription": taken, "credit": -1}]),
            ),
            (&json!({}), json!([{}, {"op": "unsubscribe"}, {"op": "renew"}, {"op": "connect"}])),
        ];
        for (frame, variants) in changes {
            for fields in variants.as_array().unwrap() {
                let frame = with(frame.clone(), fields.clone());
                let result = session.call(frame.clone());
                assert_eq!(result["status"], 400, "{frame} => {result}");
                assert!(result["code"].is_string() && result["error"].is_string(), "{result}");
            }
        }
        let ids = [json!(-1), json!(0.5), json!(1_u64 << 53), json!("x".repeat(129)), json!([])];
        let frames = ids.map(|id| with(valid_push.clone(), json!({"id": id})));
        for frame in frames.into_iter().chain([subscribe, json!(1), json!([]), Value::Null]) {
            session.send(json!([frame]));
            assert_eq!(session.result(&Value::Null)["status"], 400, "{frame}");
        }
        session.assert_idle();
        assert_eq!(queue.row(), None);
    });
}

#[test]
fn invalid_frame_does_not_affect_the_others_of_its_message() {
    each_setup(|broker| {
        let queue = broker.queue("mixed");
        let mut session = broker.session();
        let last = with(push(&queue.name, 2), json!({"id": 2}));
        session.send(json!([push(&queue.name, 1), {"op": "push", "id": 1, "queue": 7}, last]));
        assert_eq!([1, 2].map(|id| session.result(&json!(id))["status"].take()), [400, 201]);
        assert_eq!(queue.pop_payloads("batch=9"), [1, 2]);
    });
}

#[test]
fn messages_may_be_binary_fragmented_and_split_anywhere() {
    each_setup(|broker| {
        let queue = broker.queue("fragments");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, auto_ack(99));
        for (opcode, repeat, fragment_bytes, write_bytes) in
            [(1, 3, 1, 1), (2, 3, 999, 3), (1, 9_000, 125, 7_001), (2, 200_000, 65_537, 50_000)]
        {
            let payload = "é😀".repeat(repeat);
            let text = push(&queue.name, &*payload).to_string();
            let mut bytes = raw_frame(opcode, "");
            for fragment in text.as_bytes().chunks(fragment_bytes) {
                bytes.extend(raw_frame(0, fragment));
                bytes.extend(raw_frame(0x8a, "unsolicited pong"));
            }
            bytes.extend(raw_frame(0x80, ""));
            bytes.chunks(write_bytes).for_each(|bytes| session.send_raw(bytes));
            assert!(session.payloads(subscription, 1) == [payload]);
        }

        session
            .send_raw(&[raw_frame(1, "["), raw_frame(0x89, "data"), raw_frame(0x80, "]")].concat());
        let pong = std::iter::repeat_with(|| session.read_message().unwrap()).flatten().next();
        assert_eq!(pong, Some(Message::Pong("data".into())));
    });
}

#[test]
fn payloads_are_not_reencoded() {
    each_setup(|broker| {
        let queue = broker.queue("verbatim");
        let payload = r#"{"b": 1.50, "a":"\u00e9", "b":123456789012345678901234567890}"#;
        let mut session = broker.session();
        session.subscribe(&queue.name, auto_ack(1));
        for name in [queue.name.clone(), session.reply_to.clone()] {
            session.send_raw(&raw_frame(
                TEXT,
                format!(r#" {{"payload":{payload},"queue":"{name}","op":"push"}} "#),
            ));
            let message =
                std::iter::repeat_with(|| session.read_message().unwrap()).flatten().next();
            assert!(message.unwrap().to_text().unwrap().contains(payload));
        }
    });
}

#[test]
fn sessions_work_over_tls() {
    let certificate = Certificate::new();
    each_driver(|builder| {
        let broker = builder.with_tls(&certificate).start();
        let mut session = broker.session();
        let subscription = session.subscribe("q", auto_ack(9));
        for bytes in [1, 3 * MIB] {
            session.send_raw(&large_push(1, "q", bytes));
            session.send_raw(&large_push(2, &session.reply_to, bytes));
            assert!(session.payloads(subscription, 1) == ["x".repeat(bytes)]);
            assert!(session.reply() == "x".repeat(bytes));
        }
        session.close();
    });
}
