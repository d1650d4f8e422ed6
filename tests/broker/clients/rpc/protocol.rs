//! The libraries' side of the session protocol, checked by a scripted broker.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use tungstenite::{Message, WebSocket};

use super::*;

const MAX_MESSAGE_BYTES: usize = 200_000;

struct FakeBroker {
    listener: TcpListener,
    url: String,
}

impl FakeBroker {
    fn start() -> FakeBroker {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        FakeBroker { url: format!("http://{}", listener.local_addr().unwrap()), listener }
    }

    fn accept_connection(&self) -> TcpStream {
        let mut accepted = None;
        eventually_within(DEADLINE, "the client connects", || {
            accepted = self.listener.accept().ok();
            accepted.is_some()
        });
        let (stream, _) = accepted.unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream
    }

    /// Returns a session that has connected, and its `connect` frame.
    fn accept(&self) -> (FakeSession, Value) {
        let socket = tungstenite::accept(self.accept_connection()).unwrap();
        let mut session = FakeSession { socket, frames: VecDeque::new(), messages: 0 };
        let connect = session.expect("connect");
        session.send(json!({"op": "result", "id": connect["id"], "status": 200,
            "replyTo": "_reply.fake", "maxMessageBytes": MAX_MESSAGE_BYTES}));
        (session, connect)
    }
}

struct FakeSession {
    socket: WebSocket<TcpStream>,
    /// The unread frames of the last WebSocket message.
    frames: VecDeque<Value>,
    messages: usize,
}

impl FakeSession {
    fn send(&mut self, frame: Value) {
        self.socket.send(Message::text(json!([frame]).to_string())).unwrap();
    }

    fn confirm(&mut self, frame: &Value) {
        let status = if frame["op"] == "push" { 201 } else { 200 };
        self.send(json!({"op": "result", "id": frame["id"], "status": status}));
    }

    /// Returns the next frame other than a ping, or `None` once the client has disconnected.
    fn receive(&mut self) -> Option<Value> {
        loop {
            match self.frames.pop_front() {
                Some(frame) if frame["op"] == "ping" => self.confirm(&frame),
                Some(frame) => return Some(frame),
                None => self.read_message()?,
            }
        }
    }

    fn read_message(&mut self) -> Option<()> {
        let message = self.socket.read().ok().filter(|message| !message.is_close())?;
        if message.is_text() || message.is_binary() {
            assert!(message.len() <= MAX_MESSAGE_BYTES, "{} bytes", message.len());
            self.frames = match serde_json::from_slice(&message.into_data()).unwrap() {
                Value::Array(frames) => frames.into(),
                frame => [frame].into(),
            };
            assert!(self.frames.len() <= 1000, "{} frames", self.frames.len());
            self.messages += 1;
        }
        Some(())
    }

    /// Returns the next frame with this `op`.
    #[track_caller]
    fn expect(&mut self, op: &str) -> Value {
        std::iter::from_fn(|| self.receive()).find(|frame| frame["op"] == op).expect(op)
    }

    fn accept_subscription(&mut self) -> Value {
        let subscribe = self.expect("subscribe");
        self.confirm(&subscribe);
        subscribe
    }

    fn reject(&mut self, push: &Value, mut error: Value) {
        error["op"] = "result".into();
        error["id"] = push["id"].clone();
        error["queue"] = push["queue"].clone();
        error["error"] = "not now".into();
        self.send(error);
    }

    /// Rejects a push with each error that means "not executed", and returns its last attempt.
    fn expect_resubmissions(&mut self) -> Value {
        let mut push = self.expect("push");
        for error in [
            json!({"status": 503, "code": "owner_moved"}),
            json!({"status": 429, "code": "overloaded"}),
            json!({"status": 429, "code": "rate_limited"}),
            json!({"status": 503, "code": "ephemeral_unavailable"}),
            json!({"status": 503, "code": "ephemeral_forward_failed", "reason": "not_executed"}),
        ] {
            self.reject(&push, error);
            push = self.expect("push");
        }
        push
    }

