//! Request and idle timeouts.

use std::time::{Duration, Instant};

use queen_net::Settings;

use super::client::{Client, get, post};
use super::server::{SETTINGS, SHORT_TIMEOUT_MS, Server, on_each_driver};

const TIMEOUT: Duration = Duration::from_millis(SHORT_TIMEOUT_MS);

const SHORT_TIMEOUT: Settings = Settings { head_timeout_ms: SHORT_TIMEOUT_MS, ..SETTINGS };

#[test]
fn slow_head_is_408() {
    on_each_driver(SHORT_TIMEOUT, |server| {
        let mut client = server.client();
        assert_eq!(client.request(&get("/echo")).status, 200);
        let start = Instant::now();
        let mut sent = 0;
        // The timeout covers the whole head, so trickling bytes does not extend it.
        let request = b"GET /echo HTTP/1.1\r\n".iter().chain(std::iter::repeat(&b'a'));
        client.socket.set_read_timeout(Some(Duration::from_millis(5))).unwrap();
        for byte in request {
            client.send(&[*byte]);
            sent += 1;
            if client.socket.peek(&mut [0]).is_ok() {
                break;
            }
            assert!(start.elapsed() < super::server::TEST_TIMEOUT);
        }
        assert!(sent > 1);
        let response = client.response();
        assert_eq!((response.status, &response.body[..]), (408, &b"request_timeout"[..]));
        assert!(start.elapsed() >= TIMEOUT);
        server.wait_until("the connection is closed", |events| events.open == 0);
    });
}

/// Sends a head so that the server receives it in two separate reads.
fn send_split_head(server: &Server, client: &mut Client, last: &[u8]) {
    client.send(b"GET /echo HTTP/1.1\r\nhost: test\r\n");
    // A round trip on another connection ensures that the first part has been read.
    assert_eq!(server.client().request(&get("/echo")).status, 200);
    client.send(last);
}

#[track_caller]
fn assert_rejected(client: &mut Client, code: &str) {
    let response = client.response();
    let body = String::from_utf8_lossy(&response.body);
    assert_eq!((response.status, &*body), (400, code));
    client.assert_closed();
}

#[test]
fn malformed_line_is_400_before_head_ends() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        send_split_head(server, &mut client, b"x y: 1\r\n");
        assert_rejected(&mut client, "bad_header");
    });
}

#[test]
fn stalled_malformed_head_is_400() {
    on_each_driver(SHORT_TIMEOUT, |server| {
        let mut client = server.client();
        send_split_head(server, &mut client, b"x: \x01");
        assert_rejected(&mut client, "bad_header");
        let mut client = server.client();
        client.send(&get("/park?a"));
        server.wait_until("the request is parked", |events| events.parked == 1);
        send_split_head(server, &mut client, b"x: \x01");
        assert_eq!(server.client().request(&get("/wake?a")).body, b"yes");
        assert_eq!(client.response().body, b"woken");
        assert_rejected(&mut client, "bad_header");
    });
}

#[test]
fn half_closed_malformed_head_is_400() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        send_split_head(server, &mut client, b"x: \x01");
        client.half_close();
        assert_rejected(&mut client, "bad_header");
        let mut client = server.client();
        send_split_head(server, &mut client, b"x: 1");
        client.half_close();
        client.assert_closed();
    });
}

#[test]
fn stalled_body_is_408() {
    on_each_driver(SHORT_TIMEOUT, |server| {
        for size in [100, 100_000] {
            let start = Instant::now();
            let mut client = server.client();
            client.send(&post("/echo", &vec![b'b'; size])[..100]);
            assert_eq!(client.response().status, 408);
            assert!(start.elapsed() >= TIMEOUT);
            client.assert_closed();
        }
    });
}

#[test]
fn body_at_the_minimum_rate_may_take_longer_than_the_timeout() {
    let settings = Settings { min_transfer_bytes_per_s: 1, ..SHORT_TIMEOUT };
    on_each_driver(settings, |server| {
        let mut client = server.client();
        let request = post("/echo", &[b'b'; 12]);
        let (start, head_bytes) = (Instant::now(), request.len() - 12);
        client.send(&request[..head_bytes]);
        for byte in &request[head_bytes..] {
            #[expect(clippy::disallowed_methods, reason = "simulates a slow peer")]
            std::thread::sleep(TIMEOUT / 8);
            client.send(&[*byte]);
        }
        assert_eq!(client.response().status, 200);
        assert!(start.elapsed() > TIMEOUT);
    });
}

#[test]
fn timeout_response_waits_for_parked_request() {
    on_each_driver(SHORT_TIMEOUT, |server| {
        let mut client = server.client();
        client.send(&[get("/park?a"), b"GET /ec".to_vec()].concat());
        server.wait_until("the request is parked", |events| events.parked == 1);
        #[expect(clippy::disallowed_methods, reason = "simulates a slow peer")]
        std::thread::sleep(2 * TIMEOUT);
        let mut other = server.client();
        client.assert_silent();
        assert_eq!(other.request(&get("/wake?a")).body, b"yes");
        assert_eq!(client.response().body, b"woken");
        assert_eq!(client.response().status, 408);
        client.assert_closed();
        assert_eq!(server.log.get().cancelled, 0);
    });
}

#[test]
fn idle_timeout_spares_parked_connections() {
    let settings = Settings { idle_timeout_ms: SHORT_TIMEOUT_MS, ..SETTINGS };
    on_each_driver(settings, |server| {
        let (mut idle, mut parked, mut fresh) = (server.client(), server.client(), server.client());
        let start = Instant::now();
        assert_eq!(idle.request(&get("/echo")).status, 200);
        assert_eq!(parked.request(&get("/echo")).status, 200);
        parked.send(&get("/park?a"));
        idle.assert_closed();
        assert!(start.elapsed() >= TIMEOUT * 9 / 10);
        fresh.assert_closed();
        parked.assert_silent();
        assert_eq!(server.client().request(&get("/wake?a")).body, b"yes");
        assert_eq!(parked.response().body, b"woken");
        parked.assert_closed();
    });
}
