//! The libraries' side of the session protocol, checked by a scripted broker.

use std::io::{Read, Write};

use tungstenite::Message;
use tungstenite::protocol::frame::Frame;
use tungstenite::protocol::frame::coding::{Data, OpCode};

use super::fake_broker::*;
use super::*;
use crate::support::session::with;

#[test]
#[ignore = "needs python, node"]
fn calls_share_messages_within_the_limits() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let options = json!({"urls": [fake.url], "tenant": "acme"});
        let mut client = Driver::new(language, options);
        // The last ten need several messages together.
        let lengths = (0..1210).map(|index| if index < 1200 { 1 } else { MAX_MESSAGE_BYTES / 3 });
        let payloads = Vec::from_iter(lengths.map(|length| "x".repeat(length)));
        let mut requests = vec![command("request", "q", "x".repeat(MAX_MESSAGE_BYTES))];
        requests.extend(payloads.iter().map(|data| command("request", "q", data)));
        // Together, because the client's timeout for connecting starts with the first request.
        let mut tags = client.start_all(requests);
        let oversized = tags.remove(0);
        let (mut session, connect) = fake.accept();
        assert_eq!([&connect["tenant"], &connect["version"]], [&json!("acme"), &json!(2)]);
        for _ in &tags {
            let call = session.expect("call");
            session.echo(&call);
        }
        assert!(session.messages < tags.len() / 4, "{} messages", session.messages);
        assert_eq!(client.wait(oversized), "body_too_large");
        for (tag, data) in tags.into_iter().zip(payloads) {
            assert!(client.wait(tag) == data);
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn worker_ignores_unknown_frames_and_registers_again_when_ended() {
    each_fake(|fake, client| {
        let (mut session, serve) = FakeSession::start_service(fake, client);
        session.send(json!({"op": "from_a_later_version", "messages": 1}));
        session.assign(&serve, 7, json!([1]));
        let reply = session.expect("reply");
        assert_eq!([&reply["id"], &reply["member"]], [&json!(7), &serve["id"]]);
        assert_eq!(reply["payload"], json!([1]));

        session.send(json!({"op": "ended", "member": serve["id"], "status": 403,
            "code": "feature_gated", "error": "no grant"}));
        assert_eq!(session.accept("serve")["queue"], "q");
    });
}

#[test]
#[ignore = "needs python, node"]
fn limit_holds_while_a_worker_moves_to_another_broker() {
    each_fake(|fake, client| {
        let (mut old, first) = FakeSession::start_service(fake, client);
        old.assign(&first, 0, "block");
        old.send(json!({"op": "reconnect"}));
        let (mut new, _) = fake.accept();
        let second = new.accept("serve");
        assert_eq!([&second["slots"], &second["busy"]], [1; 2]);
        assert_eq!([&first["resumed"], &second["resumed"]], [&Value::Null; 2]);
        let unserve = old.expect("unserve");
        old.confirm(&unserve);

        // Both brokers can count the same slot as free.
        new.assign(&second, 0, json!({"job": 1}));
        new.assign(&second, 1, json!({"job": 2}));
        new.send_data(json!({"op": "cancel", "id": 0, "member": second["id"]}));
        assert_eq!(new.expect("failure")["id"], 0);
        assert_eq!(events(client, "job "), [""; 0]);

        client.run("release", "", ());
        assert_eq!(old.expect("reply")["payload"], "block");
        let mut frames = [(); 2].map(|()| new.receive().unwrap());
        frames.sort_by_key(|frame| frame["op"].to_string());
        let [credit, reply] = frames;
        assert_eq!([&credit["op"], &credit["value"]], [&json!("credit"), &json!(1)]);
        assert_eq!(credit["member"], second["id"]);
        assert_eq!(reply["payload"], json!({"job": 2}));
        assert_eq!(old.receive(), None);
    });
}

#[test]
#[ignore = "needs python, node"]
fn token_is_also_renewed_in_a_session_that_only_finishes_its_calls() {
    each_fake(|fake, client| {
        let (mut old, serve) = FakeSession::start_service(fake, client);
        old.assign(&serve, 0, "block");
        old.send(json!({"op": "reconnect"}));
        let (mut new, _) = fake.accept();
        new.accept("serve");
        client.run("token", "", "second");
        assert_eq!([&old.expect("renew")["token"], &new.expect("renew")["token"]], ["second"; 2]);
    });
}

#[test]
#[ignore = "needs python, node"]
fn undecodable_frame_fails_only_its_own_call() {
    let faults = [
        json!({"raw": "{"}),
        json!({"raw": ""}),
        json!({"payload": 1, "headers": "["}),
        json!({"payload": 1, "headers": r#"{"a":1}"#}),
    ];
    each_fake(|fake, client| {
        let (mut session, serve) = FakeSession::start_service(fake, client);
        for mut frame in faults.clone() {
            let tag = client.start(command("request", "other", 1).headers(json!({})));
            frame["op"] = "reply".into();
            frame["id"] = session.expect("call")["id"].take();
            session.send_data(frame.clone());
            assert_eq!(client.wait(tag), "invalid", "{frame}");

            frame["op"] = "call".into();
            frame["member"] = serve["id"].clone();
            frame["value"] = 60_000.into();
            session.send_data(frame.clone());
            assert_eq!(session.expect("error")["id"], frame["id"]);
        }
        session.assign(&serve, 0, 2);
        assert_eq!(session.expect("reply")["payload"], 2);
    });
}

#[test]
#[ignore = "needs python, node"]
fn oversized_reply_becomes_an_error() {
    each_fake(|fake, client| {
        let (mut session, serve) = FakeSession::start_service(fake, client);
        session.assign(&serve, 0, "x".repeat(MAX_MESSAGE_BYTES));
        let error = session.expect("error");
        assert!(error["payload"]["error"].as_str().unwrap().contains("body_too_large"), "{error}");
    });
}

#[test]
#[ignore = "needs python, node"]
fn fragmented_message_is_joined_and_a_ping_inside_it_is_answered() {
    each_fake(|fake, client| {
        let data = "0123456789".repeat(15_000);
        let tag = client.start(command("request", "q", &data));
        let (mut session, _) = fake.accept();
        let id = session.expect("call")["id"].take();
        let reply = encode(&json!({"op": "reply", "id": id, "payload": data}));
        for (fragment, kind, is_final) in [
            (&reply[..5], Data::Binary, false),
            (&[], Data::Continue, false),
            (&reply[5..100_001], Data::Continue, false),
            (&reply[100_001..], Data::Continue, true),
        ] {
            session.socket.send(Message::Ping("abc".into())).unwrap();
            let frame = Frame::message(fragment.to_vec(), OpCode::Data(kind), is_final);
            session.socket.send(Message::Frame(frame)).unwrap();
        }
        assert!(client.wait(tag) == data);
        while session.socket.read().unwrap() != Message::Pong("abc".into()) {}
    });
}

#[test]
#[ignore = "needs python, node"]
fn cancelled_call_keeps_its_id_and_its_late_reply_is_ignored() {
    each_fake(|fake, client| {
        let cancelled = client.start(command("request", "q", 1));
        let (mut session, _) = fake.accept();
        let first = session.expect("call");
        client.run("cancel", "", cancelled);
        assert_eq!(session.expect("cancel")["id"], first["id"]);
        let tag = client.start(command("request", "q", 2));
        let second = session.expect("call");
        session.echo(&first);
        session.echo(&second);
        assert_eq!(client.wait(tag), 2);
    });
}

#[test]
#[ignore = "needs python, node"]
fn overloaded_call_is_resubmitted_when_half_of_the_others_have_ended() {
    each_fake(|fake, client| {
        let tags = client.start_all((0..200).map(|number| command("request", "q", number)));
        let (mut session, _) = fake.accept();
        let calls = Vec::from_iter(tags.iter().map(|_| session.expect("call")));
        session.fail(&calls[199], 429, "overloaded");
        // This outlasts the first backoff.
        client.call(command("request", "q", "new").timeout_ms(200));
        client.start(command("publish", "other", ()));
        let frames = std::iter::from_fn(|| session.receive());
        let mut earlier = frames.take_while(|frame| frame["op"] != "publish");
        assert!(earlier.all(|frame| frame["payload"] != calls[199]["payload"]));
        calls[..110].iter().for_each(|call| session.echo(call));
        assert_eq!(session.expect("call")["payload"], calls[199]["payload"]);
    });
}

#[test]
#[ignore = "needs python, node"]
fn broker_of_another_version_is_reported() {
    let (code, error) =
        ("unsupported_version", "this broker speaks version 3; use the same release");
    each_fake(|fake, client| {
        for op in ["request", "serve"] {
            let tag = client.start(command(op, "q", 1));
            let (mut session, connect) = fake.accept_socket();
            session.send(json!({"op": "result", "id": connect["id"], "status": 400,
                "code": code, "error": error}));
            let (code, message) = client.outcome(tag).unwrap_err();
            assert_eq!(code, "unsupported_version");
            assert!(message.contains("release"), "{message}");
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn adjacent_gaps_merge_and_closing_keeps_the_last_deliveries() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let mut client = Driver::new(language, json!({"urls": [fake.url]}));
        let (mut session, subscribe) = FakeSession::start_subscriber(&fake, &mut client);
        let gap = json!({"op": "gap", "member": subscribe["id"]});
        for payload in [1, 2] {
            session.send_data(gap.clone());
            session.send_data(gap.clone());
            session.deliver(&subscribe, payload);
        }
        session.send_data(gap.clone());
        session.synchronize(&mut client);
        assert_eq!(read(&mut client, "q", 5), json!(["gap", 1, "gap", 2, "gap"]));

        // A gap that has been read does not cover a later one.
        session.send_data(gap);
        let closing = client.start(command("close", "q", ()));
        let unsubscribe = session.expect("unsubscribe");
        session.deliver(&subscribe, 3);
        session.confirm(&unsubscribe);
        client.outcome(closing).unwrap();
        assert_eq!(read(&mut client, "q", 3), json!(["gap", 3, "$end"]));
    });
}

#[test]
#[ignore = "needs python, node"]
fn gap_separates_the_messages_of_two_sessions() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let mut client = Driver::new(language, json!({"urls": [fake.url]}));
        let (mut old, first) = FakeSession::start_subscriber(&fake, &mut client);
        // These calls keep the old session open.
        let calls = client.start_all([(); 2].map(|()| command("request", "other", "old")));
        let sent = [(); 2].map(|()| old.expect("call"));
        old.deliver(&first, 1);
        old.send(json!({"op": "reconnect"}));
        let (mut new, _) = fake.accept();
        let second = new.expect("subscribe");
        assert_eq!(second["label"], "ada");

        // A cache that was cleared and refilled now could still miss a change.
        assert_eq!(client.run("next", "q", ()), 1);
        let gap = client.start(command("next", "q", ()));
        new.synchronize(&mut client);
        assert!(!client.has_finished(gap), "{language:?}");
        // The new subscriber can already be registered, and then receives this message too.
        old.deliver(&first, 3);
        old.echo(&sent[0]);
        assert_eq!(client.wait(calls[0]), "old");
        new.confirm(&second);
        assert_eq!(client.wait(gap), "gap");

        old.deliver(&first, 2);
        old.echo(&sent[1]);
        assert_eq!(client.wait(calls[1]), "old");
        new.deliver(&second, 3);
        assert_eq!(client.run("next", "q", ()), 3);
    });
}

#[test]
#[ignore = "needs python, node"]
fn broadcast_is_resubmitted_only_if_it_was_rejected_as_a_whole() {
    each_fake(|fake, client| {
        let tag = client.start(command("requestMany", "q", 1).headers(json!({"a": "b"})));
        let (mut session, _) = fake.accept();
        let call = session.expect_resubmitted("call");
        assert_eq!(call["flags"], JSON | BROADCAST);
        assert_eq!(call["headers"], json!({"a": "b"}));
        let part =
            |call: &Value| json!({"op": "reply", "id": call["id"], "flags": PART, "payload": 2});
        session.send_data(part(&call));
        session.send_data(json!({"op": "recipients", "id": call["id"], "value": 2}));
        session.send_data(part(&call));
        session.send_data(json!({"op": "end", "id": call["id"]}));
        assert_eq!(client.wait(tag), json!({"replies": [2, 2], "error": null, "missing": null}));

        for is_closed in [false, true] {
            let tag = client.start(command("requestMany", "q", 2));
            let call = session.expect("call");
            session.send_data(json!({"op": "recipients", "id": call["id"], "value": 2}));
            session.send_data(part(&call));
            if is_closed {
                session.socket.close(None).unwrap();
            } else {
                session.fail(&call, 503, "owner_moved");
            }
            let outcome = client.wait(tag);
            assert_eq!(outcome["replies"], json!([2]));
            assert!(outcome["error"].is_string(), "{outcome}");
            assert!(!is_closed || outcome["error"] == "outcome_unknown", "{outcome}");
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn only_calls_and_publishes_that_were_not_executed_are_resubmitted() {
    each_fake(|fake, client| {
        let tag = client.start(command("request", "q", 1));
        let (mut session, _) = fake.accept();
        let call = session.expect_resubmitted("call");
        session.echo(&call);
        assert_eq!(client.wait(tag), 1);

        let tag = client.start(command("publish", "q", 2));
        let publish = session.expect_resubmitted("publish");
        assert_eq!([&publish["payload"], &publish["flags"]], [2, JSON | TTL]);
        assert!((1..=60_200).contains(&publish["value"].as_u64().unwrap()), "{publish}");
        session.confirm(&publish);
        assert_eq!(client.outcome(tag), Ok(Value::Null));

        for (status, code) in [
            (504, "timeout"),
            (503, "outcome_unknown"),
            (503, "worker_lost"),
            (503, "reply_dropped"),
            (503, "call_dropped"),
            (429, "service_overloaded"),
            (503, "recipients_unknown"),
            (503, "from_the_future"),
        ] {
            for (op, frame) in
                [("request", "call"), ("publish", "publish"), ("requestMany", "call")]
            {
                let tag = client.start(command(op, "q", 1));
                let call = session.expect(frame);
                session.fail(&call, status, code);
                let outcome = client.wait(tag);
                assert_eq!(outcome.get("error").unwrap_or(&outcome), code, "{op}");
            }
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn worker_reports_that_it_resumes_only_if_its_session_has_ended() {
    each_fake(|fake, client| {
        let (lost, _) = FakeSession::start_service(fake, client);
        drop(lost);
        // An attempt that gets no result does not use up the flag.
        assert_eq!(fake.accept().0.expect("serve")["resumed"], true);
        let (mut stopping, _) = fake.accept();
        assert_eq!(stopping.accept("serve")["resumed"], true);

        stopping.synchronize(client);
        stopping.send(json!({"op": "reconnect"}));
        let (mut alone, _) = fake.accept();
        let serve = alone.accept("serve");
        assert_eq!(serve["resumed"], Value::Null);

        // A single broker ends its workers when it stops, so all of them return after its restart.
        alone.synchronize(client);
        alone.send(json!({"op": "reconnect"}));
        alone.send(json!({"op": "ended", "member": serve["id"], "status": 503,
            "code": "ephemeral_unavailable", "error": "stopping"}));
        drop(alone);
        drop(fake.accept_socket());
        assert_eq!(fake.accept().0.expect("serve")["resumed"], true);
    });
}

#[test]
#[ignore = "needs python, node"]
fn undecodable_messages_are_reported_and_return_their_credit() {
    each_fake(|fake, client| {
        let (mut session, subscribe) = FakeSession::start_subscriber(fake, client);
        let credit = subscribe["credit"].as_u64().unwrap() as usize;
        session.deliver(&subscribe, "[".repeat(5000));
        (1..credit).for_each(|_| session.deliver(&subscribe, "{"));
        let reads = client.start_all((0..credit).map(|_| command("next", "q", ())));
        assert_eq!(session.expect("credit")["member"], subscribe["id"]);
        for item in reads.into_iter().map(|tag| client.wait(tag)) {
            assert!(item == "gap" || item == "invalid", "{item}");
        }
        session.deliver(&subscribe, 1);
        assert_eq!(client.run("next", "q", ()), 1);
    });
}

#[test]
#[ignore = "needs python, node"]
fn request_returned_by_a_stopping_broker_is_resubmitted_to_the_next() {
    let broker = broker();
    each_language(|language| {
        let (fake, queue) = (FakeBroker::start(), broker.queue("echo"));
        let mut client = Driver::new(language, json!({"urls": [fake.url, broker.url()]}));
        let tag = client.start(request(&queue, 1));
        let (mut session, _) = fake.accept();
        let call = session.expect("call");
        session.send(json!({"op": "reconnect"}));
        session.fail(&call, 503, "owner_moved");
        echo(&queue);
        assert_eq!(client.wait(tag), 1);
    });
}

#[test]
#[ignore = "needs python, node"]
fn deadline_of_a_handler_is_the_time_that_its_call_has_left() {
    each_fake(|fake, client| {
        let (mut session, serve) = FakeSession::start_service(fake, client);
        session.assign(&serve, 0, "deadline");
        let left_ms = session.expect("reply")["payload"].as_f64().unwrap();
        assert!((40_000.0..=100_001.0).contains(&left_ms), "{left_ms}");
    });
}

#[test]
#[ignore = "needs python, node"]
fn closing_does_not_wait_for_a_broker_that_ignores_it() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let mut client = Driver::new(language, json!({"urls": [fake.url]}));
        let _session = FakeSession::start_service(&fake, &mut client);
        let closing = client.start(command("close", "q", ()).timeout_ms(100));
        client.outcome(closing).unwrap();
    });
}

#[test]
#[ignore = "needs python, node"]
fn calls_in_progress_finish_on_a_stopping_broker() {
    let broker = broker();
    each_language(|language| {
        let (fake, queue) = (FakeBroker::start(), broker.queue("echo"));
        let mut client = Driver::new(language, json!({"urls": [fake.url, broker.url()]}));
        let serving = client.start(command("serve", &queue.name, 1));
        let (mut session, _) = fake.accept();
        session.accept("serve");
        client.outcome(serving).unwrap();
        let tag = client.start(request(&queue, "old"));
        let call = session.expect("call");
        session.send(json!({"op": "reconnect"}));
        eventually_within(DEADLINE, "the worker has moved", || queue.row().is_some());
        assert_eq!(client.call(request(&queue, "new")), "new");
        session.echo(&call);
        assert_eq!(client.wait(tag), "old");
        while let Some(frame) = session.receive() {
            assert_ne!(frame["op"], "call");
            if frame["op"] == "unserve" {
                session.confirm(&frame);
            }
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn idle_worker_leaves_a_stopping_broker_that_has_ended_it() {
    each_fake(|fake, client| {
        let (mut session, serve) = FakeSession::start_service(fake, client);
        session.send(json!({"op": "reconnect"}));
        let (member, code) = (&serve["id"], "ephemeral_unavailable");
        let error = json!({"status": 503, "code": code, "error": "stopping"});
        session.send(with(json!({"op": "ended", "member": member}), error));
        while let Some(frame) = session.receive() {
            session.confirm(&frame);
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn call_is_sent_to_the_first_broker_that_opens_a_session() {
    let broker = broker();
    each_language(|language| {
        for status in [200, 404, 502] {
            let (fake, queue) = (FakeBroker::start(), broker.queue("echo"));
            let urls = ["http://broker..example", &fake.url, &broker.url()];
            let mut client = Driver::new(language, json!({"urls": urls}));
            let tag = client.start(request(&queue, 1));
            let mut stream = fake.accept_connection();
            assert!(stream.read(&mut [0; 4096]).unwrap() > 0);
            write!(stream, "HTTP/1.1 {status} No\r\ncontent-length: 6\r\n\r\n<html>").unwrap();
            echo(&queue);
            assert_eq!(client.wait(tag), 1);
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn broker_of_another_version_is_skipped() {
    let broker = broker();
    each_language(|language| {
        let (fake, queue) = (FakeBroker::start(), broker.queue("echo"));
        let mut client = Driver::new(language, json!({"urls": [fake.url, broker.url()]}));
        let tag = client.start(command("serve", &queue.name, 1));
        let (mut session, connect) = fake.accept_socket();
        session.send(json!({"op": "result", "id": connect["id"], "status": 400,
            "code": "unsupported_version", "error": "use the same release"}));
        client.outcome(tag).unwrap();
    });
}

/// Injects a fault after a request was sent. The call must fail, and the next one use another broker.
fn assert_fails_over(fault: impl Fn(&mut FakeSession) + Sync) {
    let broker = broker();
    each_language(|language| {
        let (fake, queue) = (FakeBroker::start(), broker.queue("events"));
        let mut client = Driver::new(language, json!({"urls": [fake.url, broker.url()]}));
        let tag = client.start(request(&queue, 1));
        let (mut session, _) = fake.accept();
        session.expect("call");
        fault(&mut session);
        assert_eq!(client.wait(tag), "outcome_unknown");
        client.start(request(&queue, 2));
        assert_eq!(echo(&queue), 2);
    });
}

#[test]
#[ignore = "needs python, node"]
fn frozen_broker_is_abandoned() {
    assert_fails_over(|_| {});
}

#[test]
#[ignore = "needs python, node"]
fn malformed_message_ends_the_session() {
    assert_fails_over(|session| session.socket.send(Message::text("<html>")).unwrap());
}

#[test]
#[ignore = "needs python, node"]
fn truncated_frame_ends_the_session() {
    let frame = encode(&json!({"op": "reply", "id": 1, "payload": "cut short"}));
    assert_fails_over(|session| {
        session.socket.send(Message::binary(frame[..30].to_vec())).unwrap()
    });
}

#[test]
#[ignore = "needs python, node"]
fn closed_session_fails_sent_calls() {
    assert_fails_over(|session| session.socket.close(None).unwrap());
}

#[test]
#[ignore = "needs python, node"]
fn client_is_listed_by_name_and_reconnects_when_an_admin_closes_it() {
    let broker = broker();
    each_language(|language| {
        let (name, queue) = (crate::support::unique("client"), broker.queue("closed"));
        let mut worker = Driver::new(language, json!({"urls": [broker.url()], "name": name}));
        worker.run("serve", &queue.name, 1);
        let path = "/api/v1/activity/connections";
        let find = || {
            let list = broker.plain_client().get(&format!("{path}?search={}", queue.name));
            list.expect(200)["connections"][0].take()
        };
        let row = find();
        assert_eq!(row["name"], name);
        assert_eq!(
            row["library"],
            ["queen-rust", "queen-python", "queen-javascript"][language as usize]
        );
        assert_eq!(row["version"], env!("CARGO_PKG_VERSION"));
        broker
            .plain_client()
            .delete(&format!("{path}/{}", row["id"].as_str().unwrap()))
            .expect(200);
        assert_eq!(connect(language, &broker).call(request(&queue, 7)), 7);
        assert_ne!(find()["id"], row["id"]);
    });
}
