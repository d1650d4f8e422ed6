//! Port binding and graceful shutdown.

use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use queen_net::listener;

use super::client::{Client, get, post};
use super::server::{SETTINGS, Server, on_each_driver};
use crate::support::eventually_within;

#[test]
fn time_wait_does_not_block_restart() {
    let first = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = first.local_addr().unwrap();
    let client = TcpStream::connect(address).unwrap();
    // Closed by the server first: its port stays in TIME_WAIT.
    drop(first.accept().unwrap());
    drop(client);
    drop(first);
    // A child forked by another test holds a closed socket until it executes. TIME_WAIT lasts 60 s.
    let timeout = Duration::from_secs(10);
    eventually_within(timeout, "the probe succeeds", || listener::probe(address).is_ok());
    eventually_within(timeout, "the port is bound", || listener::bind(address, 16, 1).is_ok());
}

#[test]
fn burst_of_connections_is_accepted_in_batches() {
    on_each_driver(SETTINGS, |server| {
        let mut clients = Vec::new();
        // The first connection blocks the core on the log's lock, so the others stay queued.
        server.log.update(|_| clients.resize_with(100, || server.client()));
        server.wait_until("all are accepted", |events| events.open == clients.len());
        assert!(server.log.get().consecutive_changes_max <= 16);
    });
}

fn during_shutdown(server: &Server, check: impl FnOnce()) {
    server.begin_stop();
    check();
}

#[test]
fn shutdown_completes_in_flight_requests() {
    on_each_driver(SETTINGS, |server| {
        let (mut idle, mut parked) = (server.client(), server.client());
        let (mut pipelined, mut partial) = (server.client(), server.client());
        assert_eq!(idle.request(&get("/echo")).status, 200);
        parked.send(&get("/park?a"));
        pipelined.send(&[get("/park?b"), post("/echo", b"behind"), get("/park?c")].concat());
        let request = post("/echo", b"body");
        partial.send(&request[..request.len() - 1]);
        server.wait_until("all requests are dispatched", |events| {
            events.calls == 5 && events.open == 4
        });
        let start = Instant::now();
        during_shutdown(server, || {
            idle.assert_closed();
            let response = parked.response();
            assert_eq!(response.body, b"stopping");
            assert!(response.head.contains("connection: close"));
            parked.assert_closed();
            assert_eq!(pipelined.response().body, b"stopping");
            assert_eq!(pipelined.response().body, b"behind");
            let response = pipelined.response();
            assert!(response.head.contains("connection: close"));
            pipelined.assert_closed();
            partial.send(&request[request.len() - 1..]);
            let response = partial.response();
            assert_eq!(response.body, b"body");
            assert!(response.head.contains("connection: close"));
            partial.assert_closed();
        });
        assert!(start.elapsed() < super::server::TEST_TIMEOUT);
        assert_eq!(server.log.get().cancelled, 0);
    });
}

#[test]
fn shutdown_serves_the_accept_queue() {
    on_each_driver(SETTINGS, |server| {
        for _ in 0..3 {
            assert_eq!(server.client().request(&get("/echo")).status, 200);
        }
        let mut silent = server.client();
        let (mut clients, mut stopped) = (Vec::<Client>::new(), Instant::now());
        // The first request blocks the core on the log's lock, so later connections stay queued.
        server.log.update(|_| {
            for _ in 0..200 {
                let mut client = server.client();
                client.send(&get("/echo"));
                clients.push(client);
            }
            stopped = Instant::now();
            server.begin_stop();
        });
        silent.assert_closed();
        assert!(
            stopped.elapsed().as_millis() >= 200,
            "a new connection gets time to send its request"
        );
        for mut client in clients {
            assert_eq!(client.response().status, 200);
        }
    });
}

#[test]
fn shutdown_closes_the_listener() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        assert_eq!(client.request(&get("/echo")).status, 200);
        server.begin_stop();
        client.assert_closed();
        let start = Instant::now();
        while TcpStream::connect(server.address).is_ok() {
            assert!(start.elapsed() < super::server::TEST_TIMEOUT, "still listening");
        }
    });
}
