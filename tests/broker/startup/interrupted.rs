//! Interrupted and failed startups exit promptly and leave no PostgreSQL process behind.

use std::net::TcpListener;

use serde_json::json;

use super::embedded::with_fsync_cluster;
use crate::catalog::fixtures::{
    DATABASE_URL, WAIT_TIMEOUT, broker_on, declare, durable, embedded_broker, wait_until_connected,
};
use crate::support::broker::{EXIT_ADDRESS_IN_USE, free_port};
use crate::support::data_dir::{DataDir, processes_using};
use crate::support::poll::eventually_within;
use crate::support::{Broker, Database};

#[track_caller]
fn wait_for_output(broker: &Broker, text: &str) {
    eventually_within(WAIT_TIMEOUT, "the startup message is logged", || {
        assert!(broker.is_running(), "{}", broker.output());
        broker.output().contains(text)
    });
}

/// A broker that finished its wait for the database would listen, and one that took more than 10 s
/// to stop would exit with an error.
#[track_caller]
fn assert_stops_promptly(broker: &Broker) {
    broker.terminate();
    eventually_within(WAIT_TIMEOUT, "the log ends", || broker.output().contains("stopped"));
    assert!(!broker.output().contains("queen is listening"));
}

#[test]
fn shutdown_during_initdb_cleans_up() {
    let data_dir = DataDir::in_memory("data");
    let broker = embedded_broker(&data_dir).set("QUEEN_LOG", "debug").spawn();
    wait_for_output(&broker, "initdb: ");
    assert_stops_promptly(&broker);
    eventually_within(WAIT_TIMEOUT, "initdb exits", || processes_using(data_dir.root()).is_empty());
    assert_eq!(data_dir.unfinished(), Vec::<std::path::PathBuf>::new());

    let broker = embedded_broker(&data_dir).set("QUEEN_LOG", "debug").spawn();
    wait_for_output(&broker, "initdb: ");
    broker.kill();
    let broker = embedded_broker(&data_dir).spawn();
    eventually_within(4 * WAIT_TIMEOUT, "the cluster is created", || {
        assert!(broker.is_running(), "{}", broker.output());
        broker.is_healthy()
    });
    wait_until_connected(&broker);
    declare(&broker.queue("private"), json!({}));
    broker.terminate();
    assert_eq!(processes_using(data_dir.root()), Vec::<u32>::new());
}

#[test]
fn shutdown_interrupts_connect_retries() {
    let url = format!("postgres://queen@127.0.0.1:{}/nowhere", free_port());
    let broker = durable().set(DATABASE_URL, url).spawn();
    wait_for_output(&broker, "degraded");
    assert!(!broker.is_healthy());
    assert_stops_promptly(&broker);
}

/// Each unresponsive host would cost a full connect timeout.
#[test]
fn shutdown_interrupts_host_fallback() {
    let hosts: Vec<TcpListener> =
        (0..8).map(|_| TcpListener::bind("127.0.0.1:0").expect("bind port")).collect();
    let addresses = hosts.iter().map(|host| {
        let address = host.local_addr().expect("local address");
        address.to_string()
    });
    let addresses = addresses.collect::<Vec<_>>().join(",");
    let url = format!("postgres://queen@{addresses}/nowhere");
    let broker = durable().set(DATABASE_URL, url).spawn();
    hosts[0].accept().expect("accept connection");
    assert_stops_promptly(&broker);
}

#[test]
fn shutdown_interrupts_schema_lock_wait() {
    let database = Database::create();
    let mut other = database.client();
    let lock = "BEGIN; SELECT pg_advisory_xact_lock(x'00717565656e0001'::bit(64)::bigint)";
    other.batch_execute(lock).expect("acquire lock");
    let broker = broker_on(&database).spawn();
    let waits = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted \
                 AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    eventually_within(WAIT_TIMEOUT, "the session waits for the schema lock", || {
        let row = database.client().query_one(waits, &[]);
        row.expect("count").get::<_, i64>(0) == 1
    });
    assert_stops_promptly(&broker);
}

#[test]
fn bind_failure_leaves_no_server() {
    let data_dir = with_fsync_cluster(DataDir::in_memory("data"));
    let other = durable().set("QUEEN_DURABLE", "off").start();
    let failure = embedded_broker(&data_dir).start_expecting_failure(other.address().port());
    let status = failure.status.and_then(|status| status.code());
    assert_eq!(status, Some(EXIT_ADDRESS_IN_USE), "{failure:?}");
    assert_eq!(processes_using(data_dir.root()), Vec::<u32>::new());
}

#[test]
#[ignore = "slow"]
fn repeated_restarts_keep_declarations() {
    let data_dir = with_fsync_cluster(DataDir::in_memory("data"));
    let mut broker = embedded_broker(&data_dir).start();
    for length in 1..=4 {
        wait_until_connected(&broker);
        let queue = broker.queue_named("kept");
        if length > 1 {
            assert!(crate::catalog::fixtures::has_option(&queue, "maxLength", length - 1));
        }
        declare(&queue, json!({"maxLength": length}));
        drop(queue);
        broker.terminate();
        assert_eq!(processes_using(data_dir.root()), Vec::<u32>::new());
        broker = broker.restart();
    }
    broker.terminate();
}
