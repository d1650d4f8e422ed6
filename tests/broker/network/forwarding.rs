//! Forwarded requests: response order, half-closes, limits and shutdown.

use super::client::{Client, get, post};
use super::server::{SETTINGS, SHORT_TIMEOUT_MS, Server, on_each_driver};

use queen_net::Settings;

fn wake(server: &Server, name: &str) {
    let woken = server.client().request(&get(&format!("/wake?{name}")));
    assert_eq!(woken.body, b"yes", "{name}");
}

/// Sends `requests`, half-closes, and waits until the `on_half_close` log equals `names`.
fn send_and_half_close(server: &Server, requests: &[Vec<u8>], names: &[&str]) -> Client {
    let mut client = server.client();
    client.send(&requests.concat());
    client.half_close();
    server.wait_until("the half-close is reported", |events| events.half_closed == names);
    client
}

#[test]
fn mixed_responses_keep_request_order() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        let requests = [
            post("/echo", b"1"),
            get("/forward?a"),
            post("/echo", b"2"),
            get("/park?b"),
            get("/forward?c"),
            get("/forward_ms?1"),
            get("/stream_tiny?30"),
        ];
        client.send(&[requests.concat(), post("/echo", b"3")].concat());
        assert_eq!(client.response().body, b"1");
        server
            .wait_until("the timer has fired", |events| events.calls == 7 && events.forwarded == 2);
        wake(server, "c");
        wake(server, "b");
        client.assert_silent();
        wake(server, "a");
        for expected in [&b"woken"[..], b"2", b"woken", b"woken", b"forwarded"] {
            assert_eq!(client.response().body, expected);
        }
        assert!(client.head().contains("transfer-encoding: chunked"));
        client.half_close();
        let rest = client.read_to_end();
        assert_eq!(rest.iter().filter(|byte| **byte == b'#').count(), 30);
        assert!(rest.ends_with(b"3"));
        assert!(server.log.get().half_closed.is_empty());
    });
}

#[test]
fn forwarded_request_does_not_block_dispatch() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        client.send(&get("/forward?a"));
        server.wait_until("the request is forwarded", |events| events.forwarded == 1);
        for byte in post("/echo", b"slow") {
            client.send(&[byte]);
        }
        client.send(&get("/wake?a"));
        for expected in [&b"woken"[..], b"slow", b"yes"] {
            assert_eq!(client.response().body, expected);
        }
        for _ in 0..20 {
            assert_eq!(client.request(&get("/forward_ms?0")).body, b"forwarded");
        }
    });
}

#[test]
fn half_closed_client_receives_responses() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        let (a, b) = (get("/forward?a"), get("/forward?b"));
        client.send(&[post("/echo", b"1"), a, post("/echo", b"2"), b].concat());
        server.wait_until("both requests are forwarded", |events| events.forwarded == 2);
        assert_eq!(client.response().body, b"1");
        client.half_close();
        server.wait_until("the half-close is reported", |events| events.half_closed == ["a", "b"]);
        client.assert_silent();
        wake(server, "b");
        client.assert_silent();
        wake(server, "a");
        assert_eq!(client.response().body, b"woken");
        assert_eq!(client.response().body, b"2");
        let last = client.response();
        assert_eq!(last.body, b"woken");
        client.assert_closed();
        server.wait_until("the connection is closed", |events| events.open == 0);
        let events = server.log.get();
        assert_eq!((events.half_closed.len(), events.cancelled), (2, 0));
        assert!(events.requeued.is_empty());
    });
}

#[test]
fn immediate_half_close_receives_response() {
    on_each_driver(SETTINGS, |server| {
        for round in 1..=20 {
            let mut client = server.client();
            client.send(&get("/forward_ms?2"));
            client.half_close();
            assert_eq!(client.response().body, b"forwarded");
            client.assert_closed();
            server.wait_until("the connection is closed", |events| events.open == 0);
            let events = server.log.get();
            assert_eq!((events.calls, events.cancelled), (round, 0));
            assert!(events.half_closed.len() <= round);
        }
    });
}

#[test]
fn half_close_discards_partial_request() {
    on_each_driver(SETTINGS, |server| {
        let partial = [
            b"GET /ec".to_vec(),
            post("/echo", &[b'b'; 100])[..100].to_vec(),
            post("/echo", &[b'b'; 100_000])[..50_000].to_vec(),
            b"POST /echo HTTP/1.1\r\nhost: test\r\nexpect: 100-continue\r\n\
              transfer-encoding: chunked\r\n\r\n"
                .to_vec(),
        ];
        for (round, partial) in (1..).zip(partial) {
            let names = ["a"].repeat(round);
            let mut client = send_and_half_close(server, &[get("/forward?a"), partial], &names);
            wake(server, "a");
            let response = client.response();
            assert_eq!(response.body, b"woken");
            assert!(response.head.contains("connection: close"));
            client.assert_closed();
        }
    });
}