    /// Starts a service with one slot, and returns the id of its subscription.
    fn start_service(fake: &FakeBroker, client: &mut Driver) -> (FakeSession, Value) {
        let serving = client.start(command("serve", "q", 1));
        let (mut session, _) = fake.accept();
        let id = session.accept_subscription()["id"].take();
        client.outcome(serving).unwrap();
        (session, id)
    }

    /// Subscribes to "q", and returns the `subscribe` frame.
    fn start_subscriber(fake: &FakeBroker, client: &mut Driver) -> (FakeSession, Value) {
        let subscribing = client.start(command("subscribe", "q", ()).label("ada"));
        let (mut session, _) = fake.accept();
        let subscribe = session.accept_subscription();
        client.outcome(subscribing).unwrap();
        (session, subscribe)
    }

    fn deliver(&mut self, subscribe: &Value, payload: u64) {
        let messages = [json!({"payload": payload})];
        self.send(json!({"op": "messages", "subscription": subscribe["id"], "messages": messages}));
    }

    /// Returns once the client has handled all earlier frames.
    fn synchronize(&mut self, client: &mut Driver) {
        let tag = client.start(command("publish", "other", ()));
        let push = self.expect("push");
        self.confirm(&push);
        client.outcome(tag).unwrap();
    }

    fn echo(&mut self, push: &Value) {
        let request = payload_of(push);
        self.send(
            json!({"op": "reply", "payload": {"id": request["id"], "data": request["data"]}}),
        );
    }
}

fn payload_of(push: &Value) -> &Value {
    push.get("payload").unwrap_or(&push["messages"][0]["payload"])
}

#[test]
fn calls_share_messages_within_the_limits() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let options = json!({"urls": [fake.url], "maxPending": 2000, "tenant": "acme"});
        let mut client = Driver::new(language, options);
        // The last ten need several messages together.
        let lengths = (0..1210).map(|index| if index < 1200 { 1 } else { MAX_MESSAGE_BYTES / 3 });
        let payloads = Vec::from_iter(lengths.map(|length| "x".repeat(length)));
        let oversized = client.start(command("request", "q", "x".repeat(MAX_MESSAGE_BYTES)));
        let tags = client.start_all(payloads.iter().map(|data| command("request", "q", data)));
        let (mut session, connect) = fake.accept();
        assert_eq!(connect["tenant"], "acme");
        for _ in &tags {
            let push = session.expect("push");
            assert_eq!([&push["quiet"], &push["request"]], [true; 2]);
            assert_eq!(payload_of(&push)["replyTo"], "_reply.fake");
            session.echo(&push);
        }
        assert!(session.messages < tags.len() / 4, "{} messages", session.messages);
        assert_eq!(client.wait(oversized), "body_too_large");
        for (tag, data) in tags.into_iter().zip(payloads) {
            assert!(client.wait(tag) == data);
        }
    });
}

#[test]
fn worker_sends_credit_with_its_reply_and_resubscribes_when_ended() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let mut client = Driver::new(language, json!({"urls": [fake.url]}));
        let (mut session, id) = FakeSession::start_service(&fake, &mut client);
        let request = json!({"payload": {"id": 7, "replyTo": "inbox", "data": 1}});
        session.send(json!({"op": "messages", "subscription": id, "messages": [request]}));
        assert_eq!(*payload_of(&session.expect("push")), json!({"id": 7, "data": 1}));
        let messages = session.messages;
        assert_eq!(session.expect("credit")["credit"], 1);
        assert_eq!(session.messages, messages);

        session.send(json!({"op": "from_a_later_version", "messages": 1}));
        session.send(json!({"op": "ended", "subscription": id, "status": 403,
            "code": "feature_gated", "error": "no grant"}));
        assert_eq!(session.accept_subscription()["queue"], "q");
    });
}

