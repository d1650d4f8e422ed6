//! The handshake, WebSocket framing, ids and invalid frames.

use std::assert_matches;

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
        assert_matches!(response.status, 400 | 426, "{omitted}: {response:?}");
        assert!(response.json()["code"].is_string());
    }
    let older = valid.iter().fold(broker.plain_client(), |client, &(name, value)| {
        client.with_header(name, if value == "13" { "8" } else { value })
    });
    let response = { older }.get(SESSION_PATH);
    response.assert_error(400, "websocket_required");
    assert_eq!(response.header("sec-websocket-version"), Some("13"));
}

#[test]
fn other_versions_are_rejected_with_the_remedy() {
    let broker = crate::support::shared(BrokerBuilder::any());
    for fields in [
        json!({"id": 1}),
        // What the libraries of version 0.2 send.
        json!({"id": "connect"}),
        json!({"id": 1, "version": 1}),
        json!({"id": 1, "version": "2"}),
        json!({"id": 1, "version": 3, "futureField": true}),
    ] {
        let mut session = Session::open(broker.plain_client());
        session.send(json!([with(json!({"op": "connect"}), fields), {"op": "ping", "id": 2}]));
        let result = session.next("result");
        assert_eq!(json!([result["status"], result["code"]]), json!([400, "unsupported_version"]));
        assert!(result["error"].as_str().unwrap().contains("version 2"), "{result}");
        assert_eq!(session.try_take(|_| true), Err(End::Closed(1008)));
    }
}

#[test]
fn frames_may_follow_connect_at_once() {
    each_setup(|broker| {
        let queue = broker.queue("eager");
        let mut session = Session::open(broker.client());
        let serve = with(serve_frame(&queue.name), json!({"id": 2}));
        let first = json!([with(connect_frame(), json!({"id": 1})), serve]);
        let call = Frame::call(&queue.name, "x".repeat(50_000));
        session.send_raw(
            &[raw_frame(TEXT, first.to_string()), raw_frame(BINARY, call.encode())].concat(),
        );
        let connected = session.result(&json!(1));
        assert_eq!(connected["maxMessageBytes"], 64 * MIB, "{connected}");
        assert!(session.next_call().payload == call.payload);
    });
}

#[test]
fn results_repeat_the_id_and_a_frame_without_one_reports_only_failure() {
    each_setup(|broker| {
        let mut session = broker.session();
        for id in [0, u32::MAX] {
            session.expect(200, json!({"op": "ping", "id": id}));
        }
        session.send(json!({"op": "ping"}));
        session.send(json!({"op": "renew"}));
        assert_eq!(session.result(&Value::Null)["status"], 400);
        session.send(json!([]));
        session.send_data([]);
        session.assert_idle();
    });
}

#[test]
fn invalid_frames_get_400_and_change_nothing() {
    each_setup(|broker| {
        let queue = broker.queue("invalid");
        let mut session = broker.session();
        let other = broker.queue("other").name.clone();
        let taken = [session.subscribe(&other, json!({})), session.serve(&other, json!({}))];
        let watch = json!({"op": "watch", "queue": queue.name});
        let [subscribe, serve] = [subscribe_frame(&queue.name), serve_frame(&queue.name)];
        let names =
            json!([{"queue": ""}, {"queue": 1}, {"queue": null}, {"queue": "x".repeat(600)}]);
        let member_ids = json!([{"id": 0}, {"id": taken[0]}, {"id": taken[1]}]);
        let changes = [
            (&watch, json!([{"op": "push"}, {"op": "publish"}, {"op": null}, {"op": 1}])),
            (&watch, names.clone()),
            (&watch, member_ids.clone()),
            (&watch, json!([{"credit": -1}, {"label": 1}])),
            (&subscribe, names.clone()),
            (&subscribe, member_ids.clone()),
            (&subscribe, json!([{"credit": -1}, {"credit": 0.5}, {"autoAck": true}])),
            (&subscribe, json!([{"group": "g"}, {"partition": "p"}])),
            (&serve, names),
            (&serve, member_ids),
            (&serve, json!([{"slots": 0}, {"slots": 65_537}, {"slots": null}, {"busy": 65_537}])),
            (
                &serve,
                json!([{"broadcast": ""}, {"broadcast": "x".repeat(65)}, {"broadcast": true}]),
            ),
            (
                &json!({}),
                json!([{}, {"op": "unsubscribe"}, {"op": "unserve"}, {"op": "renew"}, connect_frame()]),
            ),
        ];
        for (frame, variants) in changes {
            for fields in variants.as_array().unwrap() {
                let frame = with(frame.clone(), fields.clone());
                let result = session.execute(frame.clone());
                assert_eq!(result["status"], 400, "{frame} => {result}");
                assert!(result["code"].is_string() && result["error"].is_string(), "{result}");
            }
        }
        let ids = [json!(-1), json!(0.5), json!(1_u64 << 32), json!("1"), json!([])];
        let frames = ids.map(|id| with(serve.clone(), json!({"id": id})));
        for frame in frames.into_iter().chain([subscribe, serve, json!(1), json!([]), Value::Null])
        {
            session.send(json!([frame]));
            assert_eq!(session.result(&Value::Null)["status"], 400, "{frame}");
        }
        session.assert_idle();
        assert_eq!(queue.row(), None);
    });
}

