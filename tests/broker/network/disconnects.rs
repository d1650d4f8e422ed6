//! Clients that disconnect before receiving their response.

use super::client::{Client, get};
use super::server::{SETTINGS, Server, on_each_driver};

type Disconnect = fn(Client) -> Option<Client>;

const DISCONNECTS: [(&str, Disconnect); 3] = [
    ("FIN", |client| {
        drop(client);
        None
    }),
    ("RST", |client| {
        client.reset();
        None
    }),
    ("half-close", |client| {
        client.half_close();
        Some(client)
    }),
];

/// Sends `requests`, one of which parks, and checks that every kind of disconnect cancels it.
fn assert_cancelled(requests: &[u8], calls: usize, requeued: &[usize]) {
    on_each_driver(SETTINGS, |server| {
        for (round, (name, disconnect)) in (1..).zip(DISCONNECTS) {
            let mut client = server.client();
            client.send(requests);
            server.wait_until("the request is parked", |events| {
                events.parked == 1 && events.calls == round * calls
            });
            let half_open = disconnect(client);
            server.wait_until(name, |events| events.cancelled == round && events.open == 0);
            let expected: Vec<usize> = requeued.repeat(round);
            assert_eq!(server.log.get().requeued, expected);
            if let Some(mut client) = half_open {
                client.assert_closed();
            }
        }
    });
}

#[test]
fn disconnect_cancels_parked_request() {
    assert_cancelled(&get("/park?a"), 1, &[]);
}

#[test]
fn pipelined_data_does_not_hide_disconnect() {
    let requests = [get("/park?a"), get("/echo"), get("/big?100")].concat();
    assert_cancelled(&requests, 3, &[100]);
    let partial = [get("/park?a"), b"GET /echo HT".to_vec()].concat();
    assert_cancelled(&partial, 1, &[]);
}

#[test]
fn later_data_does_not_hide_disconnect() {
    on_each_driver(SETTINGS, |server| {
        for (round, (name, disconnect)) in (1..).zip(DISCONNECTS) {
            let mut client = server.client();
            client.send(&get("/park?a"));
            server.wait_until("the request is parked", |events| events.parked == 1);
            client.send(&[get("/echo"), get("/big?7")].concat());
            let half_open = disconnect(client);
            server.wait_until(name, |events| events.cancelled == round && events.open == 0);
            drop(half_open);
        }
    });
}

#[test]
fn immediate_half_close_cancels_parked_request() {
    on_each_driver(SETTINGS, |server| {
        for round in 1..=20 {
            let mut client = server.client();
            client.send(&get("/park?a"));
            client.half_close();
            server.wait_until("the request is cancelled", |events| {
                events.calls == round && events.cancelled == round && events.open == 0
            });
        }
    });
}

#[test]
fn disconnect_is_detected_after_connection_close_header() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        client.send(b"GET /park?a HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\nrubbish");
        server.wait_until("the request is parked", |events| events.parked == 1);
        drop(client);
        server.wait_until("the request is cancelled", |events| {
            events.cancelled == 1 && events.open == 0
        });
    });
}

#[test]
fn unsent_delivery_is_requeued() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        let count = 64 * 1024 * 1024;
        client.send(&get(&format!("/big?{count}")));
        server.wait_until("the request is dispatched", |events| events.calls == 1);
        client.reset();
        server.wait_until("the delivery is requeued", |events| {
            events.requeued == [count] && events.open == 0
        });
    });
}

/// Whether the server still has a descriptor for this connection. Orphaned sockets have inode 0 in
/// `/proc/net/tcp`.
fn server_socket_is_open(client: &Client) -> bool {
    let port = |address: std::io::Result<std::net::SocketAddr>| {
        format!(":{:04X}", address.expect("an address").port())
    };
    let client_port = port(client.socket.local_addr());
    let server_port = port(client.socket.peer_addr());
    let table = std::fs::read_to_string("/proc/net/tcp").expect("a table");
    table.lines().any(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        words[1].ends_with(&server_port) && words[2].ends_with(&client_port) && words[9] != "0"
    })
}

#[test]
fn socket_is_released_while_client_stays_open() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        client.send(b"GET /park?a HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
        server.wait_until("the request is parked", |events| events.parked == 1);
        // A read of the table can skip entries while other sockets close.
        server.wait_until("the socket is listed", |_| server_socket_is_open(&client));
        assert_eq!(server.client().request(&get("/wake?a")).body, b"yes");
        assert_eq!(client.response().body, b"woken");
        client.assert_closed();
        server.wait_until("the connection is closed", |_| !server_socket_is_open(&client));
    });
}

#[test]
fn sent_delivery_is_not_requeued() {
    on_each_driver(SETTINGS, |server| {
        let mut client = server.client();
        assert_eq!(client.request(&get("/big?1000")).body.len(), 1_000);
        client.send(&get("/park?a"));
        server.wait_until("the request is parked", |events| events.parked == 1);
        assert_eq!(server.client().request(&get("/wake?a")).body, b"yes");
        assert_eq!(client.response().body, b"woken");
        client.reset();
        server.wait_until("the connection is closed", |events| events.open == 0);
        assert!(server.log.get().requeued.is_empty());
        assert_eq!(server.log.get().cancelled, 0);
    });
}

#[test]
fn reused_slot_gets_no_stale_response() {
    on_each_driver(SETTINGS, |server: &Server| {
        for _ in 0..50 {
            let mut gone = server.client();
            gone.send(&get("/park?gone"));
            server.wait_until("the request is parked", |events| events.parked == 1);
            drop(gone);
            server.wait_until("the request is cancelled", |events| events.parked == 0);
            let mut client = server.client();
            client.send(&get("/park?here"));
            server.wait_until("the request is parked", |events| events.parked == 1);
            let mut other = server.client();
            assert_eq!(other.request(&get("/wake?gone")).body, b"no");
            assert_eq!(other.request(&get("/wake?here")).body, b"yes");
            assert_eq!(client.response().body, b"woken");
        }
    });
}