#[test]
fn adjacent_gaps_merge_and_closing_keeps_the_last_deliveries() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let mut client = Driver::new(language, json!({"urls": [fake.url]}));
        let (mut session, subscribe) = FakeSession::start_subscriber(&fake, &mut client);
        let gap = json!({"op": "gap", "subscription": subscribe["id"]});
        for payload in [1, 2] {
            session.send(gap.clone());
            session.send(gap.clone());
            session.deliver(&subscribe, payload);
        }
        session.send(gap.clone());
        session.synchronize(&mut client);
        assert_eq!(read(&mut client, "q", 5), json!(["gap", 1, "gap", 2, "gap"]));

        // A gap that has been read does not cover a later one.
        session.send(gap);
        let closing = client.start(command("close", "q", ()));
        let unsubscribe = session.expect("unsubscribe");
        session.deliver(&subscribe, 3);
        session.confirm(&unsubscribe);
        client.outcome(closing).unwrap();
        assert_eq!(read(&mut client, "q", 3), json!(["gap", 3, "$end"]));
    });
}

#[test]
fn gap_separates_the_messages_of_two_sessions() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let mut client = Driver::new(language, json!({"urls": [fake.url]}));
        let (mut old, first) = FakeSession::start_subscriber(&fake, &mut client);
        // This call keeps the old session open.
        let call = client.start(command("request", "other", "old"));
        let push = old.expect("push");
        old.deliver(&first, 1);
        old.send(json!({"op": "reconnect"}));
        let (mut new, _) = fake.accept();
        let second = new.expect("subscribe");
        assert_eq!(second["subscriber"].as_str().unwrap(), first["subscriber"]);
        assert_eq!(second["label"], "ada");

        // A cache that was cleared and refilled now could still miss a change.
        assert_eq!(client.run("next", "q", ()), 1);
        let gap = client.start(command("next", "q", ()));
        new.synchronize(&mut client);
        assert!(!client.has_finished(gap), "{language:?}");
        new.confirm(&second);
        assert_eq!(client.wait(gap), "gap");

        old.deliver(&first, 2);
        old.echo(&push);
        assert_eq!(client.wait(call), "old");
        new.deliver(&second, 3);
        assert_eq!(client.run("next", "q", ()), 3);
    });
}

#[test]
fn broadcast_request_is_resubmitted_and_counts_replies_that_precede_its_result() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let mut client = Driver::new(language, json!({"urls": [fake.url]}));
        let tag = client.start(command("requestMany", "q", 1).headers(json!({"a": "b"})));
        let (mut session, _) = fake.accept();
        let push = session.expect_resubmissions();
        let envelope = payload_of(&push);
        assert_eq!([&push["publish"], &push["request"], &envelope["broadcast"]], [true; 3]);
        assert_eq!(envelope["headers"], json!({"a": "b"}));
        session.echo(&push);
        session.send(json!({"op": "result", "id": push["id"], "status": 201, "responders": 2}));
        session.echo(&push);
        assert_eq!(client.wait(tag), json!({"replies": [1, 1], "error": null, "missing": null}));

        let tag = client.start(command("requestMany", "q", 2));
        let push = session.expect("push");
        session.send(json!({"op": "result", "id": push["id"], "status": 201, "responders": 2}));
        session.echo(&push);
        session.socket.close(None).unwrap();
        let outcome = client.wait(tag);
        assert_eq!(outcome["replies"], json!([2]));
        assert_eq!(outcome["error"], "outcome_unknown");
    });
}

#[test]
fn pushes_that_were_not_executed_are_resubmitted() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let mut client = Driver::new(language, json!({"urls": [fake.url]}));
        let (mut session, id) = FakeSession::start_service(&fake, &mut client);
        let tag = client.start(command("request", "q", 1));
        let push = session.expect_resubmissions();
        session.echo(&push);
        assert_eq!(client.wait(tag), 1);

        let tag = client.start(command("publish", "q", 2));
        let push = session.expect_resubmissions();
        assert_eq!(*payload_of(&push), 2);
        assert_eq!(push["publish"], true);
        session.confirm(&push);
        client.outcome(tag).unwrap();

        let request = json!({"payload": {"id": "a", "replyTo": "_reply.other", "data": 3}});
        session.send(json!({"op": "messages", "subscription": id, "messages": [request]}));
        assert_eq!(*payload_of(&session.expect_resubmissions()), json!({"id": "a", "data": 3}));
    });
}

