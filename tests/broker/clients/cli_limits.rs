//! Commands whose input or output exceeds a limit of the broker.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::thread;

use serde_json::{Value, json};

use super::cli::{Shell, on_database};
use crate::support::{BrokerBuilder, Database, eventually};

fn lines(payloads: impl IntoIterator<Item = Value>) -> String {
    payloads.into_iter().map(|payload| format!("{payload}\n")).collect()
}

#[test]
fn lines_that_fit_alone_are_sent_once_and_in_order() {
    let database = Database::create();
    let broker = on_database(&database).set("QUEEN_MAX_BODY_BYTES", 2_000_000).start();
    let shell = Shell::at(&broker);
    let sizes = [900_000, 1_500_000, 1, 900_000, 1_500_000, 2];
    let input = lines(sizes.map(|bytes| json!("x".repeat(bytes))));
    for queue in ["q", "q -e"] {
        shell.run(&[(&format!("push {queue} < {input}"), 0, "Pushed 6 messages")]);
        assert!(shell.run(&[(&format!("pop {queue} -n 9"), 0, "")]) == input, "{queue}");
    }
}

#[test]
fn batch_that_exceeds_its_queue_is_split() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    let input = lines((0..150).map(Value::from));
    let published = format!("publish t < {input}");
    shell.run(&[("queue configure t -e maxLength=100", 0, ""), (&published, 0, "Published 150")]);

    // Without a consumer the queue fills up, and has exactly the messages that were counted.
    for (queue, option) in [("q -e", "maxLength"), ("q", "maxSize")] {
        shell.run(&[(&format!("queue configure {queue} {option}=100"), 0, "")]);
        let output = shell.run(&[(&format!("push {queue} < {input}"), 5, "is full")]);
        let count: u32 = output.split(' ').nth(1).unwrap().parse().unwrap();
        let stored = shell.run(&[(&format!("pop {queue} -n 150"), 0, "")]);
        assert_eq!(stored, lines((0..count).map(Value::from)));
    }

    let input = format!("1\n\n2\n\"{}\"\n3\n", "x".repeat(2_000));
    shell.run(&[("queue configure small -e maxBytes=1000", 0, "")]);
    shell.run(&[(&format!("push small -e < {input}"), 5, "line 4 is too large")]);
    assert_eq!(shell.run(&[("pop small -e -n 9", 0, "")]), "1\n2\n");
}

#[test]
fn huge_line_is_refused_before_its_end() {
    let broker = BrokerBuilder::any().set("QUEEN_MAX_BODY_BYTES", 1_000_000).start();
    let mut command = Command::new(env!("CARGO_BIN_EXE_queen"));
    command.args(["push", "q", "-e"]).envs(Shell::at(&broker).0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut push = command.spawn().unwrap();
    let input = format!("1\n\n\"{}\"\n", "x".repeat(8 << 20));
    let written = push.stdin.take().unwrap().write_all(input.as_bytes());
    let output = push.wait_with_output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("line 3 is too large: the limit is 1000000 bytes"), "{error}");
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(written.unwrap_err().kind(), ErrorKind::BrokenPipe);
}

#[test]
fn oversized_body_is_told_the_limit_and_its_setting() {
    let broker = BrokerBuilder::any().set("QUEEN_MAX_BODY_BYTES", 4_321).start();
    for rest in ["content-length: 4322\r\n\r\n", "transfer-encoding: chunked\r\n\r\nffff\r\n"] {
        let mut client = broker.plain_client();
        let request = format!("POST /api/v1/ephemeral/push HTTP/1.1\r\nhost: localhost\r\n{rest}");
        client.send_raw(request.as_bytes());
        let error = client.read().expect(413)["error"].to_string();
        assert!(error.contains("4321 bytes") && error.contains("QUEEN_MAX_BODY_BYTES"), "{error}");
    }
}

#[test]
fn service_beyond_the_cap_of_statistics_shows_its_workers() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    let mut session = broker.session().kept_open();
    let serve = |name: String| json!({"op": "serve", "queue": name, "slots": 1});
    let names = (0..2_099).map(|number| format!("s{number}"));
    session.add_members(vec![serve("wide".to_owned()); 201]);
    let listing = |query: &str| {
        broker.plain_client().get(&format!("/api/v1/activity/services?{query}")).expect(200)
    };
    eventually("all workers count", || listing("service=wide")["services"][0]["workers"] == 201);
    session.add_members(names.map(serve).collect());
    eventually("the statistics are full", || listing("limit=1")["total"] == 2_001);
    session.serve("last", json!({"label": "the label"}));
    shell.run(&[
        ("services last", 0, "the label"),
        ("services last", 0, "Statistics are capped"),
        ("services last --json", 0, r#""workers":1,"#),
        ("services nobody", 3, "has no workers"),
        ("services", 0, "Showing 1000 of at least 2001 services"),
        ("services wide", 0, "Showing 200 of 201 workers"),
    ]);
}

#[test]
fn listing_without_a_cursor_is_reported_as_incomplete() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let shell = Shell(vec![("QUEEN_URL", format!("http://{}", listener.local_addr().unwrap()))]);
    thread::spawn(move || {
        let page =
            json!({"messages": [{"queue": "first"}], "total": 2, "nextOffset": 1}).to_string();
        for mut stream in listener.incoming().map(Result::unwrap) {
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            let response =
                format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{page}", page.len());
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
    let output = shell.run(&[("dlq list", 1, "the listing is incomplete")]);
    assert!(output.contains("first"), "{output}");
}
