//! Startup: the catalog loads before the listener opens, unless the database is unavailable.

use std::fs;
use std::thread;
use std::time::Instant;

use serde_json::{Value, json};

use crate::catalog::fixtures::{
    DATABASE_URL, WAIT_TIMEOUT, assert_serves, assert_unavailable, broker_on, configure, declare,
    delete, durable, has_option, wait_for_option, wait_until_connected, wait_until_disconnected,
};
use crate::support::broker::free_port;
use crate::support::queue::numbers;
use crate::support::{
    Broker, BrokerBuilder, Client, Database, Server, eventually, eventually_within,
    wait_until_formed,
};

/// Sends a request as soon as the listener accepts a connection.
#[track_caller]
fn first_response(broker: &Broker, method: &str, target: &str, body: Option<&[u8]>) -> Value {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match Client::try_connect(broker.address()) {
            Ok(client) => {
                let mut client = client.with_header("x-queen-tenant", TENANT);
                return client.request(method, target, body).json();
            }
            Err(_) if Instant::now() < deadline => thread::yield_now(),
            Err(err) => panic!("{err}: {}", broker.output()),
        }
    }
}

/// Waits for the sessions and the listener to close, so that the next broker evicts this one at once.
fn kill_and_disconnect(broker: &Broker, database: &Database) {
    broker.kill();
    eventually_within(WAIT_TIMEOUT, "the broker's sockets are closed", || {
        database.sessions().is_empty() && Client::try_connect(broker.address()).is_err()
    });
}

const TENANT: &str = "11111111-2222-4333-8444-555555555555";

#[test]
fn first_request_sees_every_declaration() {
    let database = Database::create();
    let builder = broker_on(&database);
    let broker = builder.clone().start();
    let queues: Vec<_> = (0..20).map(|_| broker.queue("early")).collect();
    for queue in &queues {
        declare(queue, json!({"maxLength": 7}));
    }
    drop(queues);
    kill_and_disconnect(&broker, &database);
    for _ in 0..3 {
        let broker = builder.spawn();
        let list = first_response(&broker, "GET", "/api/v1/ephemeral/queues", None);
        assert_eq!(list["count"], 20, "{list}");
        let rows = list["queues"].as_array().expect("queues");
        for row in rows {
            assert_eq!(row["tier"], "declared", "{row}");
            assert_eq!(row["options"]["maxLength"], 7, "{row}");
        }
        kill_and_disconnect(&broker, &database);
    }
}

#[test]
fn first_request_sees_grants() {
    let database = Database::create();
    let builder = broker_on(&database).set("QUEEN_TENANCY_HEADER", true);
    // Create the schema.
    builder.clone().start().terminate();
    let grant = format!("INSERT INTO queen.ephemeral_grant (tenant) VALUES ('{TENANT}')");
    database.execute(&grant);
    for _ in 0..3 {
        let broker = builder.spawn();
        let body = json!({"queue": "granted", "messages": [{"payload": 1}]}).to_string();
        let target = "/api/v1/ephemeral/push";
        let response = first_response(&broker, "POST", target, Some(body.as_bytes()));
        assert_eq!(response, json!({"pushed": 1, "expiresAt": null}));
        kill_and_disconnect(&broker, &database);
    }
}

#[test]
fn concurrent_brokers_start_on_empty_database() {
    let database = Database::create();
    let builder = broker_on(&database);
    let brokers: Vec<Broker> = thread::scope(|scope| {
        let starts: Vec<_> = (0..4).map(|_| scope.spawn(|| builder.clone().start())).collect();
        let brokers = starts.into_iter().map(|start| start.join());
        brokers.map(|broker| broker.expect("successful start")).collect()
    });
    wait_until_formed(&Vec::from_iter(&brokers));
    let first = brokers[0].queue("together");
    declare(&first, json!({"maxLength": 7}));
    for broker in &brokers {
        wait_until_connected(broker);
        wait_for_option(&broker.queue_named(&first.name), "maxLength", 7);
    }
}