#[test]
fn on_half_close_can_respond() {
    on_each_driver(SETTINGS, |server| {
        let names = ["a", "respond_all", "b", "c"];
        let requests = names.map(|name| get(&format!("/forward?{name}")));
        // `respond_all` completes `b` and `c`, so they get no callback.
        let mut client = send_and_half_close(server, &requests, &names[..2]);
        for _ in names {
            assert_eq!(client.response().body, b"woken");
        }
        client.assert_closed();
        assert_eq!(server.log.get().half_closed, names[..2]);
    });
}

#[test]
fn dropped_request_closes_after_earlier_responses() {
    on_each_driver(SETTINGS, |server| {
        let requests = [get("/forward?a"), get("/forward?b"), get("/big?100"), get("/forward?c")];
        let mut client = send_and_half_close(server, &requests, &["a", "b", "c"]);
        assert_eq!(server.client().request(&get("/drop?b")).body, b"yes");
        client.assert_silent();
        assert_eq!(server.log.get().cancelled, 0);
        wake(server, "a");
        let response = client.response();
        assert_eq!(response.body, b"woken");
        assert!(response.head.contains("connection: close"));
        client.assert_closed();
        server.wait_until("the connection is closed", |events| {
            events.cancelled == 1 && events.forwarded == 0 && events.open == 0
        });
        assert_eq!(server.log.get().requeued, [100]);
    });
}

#[test]
fn on_half_close_can_drop_request() {
    on_each_driver(SETTINGS, |server| {
        let requests =
            [post("/echo", b"1"), get("/forward?drop_self"), get("/forward?respond_all")];
        let mut client = send_and_half_close(server, &requests, &["drop_self", "respond_all"]);
        assert_eq!(client.response().body, b"1");
        client.assert_closed();
        server.wait_until("the connection is closed", |events| events.open == 0);
        let events = server.log.get();
        assert_eq!((events.cancelled, events.forwarded), (0, 0));
        assert_eq!(events.requeued, [b"woken".len()]);
    });
}

#[test]
fn reset_cancels_forwarded_requests() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        client.send(&[get("/forward?a"), get("/big?100"), get("/forward?b")].concat());
        server.wait_until("both requests are forwarded", |events| events.forwarded == 2);
        client.reset();
        server.wait_until("both requests are cancelled", |events| {
            events.cancelled == 2 && events.open == 0
        });
        let events = server.log.get();
        assert_eq!((&events.requeued[..], events.half_closed.len()), (&[100][..], 0));
    });
}

#[test]
fn reset_after_half_close_is_detected_on_write() {
    on_each_driver(SETTINGS, |server| {
        let requests = [get("/forward?a"), get("/forward?b")];
        let client = send_and_half_close(server, &requests, &["a", "b"]);
        client.reset();
        wake(server, "a");
        server.wait_until("the second request is cancelled", |events| {
            events.cancelled == 1 && events.forwarded == 0 && events.open == 0
        });
        assert_eq!(server.log.get().requeued, [b"woken".len()]);
    });
}

#[test]
fn half_close_with_parked_request_cancels_all() {
    on_each_driver(SETTINGS, |server| {
        for (round, requests) in
            (1..).zip([[get("/forward?a"), get("/park?b")], [get("/park?b"), get("/forward?a")]])
        {
            let mut client = server.client();
            client.send(&requests.concat());
            client.half_close();
            server.wait_until("both requests are cancelled", |events| {
                events.cancelled == 2 * round && events.open == 0
            });
            client.assert_closed();
            assert!(server.log.get().half_closed.is_empty());
        }
        // A parked request that has completed no longer counts.
        let mut client = server.client();
        client.send(&[get("/forward?a"), get("/park?b")].concat());
        server.wait_until("one is parked", |events| events.parked == 1);
        wake(server, "b");
        client.half_close();
        server.wait_until("the half-close is reported", |events| events.half_closed == ["a"]);
        wake(server, "a");
        assert_eq!(client.response().body, b"woken");
        assert_eq!(client.response().body, b"woken");
        client.assert_closed();
    });
}

#[test]
fn pipeline_limits_apply_to_forwarded_requests() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        client.send(&[get("/forward?a"), post("/echo", b"e").repeat(200)].concat());
        client.half_close();
        server.wait_until("64 requests are queued", |events| events.calls == 64);
        client.assert_silent();
        assert_eq!(server.log.get().calls, 64);
        // The server sees the FIN although it has stopped reading.
        server.wait_until("the half-close is reported", |events| events.half_closed == ["a"]);
        wake(server, "a");
        assert_eq!(client.response().body, b"woken");
        for _ in 0..200 {
            assert_eq!(client.response().body, b"e");
        }
        client.assert_closed();

        let mut client = server.client();
        let before = server.log.get().calls;
        client.send(&get("/forward?b").repeat(100));
        server.wait_until("64 are forwarded", |events| events.forwarded == 64);
        client.assert_silent();
        assert_eq!(server.log.get().calls, before + 64);
        for round in 0..100 {
            server.wait_until("a request is forwarded", |events| events.forwarded > 0);
            wake(server, "b");
            assert_eq!(client.response().body, b"woken", "{round}");
        }

        let before = server.log.get().calls;
        client.send(&[get("/forward?c"), get("/big?300000").repeat(10)].concat());
        server.wait_until("1 MiB is queued", |events| events.calls == before + 5);
        client.assert_silent();
        assert_eq!(server.log.get().calls, before + 5);
        wake(server, "c");
        assert_eq!(client.response().body, b"woken");
        for _ in 0..10 {
            assert_eq!(client.response().body.len(), 300_000);
        }
    });
}

