//! Rejections, malformed messages, credentials and broker failures.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use super::*;
use crate::support::tls::Certificate;
use crate::support::token::{SECRET, bearer};

#[test]
fn rejection_affects_only_its_own_call() {
    each_client(json!({}), |client, queue| {
        queue.configure(json!({"maxLength": 2}));
        let tags = client.start_all((0..3).map(|number| request(queue, number)));
        assert_eq!(client.wait(tags[2]), "queue_full");
        client.run("serve", &queue.name, 4);
        assert_eq!([client.wait(tags[0]), client.wait(tags[1])], [0, 1]);

        let tags = client.start_all([command("request", "", 1), request(queue, 2)]);
        assert_eq!(client.wait(tags[0]), "ephemeral_bad_request");
        assert_eq!(client.wait(tags[1]), 2);
        assert_eq!(client.call(command("serve", "", 1)), "ephemeral_bad_request");
    });
}

#[test]
fn rejected_reply_becomes_an_error() {
    each_client(json!({}), |client, queue| {
        let tag = client.start(request(queue, "x".repeat(2000)));
        let envelope = take(queue);
        inbox_of(&envelope).configure(json!({"maxBytes": 1000}));
        queue.push(&[envelope]);
        client.run("serve", &queue.name, 1);
        let (_, text) = client.outcome(tag).unwrap_err();
        assert!(text.starts_with("reply rejected: queue_full"), "{text}");
    });
}