#[test]
fn request_returned_by_a_stopping_broker_is_resubmitted_to_the_next() {
    let broker = broker();
    each_language(|language| {
        let (fake, queue) = (FakeBroker::start(), broker.queue("echo"));
        let mut client = Driver::new(language, json!({"urls": [fake.url, broker.url()]}));
        let tag = client.start(request(&queue, 1));
        let (mut session, _) = fake.accept();
        let push = session.expect("push");
        session.send(json!({"op": "reconnect"}));
        session.reject(&push, json!({"status": 503, "code": "owner_moved"}));
        reply(&take(&queue));
        assert_eq!(client.wait(tag), 1);
    });
}

#[test]
fn time_spent_in_the_queue_shortens_the_deadline_of_a_handler() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let mut client = Driver::new(language, json!({"urls": [fake.url]}));
        let (mut session, id) = FakeSession::start_service(&fake, &mut client);
        let payload =
            json!({"id": 1, "replyTo": "inbox", "timeoutMs": 900_000, "data": "deadline"});
        let request = json!({"payload": payload, "ttlMs": 100_000});
        session.send(json!({"op": "messages", "subscription": id, "messages": [request]}));
        let left_ms = payload_of(&session.expect("push"))["data"].as_f64().unwrap();
        assert!((40_000.0..=100_101.0).contains(&left_ms), "{language:?}: {left_ms}");
    });
}

#[test]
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
fn calls_in_progress_finish_on_a_stopping_broker() {
    let broker = broker();
    each_language(|language| {
        let (fake, queue) = (FakeBroker::start(), broker.queue("echo"));
        let mut client = Driver::new(language, json!({"urls": [fake.url, broker.url()]}));
        let serving = client.start(command("serve", &queue.name, 1));
        let (mut session, _) = fake.accept();
        session.accept_subscription();
        client.outcome(serving).unwrap();
        let tag = client.start(request(&queue, "old"));
        let push = session.expect("push");
        session.send(json!({"op": "reconnect"}));
        eventually_within(DEADLINE, "the worker has moved", || queue.row().is_some());
        assert_eq!(client.call(request(&queue, "new")), "new");
        session.echo(&push);
        assert_eq!(client.wait(tag), "old");
        while let Some(frame) = session.receive() {
            assert_ne!(frame["op"], "push");
            if frame["op"] == "unsubscribe" {
                session.confirm(&frame);
            }
        }
    });
}

#[test]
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
            reply(&take(&queue));
            assert_eq!(client.wait(tag), 1);
        }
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
        session.expect("push");
        fault(&mut session);
        assert_eq!(client.wait(tag), "outcome_unknown");
        client.start(request(&queue, 2));
        assert_eq!(take(&queue)["data"], 2);
    });
}

#[test]
fn frozen_broker_is_abandoned() {
    assert_fails_over(|_| {});
}

#[test]
fn malformed_message_ends_the_session() {
    assert_fails_over(|session| session.socket.send(Message::text("<html>")).unwrap());
}

#[test]
fn closed_session_fails_sent_calls() {
    assert_fails_over(|session| session.socket.close(None).unwrap());
}

#[test]
fn failed_forwarding_is_an_unknown_outcome() {
    each_language(|language| {
        let fake = FakeBroker::start();
        let mut client = Driver::new(language, json!({"urls": [fake.url]}));
        let tag = client.start(command("request", "remote", ()));
        let (mut session, _) = fake.accept();
        let push = session.expect("push");
        session.send(json!({"op": "result", "id": push["id"], "queue": "remote", "status": 503,
            "code": "ephemeral_forward_failed", "error": "no response"}));
        assert_eq!(client.wait(tag), "outcome_unknown");
    });
}
