//! Incompatible or misconfigured PostgreSQL servers and the errors the broker reports for them.

use serde_json::json;

use crate::catalog::fixtures::{
    assert_serves, assert_unavailable, broker_on, configure, declare, terminate_sessions,
    wait_for_degraded_reason, wait_until_connected,
};
use crate::support::broker::free_port;
use crate::support::poll::eventually;
use crate::support::{Broker, BrokerBuilder, Database, Server};

const EXIT_INCOMPATIBLE_DATABASE: i32 = 76;

#[track_caller]
fn assert_startup_fails(builder: &BrokerBuilder, fragments: &[&str]) {
    let failure = builder.start_expecting_failure(free_port());
    let status = failure.status.and_then(|status| status.code());
    assert_eq!(status, Some(EXIT_INCOMPATIBLE_DATABASE), "{failure:?}");
    for fragment in fragments {
        assert!(failure.output.contains(fragment), "{fragment} in {failure:?}");
    }
}

/// Asserts that health and log mention `fragment` while implicit queues keep working.
#[track_caller]
fn assert_degraded(broker: &Broker, fragment: &str) {
    wait_for_degraded_reason(broker, fragment);
    eventually("the error is logged", || broker.output().contains(fragment));
    let queue = broker.queue("served");
    assert_serves(&queue);
    assert_unavailable(&configure(&queue, json!({})));
}

#[test]
fn fsync_off_requires_opt_in() {
    let database = Server::start_with(&["fsync=off"]).database();
    let builder = broker_on(&database);
    assert_startup_fails(&builder, &["fsync", "QUEEN_ALLOW_FSYNC_OFF"]);
    let broker = builder.set("QUEEN_ALLOW_FSYNC_OFF", true).start();
    wait_until_connected(&broker);
    declare(&broker.queue("allowed"), json!({}));
}

#[test]
fn different_schema_fails_startup() {
    let database = Database::create();
    let builder = broker_on(&database);
    let broker = builder.clone().start();
    declare(&broker.queue("kept"), json!({}));
    broker.terminate();
    database.execute("UPDATE queen.schema_version SET fingerprint = 'future'");
    assert_startup_fails(&builder, &["incompatible queen schema", "future"]);
    assert_eq!(rows(&database), 1);
}

#[test]
fn different_schema_is_detected_on_reconnect() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    wait_until_connected(&broker);
    database.execute("UPDATE queen.schema_version SET fingerprint = 'x' || fingerprint");
    terminate_sessions(&database);
    assert_degraded(&broker, "incompatible queen schema");
    database.execute("UPDATE queen.schema_version SET fingerprint = substr(fingerprint, 2)");
    wait_until_connected(&broker);
    declare(&broker.queue("recovered"), json!({}));
}

fn rows(database: &Database) -> i64 {
    let sql = "SELECT count(*) FROM queen.ephemeral_queue";
    let row = database.client().query_one(sql, &[]);
    row.expect("count").get(0)
}

#[test]
fn non_utf8_database_fails_startup() {
    let database = Database::create();
    let other = format!("{}_latin", database.name());
    database.execute(&format!("CREATE DATABASE {other} ENCODING 'LATIN1' TEMPLATE template0"));
    let url = database.url().replace(database.name(), &other);
    let builder = broker_on(&database).set("DATABASE_URL", url);
    assert_startup_fails(&builder, &["UTF8", "LATIN1"]);
}

#[test]
fn reports_missing_privilege_and_recovers() {
    let database = Database::create();
    let login = format!("{}_guest", database.name());
    database.execute(&format!("CREATE ROLE {login} LOGIN"));
    let url = database.url_with_login(&login);
    let broker = broker_on(&database).set("DATABASE_URL", url).start();
    assert_degraded(&broker, "permission denied");
    let name = database.name();
    database.execute(&format!("GRANT CREATE ON DATABASE {name} TO {login}"));
    wait_until_connected(&broker);
}

#[test]
fn reports_missing_database_and_recovers() {
    let database = Database::create();
    let other = format!("{}_later", database.name());
    let url = database.url().replace(database.name(), &other);
    let broker = broker_on(&database).set("DATABASE_URL", url).start();
    assert_degraded(&broker, "does not exist");
    database.execute(&format!("CREATE DATABASE {other}"));
    wait_until_connected(&broker);
    declare(&broker.queue("later"), json!({}));
}
