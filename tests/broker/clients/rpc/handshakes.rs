//! Handshakes that the broker refuses, as a proxy passes that on.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use queen_rpc::{Client, Options};

use super::*;
use crate::support::poll::sleep;

const JSON_HEADERS: &str = "content-type: application/json\r\nconnection: close\r\n";

/// Returns the body of the broker's response to a `Host` that it does not allow.
fn refusal_body() -> String {
    let broker = broker();
    let mut stream = TcpStream::connect(broker.url().trim_start_matches("http://")).unwrap();
    let headers = "host: queen.example.com\r\nconnection: close\r\n";
    write!(stream, "GET /api/v1/ephemeral/session HTTP/1.1\r\n{headers}\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

fn head(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} No\r\n{JSON_HEADERS}content-length: {}\r\n\r\n", body.len())
}

/// Returns the URL of a server that writes these parts in response to every request.
fn respond_with(parts: Vec<String>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            stream.set_nodelay(true).unwrap();
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            for part in &parts {
                _ = stream.write_all(part.as_bytes());
                sleep(Duration::from_millis(10));
            }
        }
    });
    url
}

#[test]
#[ignore = "needs python, node"]
fn refusal_is_the_error_of_the_broker_however_a_proxy_frames_it() {
    let body = refusal_body();
    let (start, rest) = body.split_at(20);
    let chunk = |data: &str| format!("{:x}\r\n{data}\r\n", data.len());
    let chunked = format!("HTTP/1.1 403 No\r\n{JSON_HEADERS}transfer-encoding: chunked\r\n\r\n");
    let urls = [
        vec![head(403, &body) + &body],
        vec![head(403, &body), start.to_owned(), rest.to_owned()],
        vec![chunked + &chunk(start), chunk(rest), chunk("")],
    ]
    .map(respond_with);
    each_language(|language| {
        for url in &urls {
            let mut client = Driver::new(language, json!({"urls": [url]}));
            for op in ["request", "serve", "subscribe"] {
                let tag = client.start(command(op, "q", 1));
                let (code, message) = client.outcome(tag).unwrap_err();
                assert_eq!(code, "host_not_allowed", "{language:?} {op}: {message}");
                assert!(message.contains("QUEEN_ALLOWED_HOSTS"), "{language:?} {op}: {message}");
            }
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn url_that_refuses_the_handshake_is_skipped() {
    let (broker, body) = (broker(), refusal_body());
    let urls = [respond_with(vec![head(403, &body) + &body]), broker.url()];
    each_language(|language| {
        Driver::new(language, json!({"urls": urls})).run("serve", &broker.queue("echo").name, 1);
    });
}

#[test]
#[ignore = "needs python, node"]
fn temporary_refusal_is_logged_and_retried() {
    let body = r#"{"error":"the broker is full","code":"too_many_connections"}"#;
    let url = respond_with(vec![head(503, body) + body]);
    each_language(|language| {
        let mut client = Driver::new(language, json!({"urls": [url]}));
        let serving = client.start(command("serve", "q", 1));
        eventually_within(DEADLINE, "the cause is logged", || {
            !events(&mut client, "the broker is full").is_empty()
        });
        assert!(!client.has_finished(serving), "{language:?}");
    });
}

/// The scripts in `tests/clients/rpc` test this for the other libraries.
#[tokio::test]
async fn refusal_is_not_a_rejection_of_the_token() {
    let body = refusal_body();
    let urls = [respond_with(vec![head(403, &body) + &body])];
    let client = Client::new(&urls, Options::default()).unwrap();
    let refused = async {
        for _ in 0..2 {
            assert_eq!(client.members("q").await.unwrap_err().code(), "host_not_allowed");
        }
    };
    tokio::select! {
        biased;
        result = client.run() => panic!("{result:?}"),
        () = refused => {}
    }
}
