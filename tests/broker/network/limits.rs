//! Backpressure, pipeline limits, the connection limit and fairness.

use std::io::{Read, Write};

use queen_net::Settings;

use super::client::{get, post, uninterrupted};
use super::server::{SETTINGS, on_each_driver};

/// Upper bound on both socket buffers plus the outbox.
const IN_FLIGHT_MAX: usize = 48 * 1024 * 1024;

#[test]
fn slow_reader_applies_backpressure() {
    on_each_driver(SETTINGS, |server| {
        let client = server.client();
        let (count, requests) = (1_000_000, 200);
        let mut writer = client.socket.try_clone().unwrap();
        let writing = std::thread::spawn(move || {
            writer.write_all(&get(&format!("/big?{count}")).repeat(requests)).unwrap();
        });
        let mut reader = client.socket.try_clone().unwrap();
        let (mut received, mut piece) = (0, vec![0; 256 * 1024]);
        while received < count * requests {
            received += uninterrupted(|| reader.read(&mut piece)).unwrap();
            let produced = server.log.get().calls * count;
            assert!(produced <= received + IN_FLIGHT_MAX, "{produced} for {received}");
        }
        writing.join().unwrap();
    });
}

#[test]
fn pipelined_request_count_is_limited() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        client.send(&[get("/park?a"), post("/echo", b"e").repeat(200)].concat());
        server.wait_until("64 requests are queued", |events| events.calls == 64);
        client.assert_silent();
        assert_eq!(server.log.get().calls, 64);
        assert_eq!(server.client().request(&get("/wake?a")).body, b"yes");
        assert_eq!(client.response().body, b"woken");
        for _ in 0..200 {
            assert_eq!(client.response().body, b"e");
        }
    });
}

#[test]
fn queued_response_bytes_are_limited() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        client.send(&[get("/park?a"), get("/big?300000").repeat(10)].concat());
        server.wait_until("1 MiB is queued", |events| events.calls == 5);
        client.assert_silent();
        assert_eq!(server.log.get().calls, 5);
        assert_eq!(server.client().request(&get("/wake?a")).body, b"yes");
        assert_eq!(client.response().body, b"woken");
        for _ in 0..10 {
            assert_eq!(client.response().body.len(), 300_000);
        }
    });
}

#[test]
fn connection_limit_returns_503() {
    let settings = Settings { max_connections: 2, ..SETTINGS };
    on_each_driver(settings, |server| {
        let (mut first, mut second) = (server.client(), server.client());
        assert_eq!(first.request(&get("/echo")).status, 200);
        assert_eq!(second.request(&get("/echo")).status, 200);
        let mut third = server.client();
        third.send(&get("/echo"));
        let response = third.response();
        assert_eq!((response.status, &response.body[..]), (503, &b"too_many_connections"[..]));
        assert!(response.head.contains("connection: close"));
        third.assert_closed();
        drop(first);
        server.wait_until("a connection slot is free", |events| events.open == 1);
        assert_eq!(server.client().request(&get("/echo")).status, 200);
    });
}

#[test]
fn streaming_yields_between_chunks() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        client.send(&get("/stream_tiny?200"));
        client.half_close();
        assert!(client.read_to_end().ends_with(b"\r\n0\r\n\r\n"));
        assert_eq!(server.log.get().consecutive_chunks_max, 1);
    });
}
