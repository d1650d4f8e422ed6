//! Requests that may not overlap the earlier ones of their connection.

use std::io::{ErrorKind, Write};
use std::time::Duration;

use queen_net::Settings;
use queen_types::limits::HALF_CLOSE_WINDOW_MS;

use super::client::{Client, get, post};
use super::server::{SETTINGS, SHORT_TIMEOUT_MS, Server, on_each_driver};
use crate::support::poll::sleep;

/// Larger than a socket's receive window.
const LARGE_BYTES: usize = 500_000;

fn ordered(request: &[u8]) -> Vec<u8> {
    let line_end = request.iter().position(|&byte| byte == b'\n').unwrap() + 1;
    [&request[..line_end], b"ordered: 1\r\n", &request[line_end..]].concat()
}

/// An ordered request with each kind of body, and the length of its response.
fn echoes() -> [(Vec<u8>, usize); 3] {
    let chunked =
        b"POST /echo HTTP/1.1\r\nhost: test\r\ntransfer-encoding: chunked\r\n\r\n1\r\nz\r\n0\r\n\r\n";
    [
        (ordered(&post("/echo", b"small")), 5),
        (ordered(&post("/echo", &[b'b'; LARGE_BYTES])), LARGE_BYTES),
        (ordered(chunked), 1),
    ]
}

/// Sends `requests`, and checks that only `count` of them start.
fn send_and_hold(server: &Server, requests: &[Vec<u8>], count: usize) -> Client {
    let expected = server.log.get().calls + count;
    let mut client = server.client();
    client.send(&requests.concat());
    server.wait_until("the first requests start", |events| events.calls >= expected);
    client.assert_silent();
    assert_eq!(server.log.get().calls, expected);
    client
}

fn wake(server: &Server, name: &str) {
    assert_eq!(server.client().request(&get(&format!("/wake?{name}"))).body, b"yes");
}

#[test]
fn held_request_waits_for_all_earlier_ones() {
    on_each_driver(SETTINGS, |server| {
        for (echo, length) in echoes() {
            let requests = [get("/park?a"), get("/forward?b"), echo, post("/echo", b"last")];
            let mut client = send_and_hold(server, &requests, 2);
            wake(server, "a");
            assert_eq!(client.response().body, b"woken");
            client.assert_silent();
            let calls = server.log.get().calls;
            wake(server, "b");
            assert_eq!(client.response().body, b"woken");
            assert_eq!(client.response().body.len(), length);
            assert_eq!(client.response().body, b"last");
            assert_eq!(server.log.get().calls, calls + 3);
        }
    });
}

#[test]
fn held_requests_are_answered_after_a_half_close() {
    on_each_driver(SETTINGS, |server| {
        // The connection reads the EOF behind one request, but not behind many.
        for (round, count) in (1..).zip([1, 500]) {
            let echoes = ordered(&post("/echo", b"e")).repeat(count);
            let mut client = send_and_hold(server, &[get("/forward?a"), echoes], 1);
            client.half_close();
            server.wait_until("the FIN is noticed", |events| events.half_closed.len() == round);
            wake(server, "a");
            assert_eq!(client.response().body, b"woken");
            (0..count).for_each(|_| assert_eq!(client.response().body, b"e"));
            client.assert_closed();
        }
    });
}

/// A pop would take messages for a client that has given up.
#[test]
fn only_writes_run_after_a_late_fin() {
    on_each_driver(SETTINGS, |server| {
        // The connection reads the EOF behind one write, but not behind many.
        for (round, count) in (1..).zip([1, 500]) {
            let writes = post("/echo", b"e").repeat(count);
            let requests = [get("/forward?a"), ordered(&get("/big?7")), writes];
            let mut client = send_and_hold(server, &requests, 1);
            sleep(Duration::from_millis(HALF_CLOSE_WINDOW_MS + 50));
            client.half_close();
            server.wait_until("the FIN is noticed", |events| events.half_closed.len() == round);
            wake(server, "a");
            assert_eq!([(); 2].map(|()| client.response().status), [200, 408]);
            (0..count).for_each(|_| assert_eq!(client.response().body, b"e"));
            client.assert_closed();
        }
    });
}

