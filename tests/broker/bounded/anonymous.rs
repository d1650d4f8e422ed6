//! Clients without a valid token cannot take connections or buffers from the others.

use std::assert_matches;
use std::io::Write;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use queen_auth::{Algorithm, sign_token};
use queen_types::limits::DRAIN_WRITE_MS;
use serde_json::json;

use crate::support::poll::step;
use crate::support::session::calls::Frame;
use crate::support::session::{End, VERSION, raw_frame};
use crate::support::setup::in_parallel;
use crate::support::tls::Certificate;
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{Broker, BrokerBuilder, Client, Database, Session, Setup, eventually};

const METRICS: &str = "/metrics/prometheus";
const QUEUES: &str = "/api/v1/ephemeral/queues";
const CONNECTIONS_FILL: &str = r#"queen_budget_fill_ratio{budget="connections"}"#;
/// The connections that may be open beyond the limit.
const RESERVE: usize = 64;

fn with_auth(builder: BrokerBuilder) -> BrokerBuilder {
    builder.set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).set("QUEEN_HEAD_TIMEOUT_MS", 600_000)
}

/// The total limits the kernel's socket buffers, so that they fill quickly.
fn small_broker() -> BrokerBuilder {
    with_auth(BrokerBuilder::any()).set("QUEEN_SHARDS", 1).set("QUEEN_MEMORY_BYTES", 256 << 20)
}

fn admin(broker: &Broker) -> Client {
    broker.plain_client().with_header("authorization", &bearer("admin", "root"))
}

fn end_user() -> String {
    bearer_with(json!({"role": "end-user", "sub": "ada", "queen_scope": {}}))
}

fn expired() -> String {
    let claims = json!({"role": "admin", "exp": 1});
    format!("Bearer {}", sign_token(Algorithm::HS256, SECRET.as_bytes(), &claims).unwrap())
}

