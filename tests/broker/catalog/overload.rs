//! Bursts of `configure` requests: backpressure, group commit and client disconnects.

use serde_json::json;

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, assert_serves, broker_on, declare, has_option, wait_until_connected,
    wait_until_stored, within_timeout,
};
use crate::support::queue::unique;
use crate::support::{Broker, Client, Database, Server, eventually_within};

const CONFIGURE: &str = "/api/v1/ephemeral/configure";

/// Enough to overflow the catalog inbox.
const REQUESTS: usize = 2_880;

/// Sends a `configure` request on each of many connections, for queues prefixed with `name`.
fn flood(broker: &Broker, name: &str) -> Vec<Client> {
    let mut clients = Vec::from_iter((0..REQUESTS).map(|_| broker.plain_client()));
    broker.while_stopped(|| {
        for (number, client) in clients.iter_mut().enumerate() {
            let body = json!({"queue": format!("{name}.{number}"), "options": {"maxLength": 7}});
            client.send("POST", CONFIGURE, Some(body.to_string().as_bytes()));
        }
    });
    clients
}

#[test]
fn burst_is_rejected_promptly_when_database_hangs() {
    let database = Server::start().database();
    let broker = broker_on(&database).start();
    let queue = broker.queue("served");
    declare(&queue, json!({}));
    database.server().hang();
    let mut clients = flood(&broker, &unique("flood"));
    assert_serves(&queue);
    let (mut unavailable, mut overloaded) = (0, 0);
    let read = |client: &mut Client| {
        let response = client.read();
        match response.status {
            503 => {
                response.assert_error(503, "ephemeral_unavailable");
                unavailable += 1;
            }
            _ => {
                response.assert_error(429, "overloaded");
                assert_eq!(response.header("retry-after"), Some("1"));
                overloaded += 1;
            }
        }
    };
    within_timeout("the burst", || clients.iter_mut().for_each(read));
    assert_eq!(unavailable + overloaded, REQUESTS);
    assert!(unavailable > 0);
    database.server().resume();
    wait_until_connected(&broker);
    wait_until_stored(&queue, &json!({"maxLength": 9}));
}

#[test]
fn burst_is_group_committed() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let name = unique("batch");
    let started_at = broker.sample("queen_catalog_transactions_total");
    let mut clients = flood(&broker, &name);
    let mut stored = 0;
    for client in &mut clients {
        let response = client.read();
        if response.status == 201 {
            stored += 1;
        } else {
            response.assert_error(429, "overloaded");
        }
    }
    let transactions = broker.sample("queen_catalog_transactions_total") - started_at;
    assert!(stored >= 1_000, "{stored}");
    assert!(transactions * 10.0 < f64::from(stored), "{transactions}");
    let sql = "SELECT count(*) FROM queen.ephemeral_queue";
    let row = database.client().query_one(sql, &[]);
    assert_eq!(row.expect("count").get::<_, i64>(0), i64::from(stored));
}

#[test]
fn disconnects_leave_catalog_consistent() {
    let database = Database::create();
    let builder = broker_on(&database);
    let broker = builder.clone().start();
    let name = unique("vanished");
    for client in flood(&broker, &name) {
        client.reset();
    }
    // No request of the burst may reach the catalog after the last one.
    eventually_within(WAIT_TIMEOUT, "the connections are closed", || {
        broker.sample("queen_connections") == 1.0
    });
    let last = json!({"queue": "last", "options": {}});
    eventually_within(WAIT_TIMEOUT, "a request is accepted", || {
        broker.plain_client().post(CONFIGURE, &last).status == 201
    });
    let count = |broker: &Broker| {
        let list = broker.plain_client().get("/api/v1/ephemeral/queues");
        list.expect(200)["count"].as_i64().expect("count")
    };
    let sql = "SELECT count(*) FROM queen.ephemeral_queue";
    eventually_within(WAIT_TIMEOUT, "the listing matches the table", || {
        let row = database.client().query_one(sql, &[]);
        row.expect("count").get::<_, i64>(0) == count(&broker)
    });
    let before = count(&broker);
    broker.kill();
    let broker = broker.restart();
    assert_eq!(count(&broker), before);
    assert!(has_option(&broker.queue_named("last"), "maxLength", 10_000));
}
