//! Database passwords never appear in logs, health, metrics or process arguments.

use serde_json::json;

use crate::catalog::fixtures::{
    DATABASE_URL, declare, durable, health, wait_for_degraded_reason, wait_until_connected,
    wait_until_disconnected,
};
use crate::support::broker::free_port;
use crate::support::setup::in_parallel;
use crate::support::{Broker, BrokerBuilder, Database, encode};

/// Contains every character that is special in a URL or connection string.
const PASSWORD: &str = "s3cret'word @:/?#%20\\\"";
const WRONG: &str = "wr0ng'word @:/?#%20\\\"";

/// The SCRAM secret of [`PASSWORD`] with one iteration. The default of 4096 can take a debug build on
/// a busy CPU longer than its time limit for a connection.
const SCRAM_SECRET: &str = "SCRAM-SHA-256$1:c2FsdA==$\
    QmF0rhhZL8KhEquuitB20mcIWcn14Fv69uEo5R6ZvxU=:JoPGD9xM1wsxraDxtdPMKLbRaEIDojn4Hkkktz/fBGQ=";

/// Distinctive substrings of both passwords that percent-encoding leaves unchanged.
const FRAGMENTS: [&str; 2] = ["s3cret", "wr0ng"];

/// Creates a role that requires password authentication and returns its name.
fn login(database: &Database) -> String {
    let user = format!("{}_user", database.name());
    database.execute(&format!(
        "CREATE ROLE {user} LOGIN PASSWORD '{SCRAM_SECRET}' IN ROLE with_password;
         GRANT CREATE ON DATABASE {} TO {user}",
        database.name()
    ));
    user
}

fn with_url(database: &Database, user: &str, password: &str) -> BrokerBuilder {
    let login = format!("{user}:{}", encode(password));
    durable().set(DATABASE_URL, database.url_with_login(&login))
}

fn with_pg_variables(database: &Database, user: &str, password: &str) -> BrokerBuilder {
    durable()
        .set("PG_HOST", "127.0.0.1")
        .set("PG_PORT", database.port())
        .set("PG_USER", user)
        .set("PG_PASSWORD", password)
        .set("PG_DATABASE", database.name())
}

fn with_trace_logging(builder: BrokerBuilder) -> BrokerBuilder {
    builder.set("QUEEN_LOG", "trace")
}

#[track_caller]
fn assert_no_password(text: &str) {
    let line = text.lines().find(|line| FRAGMENTS.iter().any(|fragment| line.contains(fragment)));
    assert_eq!(line, None);
}

#[track_caller]
fn assert_no_leak(broker: &Broker) {
    assert_no_password(&health(broker).to_string());
    assert_no_password(&broker.metrics());
    broker.terminate();
    assert_no_password(&broker.output());
}

#[test]
fn successful_login_does_not_leak_password() {
    let database = Database::create();
    let user = login(&database);
    let builders =
        [with_url(&database, &user, PASSWORD), with_pg_variables(&database, &user, PASSWORD)];
    for builder in builders {
        let broker = with_trace_logging(builder).start();
        broker.wait_for_brokers(1);
        wait_until_connected(&broker);
        declare(&broker.queue("secret"), json!({}));
        assert_no_leak(&broker);
    }
}

#[test]
fn failed_login_does_not_leak_password() {
    let database = Database::create();
    let user = login(&database);
    let builders = [with_url(&database, &user, WRONG), with_pg_variables(&database, &user, WRONG)];
    in_parallel(&builders, |builder| {
        let broker = with_trace_logging(builder.clone()).start();
        wait_for_degraded_reason(&broker, "password");
        assert_no_leak(&broker);
    });
}

#[test]
fn connection_error_does_not_leak_password() {
    let login = format!("user:{}", encode(PASSWORD));
    let url = format!("postgres://{login}@127.0.0.1:{}/nowhere", free_port());
    let broker = with_trace_logging(durable().set(DATABASE_URL, url)).start();
    wait_until_disconnected(&broker);
    assert_no_leak(&broker);
}

#[test]
fn config_error_does_not_leak_password() {
    let password = encode(PASSWORD);
    let urls = [
        format!("postgres://user:{PASSWORD}@127.0.0.1:1/x"),
        format!("postgres://user:{password}@127.0.0.1:no-port/x"),
        format!("mysql://user:{password}@127.0.0.1/x"),
        format!("postgres://user:{password}@127.0.0.1/x?sslmode=perhaps"),
        format!("postgres://user:{password}@127.0.0.1/x?no_such_thing=1"),
        format!("host=127.0.0.1 user=user password={password} port=none"),
        format!("user:{password}"),
    ];
    for url in urls {
        let builder = with_trace_logging(durable().set(DATABASE_URL, &url));
        let failure = builder.start_expecting_failure(free_port());
        let status = failure.status.and_then(|status| status.code());
        assert_eq!(status, Some(78), "{url}: {failure:?}");
        assert!(failure.output.contains(DATABASE_URL), "{failure:?}");
        assert_no_password(&failure.output);
    }
}

#[test]
fn command_line_does_not_leak_password() {
    let database = Database::create();
    let user = login(&database);
    let broker = with_pg_variables(&database, &user, PASSWORD).start();
    wait_until_connected(&broker);
    let line =
        std::fs::read(format!("/proc/{}/cmdline", broker.pid())).expect("process is running");
    assert_no_password(&String::from_utf8_lossy(&line));
}