fn sample(broker: &Broker, name: &str) -> f64 {
    let response = admin(broker).get(METRICS);
    assert_eq!(response.status, 200, "{response:?}");
    let text = response.text();
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

/// Pipelines as many of `count` requests as the socket takes, and reads no response.
fn never_read(client: Client, target: &str, count: usize) -> Client {
    let requests = client.request_bytes("GET", target, None).repeat(count);
    client.stream().set_nonblocking(true).unwrap();
    let _ = client.stream().write(&requests).unwrap();
    client
}

/// Waits until the broker serves no requests other than those of this function.
///
/// Filling the sockets takes seconds of CPU time, so the wait is limited by the number of requests
/// that were `sent`, not by a deadline.
fn wait_until_stalled(broker: &Broker, sent: usize) {
    let requests = || sample(broker, "queen_requests_total") as usize;
    let (mut previous, mut served, mut repeats) = (requests(), 0, 0);
    while repeats < 3 {
        step();
        let current = requests();
        let others = current.checked_sub(previous + 1).expect("each scrape is counted");
        served += others;
        assert!(served <= sent, "{served} requests were served, but only {sent} were sent");
        repeats = if others == 0 { repeats + 1 } else { 0 };
        previous = current;
    }
}

#[test]
fn unread_scrapes_affect_neither_calls_nor_scrapes_nor_shutdown() {
    in_parallel(&["off", "on"], |tenancy| {
        let builder = small_broker().set("QUEEN_CONNECTION_BUFFER_BYTES", 1 << 20);
        let builder = builder.set("QUEEN_EPHEMERAL_REQUIRE_GRANT", "off");
        let broker = builder.set("QUEEN_TENANCY_HEADER", tenancy).start();
        let _unread = [(); 80].map(|()| never_read(broker.plain_client(), METRICS, 30));
        wait_until_stalled(&broker, 80 * 30);

        let tenant = "00000000-0000-0000-0000-000000000001";
        let session =
            || Session::connect(admin(&broker).with_header("x-queen-tenant", tenant), json!({}));
        let (mut worker, mut caller) = (session(), session());
        worker.serve("echo", json!({"slots": 64}));
        for call in caller.call_all((0..64).map(|_| Frame::call("echo", 1))) {
            worker.echo();
            assert_eq!(caller.reply(call), 1);
        }
        drop((worker, caller));
        eventually("an anonymous scrape succeeds", || {
            broker.plain_client().get(METRICS).status == 200
        });

        let signal = Instant::now();
        broker.terminate();
        assert!(signal.elapsed() < Duration::from_millis(DRAIN_WRITE_MS));
    });
}

#[test]
fn unread_responses_for_unusable_tokens_use_no_response_budget() {
    let broker = small_broker().start();
    let _unread = [expired(), end_user()].map(|token| {
        let mut client = broker.plain_client().with_header("authorization", &token);
        // The token is cached from now on.
        assert_matches!(client.get(QUEUES).status, 401 | 403);
        never_read(client, "/dashboard/api.js", 400)
    });
    wait_until_stalled(&broker, 2 * 400);
    assert_eq!(sample(&broker, r#"queen_buffer_bytes{budget="responses"}"#), 0.0);
}

/// Opens one connection of each kind that does not count as having a token.
fn anonymous_connections(broker: &Broker) -> Vec<TcpStream> {
    let requested = |token: &str, target| {
        let mut client = broker.plain_client().with_header("authorization", token);
        client.get(target);
        client.stream().try_clone().unwrap()
    };
    let mut partial = broker.plain_client();
    partial.send_raw(b"GET /livez HTTP/1.1\r\n");
    let session = Session::open(broker.plain_client().with_header("authorization", &end_user()));
    vec![
        TcpStream::connect(broker.address()).unwrap(),
        partial.stream().try_clone().unwrap(),
        session.stream().try_clone().unwrap(),
        requested("none", "/livez"),
        requested("none", "/internal/v1/peer"),
        requested(&expired(), QUEUES),
        requested(&end_user(), QUEUES),
        requested(&end_user(), "/livez"),
        requested(&bearer("", "no-role"), "/livez"),
    ]
}

fn silent(broker: &Broker, count: usize) -> Vec<TcpStream> {
    Vec::from_iter((0..count).map(|_| TcpStream::connect(broker.address()).unwrap()))
}

/// Discards any input.
fn is_closed(mut socket: &TcpStream) -> bool {
    socket.set_nonblocking(true).unwrap();
    let result = std::io::copy(&mut socket, &mut std::io::sink());
    !result.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

#[test]
fn anonymous_connections_are_evicted_at_the_limit() {
    let certificate = Certificate::new();
    let setups = Setup::each_driver_with(2).into_iter();
    let cases = Vec::from_iter(setups.flat_map(|setup| [(setup, false), (setup, true)]));
    in_parallel(&cases, |&(setup, has_tls)| {
        let builder = with_auth(BrokerBuilder::new(setup)).set("QUEEN_MAX_CONNECTIONS", 20);
        let broker = if has_tls { builder.with_tls(&certificate) } else { builder }.start();
        let mut scraper = admin(&broker);
        assert_eq!(scraper.get(METRICS).status, 200);
        let user = Session::connect(broker.plain_client(), json!({"token": &end_user()[7..]}));
        let oldest = anonymous_connections(&broker);
        let mut flood = silent(&broker, 2 * RESERVE);
        eventually("the oldest connections are closed", || {
            flood.extend(silent(&broker, 1));
            oldest.iter().all(is_closed)
        });
        assert!(!is_closed(&user.stream()));
        assert_eq!(scraper.get(METRICS).status, 200);
        broker.plain_client().get("/livez").expect(200);
        admin(&broker).get(QUEUES).expect(200);
        assert!(sample(&broker, CONNECTIONS_FILL) < 0.5);
        assert!(sample(&broker, "queen_connections ") <= (20 + RESERVE + 1) as f64);
        let warning = "closing the oldest anonymous connections";
        eventually("the log has a warning", || broker.output().contains(warning));
    });
}

/// A proxy sends the requests of many clients over one connection.
#[test]
fn session_does_not_inherit_the_admission_of_its_connection() {
    let broker = with_auth(BrokerBuilder::any()).set("QUEEN_MAX_CONNECTIONS", 4).start();
    let open_after_a_trusted_request = |token: &str| {
        let mut client = broker.plain_client();
        client.send_raw(&admin(&broker).request_bytes("GET", QUEUES, None));
        client.read().expect(200);
        Session::open(client.with_header("authorization", token)).kept_open()
    };
    let mut trusted = open_after_a_trusted_request(&bearer("admin", "root"));
    let mut user = open_after_a_trusted_request(&end_user());
    user.expect(200, json!({"op": "connect", "version": VERSION}));
    let anonymous = ["none", &end_user(), "none", &end_user()].map(open_after_a_trusted_request);
    admin(&broker).get(QUEUES).expect(200);

    let mut flood = silent(&broker, 2 * RESERVE);
    eventually("the anonymous sessions are closed", || {
        flood.extend(silent(&broker, 1));
        anonymous.iter().all(|session| is_closed(&session.stream()))
    });
    trusted.expect(200, json!({"op": "connect", "version": VERSION}));
    user.ping();
}

#[test]
fn stalled_anonymous_request_does_not_inherit_the_admission_of_its_connection() {
    let broker = with_auth(BrokerBuilder::any()).set("QUEEN_MAX_CONNECTIONS", 2).start();
    let stall = |framing: &str| {
        let mut client = broker.plain_client();
        client.send_raw(&admin(&broker).request_bytes("GET", QUEUES, None));
        client.read().expect(200);
        let head =
            format!("GET /livez HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\n{framing}\r\n\r\n");
        client.send_raw(head.as_bytes());
        client.wait_for_response();
        client
    };
    let stalled = ["content-length: 9000", "transfer-encoding: chunked"].repeat(2);
    let stalled = Vec::from_iter(stalled.into_iter().map(stall));

    let mut flood = silent(&broker, 2 * RESERVE);
    eventually("the stalled connections are closed", || {
        flood.extend(silent(&broker, 1));
        stalled.iter().all(|client| is_closed(client.stream()))
    });
}

#[test]
fn clients_connect_while_anonymous_ones_keep_reconnecting() {
    let certificate = Certificate::new();
    let builder = with_auth(BrokerBuilder::any()).set("QUEEN_SHARDS", 3).with_tls(&certificate);
    let broker = builder.set("QUEEN_MAX_CONNECTIONS", 20).start();
    let mut flood = silent(&broker, 2 * RESERVE);
    let is_done = AtomicBool::new(false);
    // A stalled test machine can use up the grace period, so a few attempts may fail.
    let successes = std::thread::scope(|scope| {
        scope.spawn(|| {
            eventually("the clients have finished", || {
                flood.retain(|socket| !is_closed(socket));
                flood.extend(silent(&broker, 2 * RESERVE - flood.len()));
                is_done.load(Ordering::Relaxed)
            });
        });
        let open = |_: &u8| matches!(Session::try_open(admin(&broker)), Ok(Ok(_)));
        let successes = (0..6).filter(open).count();
        is_done.store(true, Ordering::Relaxed);
        successes
    });
    assert!(successes >= 4, "{successes} of 6 clients have connected");
}

#[test]
fn full_broker_serves_probes_scrapes_and_peers_and_says_that_it_is_full() {
    let database = Database::create();
    let builder = with_auth(BrokerBuilder::any()).on_database(&database);
    let broker = builder.clone().set("QUEEN_MAX_CONNECTIONS", 2).start();
    let mut clients = Vec::new();
    eventually("the broker is full", || {
        let mut client = admin(&broker);
        clients.extend((client.get(QUEUES).status == 200).then_some(client));
        clients.len() == 2
    });
    admin(&broker).get(QUEUES).assert_error(503, "too_many_connections");
    let connect = json!({"op": "connect", "version": VERSION, "token": &end_user()[7..]});
    Session::open(broker.plain_client()).expect(503, connect);
    broker.plain_client().get("/livez").expect(200);
    eventually("the broker is ready", || broker.plain_client().get("/readyz").status == 200);
    assert_eq!(admin(&broker).get("/api/v1/system/metrics").status, 200);
    assert_eq!(sample(&broker, CONNECTIONS_FILL), 1.0);
    eventually("the log has a warning", || broker.output().contains("rejecting new clients"));

    let follower = builder.start();
    eventually("the new broker forwards to the full one", || {
        admin(&follower).get("/api/v1/resources/queues").status == 200
    });
}

#[test]
fn client_at_the_limit_can_replace_its_connection() {
    let broker =
        BrokerBuilder::any().set("QUEEN_SHARDS", 1).set("QUEEN_MAX_CONNECTIONS", 1).start();
    let mut client = broker.plain_client();
    for _ in 0..5 {
        client.get(QUEUES).expect(200);
        // The broker sees the new connection before the close of the old one.
        broker.while_stopped(|| {
            let mut next = broker.plain_client();
            next.send("GET", QUEUES, None);
            client = next;
        });
        client.read().expect(200);
    }
}

#[test]
fn shutdown_serves_one_pipelined_request_of_an_anonymous_client() {
    let broker = small_broker().start();
    let mut client = broker.plain_client();
    let request = client.request_bytes("GET", "/livez", None);
    let mut idle = broker.plain_client();
    idle.get("/livez").expect(200);
    client.send_raw(&[&request[..], &request[..1]].concat());
    client.read().expect(200);
    broker.send_sigterm();
    assert!(idle.is_closed());
    client.send_raw(&request.repeat(3)[1..]);
    assert_eq!(client.read().header("connection"), Some("close"));
}

#[test]
fn pings_before_connect_are_limited() {
    let broker = small_broker().start();
    let mut session = Session::open(broker.plain_client());
    session.send_raw(&raw_frame(0x8a, "").repeat(20_000));
    session.send(json!({"op": "connect", "version": VERSION, "token": &end_user()[7..]}));
    assert_eq!(session.try_take(|_| true), Err(End::Closed(1008)));
}
