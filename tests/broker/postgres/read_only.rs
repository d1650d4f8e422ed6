//! A database that is read-only for a while. A session keeps the default that it started with.

use serde_json::json;

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, assert_unavailable, broker_on, configure, declare, terminate_sessions,
    wait_for_degraded_reason, wait_until_connected,
};
use crate::durable::fixture::wait_until_drained;
use crate::support::{Broker, Database, Server, eventually_within, wait_until_formed};

/// Applies only to new sessions.
fn set_read_only(database: &Database, is_read_only: bool) {
    let mut client = database.client();
    let name = database.name();
    let alter = format!("ALTER DATABASE {name} SET default_transaction_read_only = {is_read_only}");
    for statement in ["SET default_transaction_read_only = off", &alter] {
        client.batch_execute(statement).expect("change the default");
    }
}

fn push(broker: &Broker, payload: u32) -> serde_json::Value {
    let body = json!({"items": [{"queue": "q", "payload": payload}]});
    broker.plain_client().post("/api/v1/push", &body).expect(201)[0]["status"].take()
}

#[test]
fn brokers_recover_without_losing_their_sessions_again() {
    let database = Database::create();
    let builder = broker_on(&database).set("QUEEN_LOG_GROUPS", 2);
    let brokers = [(); 2].map(|()| builder.clone().start());
    wait_until_formed(&brokers.each_ref());
    brokers.iter().for_each(wait_until_connected);
    set_read_only(&database, true);
    terminate_sessions(&database);
    for broker in &brokers {
        wait_for_degraded_reason(broker, "read-only");
        assert_unavailable(&configure(&broker.queue("during"), json!({})));
    }
    set_read_only(&database, false);
    for broker in &brokers {
        wait_until_connected(broker);
        declare(&broker.queue("after"), json!({}));
        eventually_within(WAIT_TIMEOUT, "a push is committed", || push(broker, 1) == "queued");
    }
}

#[test]
fn writes_fail_as_not_applied_and_listings_work() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    wait_until_connected(&broker);
    set_read_only(&database, true);
    terminate_sessions(&database);
    wait_for_degraded_reason(&broker, "read-only");
    assert_eq!(push(&broker, 7), "buffered");
    let body = br#"{"value":1,"forever":true}"#;
    let response = broker.plain_client().request("PUT", "/api/v1/kv/n/k", Some(body));
    assert!(response.status == 503 && !response.text().contains("outcome_unknown"), "{response:?}");
    eventually_within(WAIT_TIMEOUT, "grants are listed", || {
        broker.plain_client().get("/api/v1/system/grants").status == 200
    });
    set_read_only(&database, false);
    wait_until_drained(&broker);
    let popped = broker.plain_client().get("/api/v1/pop/queue/q").expect(200);
    assert_eq!(popped["messages"][0]["data"], 7);
}

#[test]
fn list_of_hosts_is_searched_again() {
    let primary = Server::start().database();
    let standby = primary.start_standby();
    let (first, second, name) = (primary.port(), standby.port(), primary.name());
    let url = format!(
        "postgres://queen@127.0.0.1:{first},127.0.0.1:{second}/{name}?target_session_attrs=read-write"
    );
    let broker = broker_on(&primary).set("DATABASE_URL", url).start();
    wait_until_connected(&broker);
    for database in [&primary, &standby] {
        database.execute("ALTER SYSTEM RESET synchronous_standby_names");
        database.execute("SELECT pg_reload_conf()");
    }
    standby.server().promote();
    // This also applies to open sessions.
    primary.execute("ALTER SYSTEM SET default_transaction_read_only = on");
    primary.execute("SELECT pg_reload_conf()");
    eventually_within(WAIT_TIMEOUT, "the broker writes to the second host", || {
        push(&broker, 1) == "queued" && primary.sessions().is_empty()
    });
}
