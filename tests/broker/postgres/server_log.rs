//! PostgreSQL's log has no payloads, even if it has every statement.

use std::fs;

use serde_json::json;

use crate::catalog::fixtures::{broker_on, embedded_broker, wait_until_connected};
use crate::startup::embedded::with_fsync_cluster;
use crate::support::data_dir::DataDir;
use crate::support::{BrokerBuilder, Server};

const RECOMMENDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tuning/postgresql.conf");

/// Appends `settings` to those of a new cluster, and makes every statement count as slow.
fn logging_cluster(settings: &str) -> DataDir {
    let data_dir = with_fsync_cluster(DataDir::in_memory("data"));
    let path = data_dir.cluster().join("postgresql.conf");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(path, format!("{text}{settings}log_min_duration_statement = 0\n")).unwrap();
    data_dir
}

#[track_caller]
fn assert_hides_values(builder: BrokerBuilder, log: impl Fn() -> String) {
    let broker = builder.start();
    wait_until_connected(&broker);
    let push = json!({"items": [{"queue": "q", "payload": "private"}]});
    broker.plain_client().post("/api/v1/push", &push).expect(201);
    let value = br#"{"value":"private","forever":true}"#;
    broker.plain_client().request("PUT", "/api/v1/kv/n/k", Some(value)).expect(200);
    broker.terminate();
    let log = log();
    assert!(log.contains("duration: "));
    let hex = String::from_iter("private".bytes().map(|byte| format!("{byte:x}")));
    assert!(!log.contains("private") && !log.contains(&hex));
}

#[test]
fn recommended_settings_log_no_values() {
    // The template cluster has the embedded server's settings, so return to PostgreSQL's default.
    let recommended = fs::read_to_string(RECOMMENDED).unwrap();
    let settings = format!("log_parameter_max_length = -1\n{recommended}");
    let server = Server::start_in(logging_cluster(&settings), &[]);
    let database = server.database();
    assert_hides_values(broker_on(&database), || server.log());
}

#[test]
fn embedded_server_logs_no_values() {
    let data_dir = logging_cluster("");
    let log = || fs::read_to_string(data_dir.data().join("postgres.log")).unwrap();
    assert_hides_values(embedded_broker(&data_dir), log);
}