#[test]
fn invalid_publish_fails_alone() {
    each_setup(|broker| {
        let queue = broker.queue("invalid");
        let mut session = broker.session();
        let subscription = session.subscribe(&queue.name, credit(99));
        let valid = Frame::publish(&queue.name, 1);
        let text = |text: &[u8]| Frame::publish_text(&queue.name, text);
        let ids = session.call_all([
            text(b""),
            text(b"1 2"),
            text(b"\"\xff\""),
            text(&[[b'['; 200], [b']'; 200]].concat()),
            // This is checked on another thread.
            text(&vec![b'['; MIB / 2]),
            valid.clone().with_bytes("1"),
            valid.clone().with_headers("{}"),
            valid.clone().with_flags(WAIT),
            Frame::publish("", 1),
            Frame::publish(&"x".repeat(600), 1),
        ]);
        for id in ids {
            session.outcome(id).expect_failure(400, "ephemeral_bad_request");
        }
        session.publish(&queue.name, 2);
        assert_eq!(session.payloads(subscription, 1), [2]);
        session.assert_idle();
    });
}

#[test]
fn invalid_frame_does_not_affect_the_others_of_its_message() {
    each_setup(|broker| {
        let queue = broker.queue("mixed");
        let mut session = broker.session();
        let serve = |id| with(serve_frame(&queue.name), json!({"id": id}));
        session.send(json!([serve(1), {"op": "serve", "id": 2, "queue": 7}, serve(3)]));
        assert_eq!(
            [1, 2, 3].map(|id| session.result(&json!(id))["status"].take()),
            [200, 400, 200]
        );
    });
}

#[test]
fn messages_may_be_fragmented_and_split_anywhere() {
    each_setup(|broker| {
        let queue = broker.queue("fragments");
        let mut session = broker.session();
        session.serve(&queue.name, json!({"slots": 9}));
        for (opcode, repeat, fragment_bytes, write_bytes) in
            [(1, 3, 1, 1), (2, 3, 999, 3), (1, 9_000, 125, 7_001), (2, 200_000, 65_537, 50_000)]
        {
            let text = "é😀".repeat(repeat);
            let message = if opcode == 1 {
                json!({"op": "renew", "id": 1, "token": text}).to_string().into_bytes()
            } else {
                Frame { id: repeat as u32, ..Frame::call(&queue.name, &*text) }.encode()
            };
            let mut bytes = raw_frame(opcode, "");
            for fragment in message.chunks(fragment_bytes) {
                bytes.extend(raw_frame(0, fragment));
                bytes.extend(raw_frame(0x8a, "unsolicited pong"));
            }
            bytes.extend(raw_frame(0x80, ""));
            bytes.chunks(write_bytes).for_each(|bytes| session.send_raw(bytes));
            if opcode == 1 {
                assert_eq!(session.result(&json!(1))["status"], 200);
            } else {
                assert!(session.next_call().json() == text);
            }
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
        let subscription = session.subscribe(&queue.name, credit(1));
        session.call(Frame::publish_text(&queue.name, payload));
        assert_eq!(session.next_message(subscription).payload, payload.as_bytes());
    });
}

#[test]
fn large_messages_reach_each_subscriber_also_over_tls() {
    let certificate = Certificate::new();
    each_driver(|builder| {
        for builder in [builder.clone(), builder.with_tls(&certificate)] {
            let broker = builder.start();
            let mut sessions = [(); 2].map(|()| broker.session());
            let members = sessions.each_mut().map(|session| session.subscribe_many("q", 9, 2));
            // The largest does not fit into the buffers of a socket.
            let sizes = [1, 16_400, 3 * MIB, 2, 70_000];
            let publishes = sizes.map(|bytes| {
                let text = format!("\"{}\"", &"0123456".repeat(bytes / 7 + 1)[..bytes]);
                Frame::publish_text("q", text)
            });
            let ids = sessions[0].call_all(publishes.clone());
            sessions[0].expect_published(ids);
            for (mut session, members) in sessions.into_iter().zip(members) {
                for member in members {
                    assert!(
                        publishes
                            .iter()
                            .all(|it| session.next_message(member).payload == it.payload)
                    );
                }
                session.assert_idle();
                session.close();
            }
            wait_until_released(&broker);
        }
    });
}