#[test]
fn malformed_envelopes_do_not_affect_their_batch() {
    let push_malformed = |queue: &Queue| {
        for payload in [
            "null",
            "[1e999]",
            r#""\ud83d""#,
            r#"{"id":[],"replyTo":7}"#,
            r#"{"id":"a","replyTo":""}"#,
            r#"{"id":"\ud83d","replyTo":"\ud83d"}"#,
            r#"{"id":"a","replyTo":"unused","timeoutMs":"soon"}"#,
            r#"{"id":"a","replyTo":"unused","timeoutMs":-1e999,"data":"\ud83d"}"#,
        ] {
            let name = json!(queue.name);
            let body = format!(r#"{{"queue":{name},"messages":[{{"payload":{payload}}}]}}"#);
            let response = queue.post_raw("/api/v1/ephemeral/push", body.as_bytes());
            assert_eq!(response.status, 201);
        }
    };
    each_client(json!({}), |client, queue| {
        let tag = client.start(request(queue, "valid"));
        let envelope = take(queue);
        push_malformed(&inbox_of(&envelope));
        push_malformed(queue);
        queue.push(&[envelope]);
        client.run("serve", &queue.name, 64);
        assert_eq!(client.wait(tag), "valid");
    });
}

#[test]
fn killed_broker_fails_sent_calls_without_resending_them() {
    each_language(|language| {
        // With io_uring, sockets can briefly outlive a killed process.
        let brokers = [(); 2].map(|()| BrokerBuilder::any().set("QUEEN_IO", "epoll").start());
        let urls = brokers.each_ref().map(Broker::url);
        let mut client = Driver::new(language, json!({"urls": urls}));
        let [first, second] = brokers.each_ref().map(|broker| broker.queue_named("jobs"));
        client.run("serve", "echo", 1);
        client.run("subscribe", "events", ());
        let tag = client.start(request(&first, "lost").timeout_ms(20_000));
        take(&first);
        brokers[0].kill();
        // A kill between two polls loses no response, so the call keeps waiting for its reply.
        let code = client.wait(tag);
        assert!(code == "outcome_unknown" || code == "timeout", "{code}");
        assert_eq!(client.run("request", "echo", 1), 1);
        client.run("publish", "events", 2);
        assert_eq!(client.run("next", "events", ()), 2);
        assert!(second.pop("").is_empty());

        brokers[1].kill();
        eventually_within(DEADLINE, "calls are no longer sent", || {
            client.call(request(&first, "expired").timeout_ms(100)) == "unavailable"
        });
        let cancelled = client.start(request(&first, "cancelled"));
        let buffered = client.start(command("request", "echo", 3));
        client.run("cancel", "", cancelled);
        let restarted = brokers[0].restart();
        assert_eq!(client.wait(buffered), 3);
        assert!(restarted.queue_named("jobs").pop("").is_empty());
    });
}

fn fake_broker() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Accepts a connection and returns its first request.
fn accept(listener: &TcpListener) -> (TcpStream, String) {
    let mut accepted = None;
    listener.set_nonblocking(true).unwrap();
    eventually_within(DEADLINE, "the client connects", || {
        accepted = listener.accept().ok();
        accepted.is_some()
    });
    let (stream, mut text) = (accepted.unwrap().0, String::new());
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut reader = BufReader::new(&stream);
    while !text.ends_with("\r\n\r\n") {
        assert!(reader.read_line(&mut text).unwrap() > 0);
    }
    let (_, length) = text.rsplit_once("content-length: ").unwrap();
    let mut body = reader.take(length.trim().parse().unwrap());
    body.read_to_string(&mut text).unwrap();
    (stream, text)
}

fn respond(mut stream: &TcpStream, status: u16, body: &Value) {
    let body = body.to_string();
    let head = format!("HTTP/1.1 {status} \r\ncontent-length: {}", body.len());
    write!(stream, "{head}\r\n\r\n{body}").unwrap();
}

#[test]
fn large_request_does_not_interrupt_polling() {
    each_language(|language| {
        let (listener, url) = fake_broker();
        let mut client = Driver::new(language, json!({"urls": [url]}));
        client.start(command("request", "large", "x".repeat(1_100_000)));
        assert!(accept(&listener).1.contains(r#""pop":{"queue":"_inbox."#));
    });
}

#[test]
fn client_fails_over_from_an_invalid_host_and_malformed_responses() {
    let broker = broker();
    let empty_pop = json!({"status": 200, "messages": []});
    let responses = [
        (200, json!({})),
        (404, json!({})),
        (200, json!({"pushes": [{"status": 201}]})),
        (200, json!({"pushes": [], "pop": empty_pop})),
    ];
    each_language(|language| {
        for (status, body) in &responses {
            let ((listener, url), queue) = (fake_broker(), broker.queue("echo"));
            let urls = ["http://broker..example", &url, &broker.url()];
            let mut client = Driver::new(language, json!({"urls": urls}));
            let tag = client.start(request(&queue, 1));
            let (stream, _) = accept(&listener);
            respond(&stream, *status, body);
            assert_eq!(client.wait(tag), "outcome_unknown");
            client.run("serve", &queue.name, 1);
            assert_eq!(client.call(request(&queue, 2)), 2);
        }
    });
}

#[test]
fn frozen_broker_is_abandoned_by_all_connections() {
    let broker = broker();
    each_language(|language| {
        let ((listener, url), queue) = (fake_broker(), broker.queue("events"));
        let mut client = Driver::new(language, json!({"urls": [url, broker.url()]}));
        let published = client.start(command("publish", &queue.name, 1));
        let (idle, _) = accept(&listener);
        respond(&idle, 200, &json!({"pushes": [{"status": 201}]}));
        client.outcome(published).unwrap();
        // Shorter than the timeouts for large requests and idle connections.
        let code = client.call(request(&queue, 2).timeout_ms(14_000));
        assert_eq!(code, "outcome_unknown");
        client.run("publish", &queue.name, 3);
        assert_eq!(take(&queue), 3);
    });
}

#[test]
fn unanswered_poll_does_not_delay_calls_and_its_loss_is_reported() {
    each_language(|language| {
        let (listener, url) = fake_broker();
        let mut client = Driver::new(language, json!({"urls": [url], "tenant": "acme"}));
        let first = client.start(command("request", "first", ()));
        let (mut poll, text) = accept(&listener);
        assert!(text.contains("x-queen-tenant: acme\r\n"), "{text}");
        let second = client.start(command("request", "second", ()));
        let (push, text) = accept(&listener);
        assert!(text.contains("second"), "{text}");
        poll.set_nonblocking(true).unwrap();
        assert!(poll.peek(&mut [0]).is_err(), "the poll is still open");
        drop(push);
        assert_eq!(client.wait(second), "outcome_unknown");
        write!(poll, "HTTP/1.1 502 \r\ncontent-length: 6\r\n\r\n<html>").unwrap();
        assert_eq!(client.wait(first), "outcome_unknown");
    });
}

#[test]
fn failed_forwarding_is_an_unknown_outcome() {
    each_language(|language| {
        let (listener, url) = fake_broker();
        let mut client = Driver::new(language, json!({"urls": [url]}));
        let tag = client.start(command("request", "remote", ()));
        let push =
            json!({"status": 503, "code": "ephemeral_forward_failed", "error": "no response"});
        let pop = json!({"status": 200, "messages": []});
        let (stream, _) = accept(&listener);
        respond(&stream, 200, &json!({"acks": [], "pushes": [push], "pop": pop}));
        assert_eq!(client.wait(tag), "outcome_unknown");
    });
}

#[test]
fn token_is_sent_and_can_be_replaced() {
    let builder = BrokerBuilder::any().set("JWT_ENABLED", "true");
    let broker = builder.set("JWT_SECRET", SECRET).start();
    let token = |role| bearer(role, "ada").replace("Bearer ", "");
    each_language(|language| {
        let options = json!({"urls": [broker.url()], "token": token("read-only")});
        let (mut client, queue) = (Driver::new(language, options), broker.queue("echo"));
        assert_eq!(client.call(request(&queue, 1)), "forbidden");
        client.run("token", "", "invalid");
        assert_eq!(client.call(command("serve", "echo", 1)), "unauthorized");
        client.run("token", "", token("read-write"));
        client.run("serve", &queue.name, 1);
        assert_eq!(client.call(request(&queue, 2)), 2);
    });
}

#[test]
fn tls_requires_a_trusted_certificate() {
    let (trusted, unrelated) = (Certificate::new(), Certificate::new());
    let broker = BrokerBuilder::any().with_tls(&trusted).start();
    let url = format!("https://{}", broker.address());
    each_language(|language| {
        let [mut client, mut distrustful] = [&trusted, &unrelated].map(|certificate| {
            let ca = std::fs::read_to_string(&certificate.files.chain).unwrap();
            Driver::new(language, json!({"urls": [url], "ca": ca}))
        });
        assert_eq!(distrustful.call(command("serve", "echo", 1)), "unavailable");
        let queue = broker.queue("echo");
        // On a busy machine, the handshake can exceed the connect timeout.
        eventually_within(DEADLINE, "the service starts", || {
            client.call(command("serve", &queue.name, 1)).is_null()
        });
        for data in [1, 300_000, 1].map(|length| "x".repeat(length)) {
            assert!(client.run("request", &queue.name, &data) == data);
        }
    });
}