#[test]
fn starts_degraded_when_database_is_down() {
    let database = Server::start().database();
    let builder = broker_on(&database);
    let broker = builder.clone().start();
    let stored = broker.queue("stored");
    declare(&stored, json!({"maxLength": 7}));
    let (stored, unused) = (stored.name.clone(), broker.queue("unused").name.clone());
    broker.terminate();
    database.server().stop();

    let broker = builder.start();
    wait_until_disconnected(&broker);
    let implicit = broker.queue("implicit");
    assert_serves(&implicit);
    // Until the catalog loads, any queue might be declared, so all changes are rejected.
    for queue in [&broker.queue_named(&stored), &implicit] {
        assert_unavailable(&configure(queue, json!({})));
        assert_unavailable(&delete(queue));
    }
    let early = broker.queue_named(&stored);
    early.push(&numbers(0..9));
    let leased = early.pop_one("group=g");
    assert_eq!(early.row().expect("queue is listed")["tier"], "implicit");

    database.server().restart();
    wait_until_connected(&broker);
    // The queue is promoted and keeps its messages, even above the declared limit.
    assert!(has_option(&early, "maxLength", 7));
    early.ack(Some("g"), &[leased]);
    assert_eq!(early.pop_payloads("group=g&batch=20"), numbers(1..9));
    assert_eq!(implicit.row().expect("queue is listed")["tier"], "implicit");
    declare(&broker.queue_named(&unused), json!({}));
    assert_eq!(early.delete(), (true, true));
}

#[test]
fn startup_waits_for_database() {
    let database = Server::start().database();
    let builder = broker_on(&database);
    let broker = builder.clone().start();
    let queue = broker.queue("waited-for");
    declare(&queue, json!({"maxLength": 7}));
    drop(queue);
    broker.terminate();
    // Hide the socket, because restarting the server can take longer than the broker waits.
    let socket_dir = database.socket_dir();
    let hidden = socket_dir.with_extension("hidden");
    fs::rename(&socket_dir, &hidden).expect("hide the socket");
    let broker = builder.set(DATABASE_URL, database.socket_url()).spawn();
    broker.wait_for_log(r#"the broker is degraded connection="catalog""#);
    assert!(!broker.is_healthy());
    fs::rename(&hidden, &socket_dir).expect("restore the socket");
    let list = first_response(&broker, "GET", "/api/v1/ephemeral/queues", None);
    assert_eq!(list["count"], 1, "{list}");
    wait_until_connected(&broker);
}

#[test]
fn starts_degraded_when_database_hangs() {
    let database = Server::start().database();
    let builder = broker_on(&database);
    database.server().hang();
    let broker = builder.start();
    wait_until_disconnected(&broker);
    let queue = broker.queue("hanging");
    assert_serves(&queue);
    assert_unavailable(&configure(&queue, json!({})));
    database.server().resume();
    wait_until_connected(&broker);
    declare(&queue, json!({}));
}

#[test]
#[ignore = "slow"]
fn starts_degraded_when_schema_creation_is_blocked() {
    let database = Database::create();
    let mut other_session = database.client();
    other_session.batch_execute("BEGIN; CREATE SCHEMA queen").expect("create schema");
    let broker = broker_on(&database).start();
    wait_until_disconnected(&broker);
    let queue = broker.queue("early");
    for _ in 0..3 {
        assert_serves(&queue);
        assert_unavailable(&configure(&queue, json!({})));
    }
    other_session.batch_execute("ROLLBACK").expect("roll back");
    wait_until_connected(&broker);
    declare(&queue, json!({}));
}

fn with_pg_variables(database: &Database, host: &str) -> BrokerBuilder {
    durable()
        .set("PG_HOST", host)
        .set("PG_PORT", database.port())
        .set("PG_USER", "queen")
        .set("PG_DATABASE", database.name())
}

#[test]
fn connects_by_url_or_variables_over_tcp_or_socket() {
    let database = Database::create();
    let socket_dir = database.socket_dir().display().to_string();
    let builders = [
        durable().set(DATABASE_URL, database.url()),
        durable().set(DATABASE_URL, database.socket_url()),
        with_pg_variables(&database, "127.0.0.1"),
        with_pg_variables(&database, &socket_dir),
    ];
    for builder in builders {
        let broker = builder.start();
        wait_until_connected(&broker);
        declare(&broker.queue("named"), json!({}));
        broker.terminate();
    }
}

#[test]
fn connection_error_reveals_no_address() {
    let url = format!("postgres://queen@127.0.0.77:{}/nowhere", free_port());
    let broker = durable().set(DATABASE_URL, url).set("QUEEN_LOG", "trace").start();
    eventually("the error is reported", || wait_until_disconnected(&broker).contains("refused"));
    let mut client = broker.plain_client();
    let targets = ["/health", "/metrics", "/metrics/prometheus", "/api/v1/pop/queue/q"];
    let responses = targets.map(|target| client.get(target).text());
    broker.terminate();
    for text in responses.into_iter().chain([broker.output()]) {
        assert!(!text.contains("127.0.0.77"), "{text}");
    }
}