#[test]
fn only_writes_run_behind_a_long_poll_that_a_fin_ends() {
    on_each_driver(SETTINGS, |server| {
        for long_poll in ["/park?a", "/forward?drop_self"] {
            for (echo, _) in echoes() {
                let requests = [get(long_poll), echo, get("/big?7"), post("/echo", b"last")];
                let mut client = send_and_hold(server, &requests, 1);
                let calls = server.log.get().calls;
                client.half_close();
                client.assert_closed();
                let events = server.log.get();
                assert_eq!((events.calls, events.parked, events.forwarded), (calls + 2, 0, 0));
            }
        }
    });
}

#[test]
fn held_write_keeps_its_place_after_a_reset() {
    // After many waits without input, io_uring waits with an empty read, which consumes the error.
    for waits in [0, 40] {
        on_each_driver(SETTINGS, |server| {
            let mut requests = vec![ordered(&get("/forward?a")); waits + 1];
            requests.extend([ordered(&post("/echo", b"e")), get("/big?7")]);
            let mut client = send_and_hold(server, &requests, 1);
            for done in 1..=waits {
                wake(server, "a");
                client.response();
                server.wait_until("the next request starts", |events| events.calls > 2 * done);
            }
            client.assert_silent();
            client.reset();
            server.wait_until("the reset is noticed", |events| events.half_closed.len() == 1);
            assert_eq!(server.log.get().calls, 2 * waits + 1);
            wake(server, "a");
            server.wait_until("the connection is closed", |events| events.open == 0);
            // The other calls are the write and the wake-up.
            assert_eq!(server.log.get().calls, 2 * waits + 3);
        });
    }
}

#[test]
fn input_behind_a_held_request_is_not_buffered() {
    on_each_driver(SETTINGS, |server| {
        let mut client = send_and_hold(server, &[get("/park?a"), ordered(&get("/echo"))], 1);
        client.socket.set_write_timeout(Some(Duration::from_millis(50))).unwrap();
        // More than both socket buffers can take.
        let error = client.socket.write_all(&vec![b'\n'; 48 << 20]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
        client.reset();
        server.wait_until("the reset is noticed", |events| events.parked == 0);
    });
}

#[test]
fn waiting_for_earlier_requests_causes_no_timeout() {
    let settings = Settings {
        head_timeout_ms: SHORT_TIMEOUT_MS,
        idle_timeout_ms: SHORT_TIMEOUT_MS,
        ..SETTINGS
    };
    on_each_driver(settings, |server| {
        let slow = get(&format!("/forward_ms?{}", SHORT_TIMEOUT_MS + 200));
        let send = |request: &[u8]| {
            let mut client = server.client();
            client.send(&[&slow, request].concat());
            client
        };
        let held = echoes().map(|(echo, length)| (send(&echo), length));
        let mut expecting =
            send(b"POST /echo HTTP/1.1\r\nhost: test\r\nexpect: 100-continue\r\ncontent-length: 1\r\n\r\n");
        assert_eq!(expecting.response().body, b"forwarded");
        assert_eq!(expecting.head(), "http/1.1 100 continue\r\n\r\n");
        for (mut client, length) in held {
            assert_eq!(client.response().body, b"forwarded");
            assert_eq!(client.response().body.len(), length);
        }
    });
}

#[test]
fn shutdown_serves_held_requests() {
    on_each_driver(SETTINGS, |server| {
        let held = echoes()
            .map(|(echo, length)| (send_and_hold(server, &[get("/park?a"), echo], 1), length));
        server.begin_stop();
        for (mut client, length) in held {
            assert_eq!(client.response().body, b"stopping");
            let response = client.response();
            assert_eq!(response.body.len(), length);
            assert!(response.head.contains("connection: close"));
            client.assert_closed();
        }
    });
}