#[test]
fn last_request_can_be_forwarded() {
    on_each_driver(SETTINGS, |server| {
        for request in [
            &b"GET /forward_ms?20 HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\nrubbish\n\n"[..],
            b"GET /forward_ms?20 HTTP/1.0\r\n\r\n",
        ] {
            for is_half_closed in [false, true] {
                let mut client = server.client();
                client.send(&post("/echo", b"1"));
                client.send(request);
                if is_half_closed {
                    client.half_close();
                }
                assert_eq!(client.response().body, b"1");
                let response = client.response();
                assert_eq!(response.body, b"forwarded");
                assert!(response.head.contains("connection: close"));
                client.assert_closed();
            }
        }
        let mut client = server.client();
        client.send(&[get("/forward?a"), b"RUBBISH\n\n".to_vec()].concat());
        server.wait_until("the request is forwarded", |events| events.forwarded == 1);
        wake(server, "a");
        assert_eq!(client.response().body, b"woken");
        assert_eq!(client.response().status, 400);
        client.assert_closed();
        assert_eq!(server.log.get().cancelled, 0);
    });
}

#[test]
fn continue_follows_forwarded_response() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        for framing in ["content-length: 100000", "transfer-encoding: chunked"] {
            let head = format!(
                "POST /echo HTTP/1.1\r\nhost: test\r\nexpect: 100-continue\r\n{framing}\r\n\r\n"
            );
            client.send(&[get("/forward?a"), head.into_bytes()].concat());
            server.wait_until("the request is forwarded", |events| events.forwarded == 1);
            client.assert_silent();
            wake(server, "a");
            assert_eq!(client.response().body, b"woken");
            assert_eq!(client.head(), "http/1.1 100 continue\r\n\r\n");
            if framing.starts_with("content-length") {
                assert_eq!(client.request(&[b'b'; 100_000]).body.len(), 100_000);
            } else {
                assert_eq!(client.request(b"1\r\nz\r\n0\r\n\r\n").body, b"z");
            }
        }
    });
}

#[test]
fn only_partial_requests_time_out() {
    let settings = Settings {
        head_timeout_ms: SHORT_TIMEOUT_MS,
        idle_timeout_ms: SHORT_TIMEOUT_MS,
        ..SETTINGS
    };
    on_each_driver(settings, |server| {
        let slow = get(&format!("/forward_ms?{}", 2 * SHORT_TIMEOUT_MS));
        let mut whole = server.client();
        whole.send(&slow);
        let mut partial = server.client();
        partial.send(&[slow, b"GET /ec".to_vec()].concat());
        assert_eq!(whole.response().body, b"forwarded");
        assert_eq!(partial.response().body, b"forwarded");
        assert_eq!(partial.response().status, 408);
        whole.assert_closed();
        partial.assert_closed();
        assert_eq!(server.log.get().cancelled, 0);
    });
}

#[test]
fn shutdown_waits_for_forwarded_responses() {
    on_each_driver(SETTINGS, |server| {
        let (mut open, mut half) = (server.client(), server.client());
        let (mut idle, mut waker) = (server.client(), server.client());
        open.send(&[get("/forward?a"), post("/echo", b"behind"), get("/forward?b")].concat());
        half.send(&get("/forward?c"));
        half.half_close();
        server.wait_until("the half-close is reported", |events| events.half_closed == ["c"]);
        let wakes = ["a", "b", "c"].map(|name| get(&format!("/wake?{name}"))).concat();
        waker.send(&[get("/echo"), wakes[..5].to_vec()].concat());
        assert_eq!(waker.response().status, 200);
        assert_eq!(idle.request(&get("/echo")).status, 200);
        server.wait_until("all requests are dispatched", |events| events.calls == 6);
        server.begin_stop();
        idle.assert_closed();
        open.assert_silent();
        half.assert_silent();
        waker.send(&[&wakes[5..], &get("/forward_ms?1")].concat());
        for expected in [&b"yes"[..], b"yes", b"yes", b"forwarded"] {
            assert_eq!(waker.response().body, expected);
        }
        waker.assert_closed();
        for expected in [&b"woken"[..], b"behind"] {
            assert_eq!(open.response().body, expected);
        }
        for client in [&mut open, &mut half] {
            let response = client.response();
            assert_eq!(response.body, b"woken");
            assert!(response.head.contains("connection: close"));
            client.assert_closed();
        }
        assert_eq!(server.log.get().cancelled, 0);
    });
}
