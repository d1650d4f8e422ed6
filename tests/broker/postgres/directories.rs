//! A data directory and a spool are used only with the kind of database that they belong to.

use std::fs;
use std::path::Path;

use serde_json::json;

use crate::catalog::fixtures::{DATABASE_URL, embedded_broker, wait_until_connected};
use crate::durable::fixture::wait_until_drained;
use crate::startup::embedded::with_fsync_cluster;
use crate::support::broker::free_port;
use crate::support::data_dir::DataDir;
use crate::support::{Broker, BrokerBuilder, Database};

const EXIT_EMBEDDED: i32 = 73;
const EXIT_CONFIGURATION: i32 = 78;
const EMBEDDED_RECORD: &str = "uses-embedded-database";
const EXTERNAL_RECORD: &str = "uses-external-database";
const EMBEDDED_SPOOL_RECORD: &str = "spooled-for-embedded-database";

fn data_dir() -> DataDir {
    with_fsync_cluster(DataDir::in_memory("data"))
}

#[track_caller]
pub(crate) fn assert_refuses(builder: &BrokerBuilder, code: i32, fragments: &[&str]) {
    let failure = builder.start_expecting_failure(free_port());
    assert_eq!(failure.status.and_then(|status| status.code()), Some(code), "{failure:?}");
    for fragment in fragments {
        assert!(failure.output.contains(fragment), "{fragment} in {failure:?}");
    }
}

fn set_paused(broker: &Broker, enabled: bool) {
    let body = json!({"enabled": enabled});
    broker.plain_client().post("/api/v1/system/maintenance", &body).expect(200);
}

/// Runs a broker that leaves one message in its spool.
fn leave_spool(builder: &BrokerBuilder) {
    let broker = builder.clone().start();
    wait_until_connected(&broker);
    set_paused(&broker, true);
    let push = json!({"items": [{"queue": "q", "payload": 7}]});
    let pushed = broker.plain_client().post("/api/v1/push", &push).expect(201);
    assert_eq!(pushed[0]["status"], "buffered");
    broker.terminate();
}

#[track_caller]
fn assert_replays(builder: &BrokerBuilder) {
    let broker = builder.clone().start();
    set_paused(&broker, false);
    wait_until_drained(&broker);
    let popped = broker.plain_client().get("/api/v1/pop/queue/q?autoAck=true").expect(200);
    assert_eq!(popped["messages"][0]["data"], 7, "{popped}");
    broker.terminate();
}

fn remove_record(dir: &Path, name: &str) {
    fs::remove_file(dir.join(name)).expect("remove the record");
}

/// Makes the data directory and its spool look like those of a release that kept no records.
pub(crate) fn remove_all_records(data_dir: &DataDir) {
    let dirs = [data_dir.data().to_owned(), data_dir.data().join("spool")];
    for entry in dirs.iter().flat_map(fs::read_dir).flatten().map(Result::unwrap) {
        if entry.file_name().to_string_lossy().ends_with("-database") {
            fs::remove_file(entry.path()).expect("remove the record");
        }
    }
}

#[test]
fn leftover_embedded_database_is_refused() {
    let (data_dir, database) = (data_dir(), Database::create());
    let embedded = embedded_broker(&data_dir);
    embedded.clone().start().terminate();
    embedded.clone().on_database(&database).start().terminate();
    let blank = embedded.set(DATABASE_URL, "");
    assert_refuses(&blank, EXIT_EMBEDDED, &[DATABASE_URL, EXTERNAL_RECORD]);
    remove_record(data_dir.data(), EXTERNAL_RECORD);
    blank.start().terminate();
}

#[test]
fn external_database_is_recorded_in_a_new_directory() {
    let (data_dir, database) = (DataDir::in_memory("data"), Database::create());
    embedded_broker(&data_dir).on_database(&database).start().terminate();
    assert_refuses(&embedded_broker(&data_dir), EXIT_EMBEDDED, &[DATABASE_URL]);
    assert!(!data_dir.cluster().exists());
}

#[test]
fn missing_cluster_is_not_replaced_by_an_empty_one() {
    let data_dir = data_dir();
    embedded_broker(&data_dir).start().terminate();
    fs::rename(data_dir.cluster(), data_dir.data().join("cluster.old")).unwrap();
    assert_refuses(&embedded_broker(&data_dir), EXIT_EMBEDDED, &["restore", EMBEDDED_RECORD]);
    assert!(!data_dir.cluster().exists());
}

#[test]
fn spool_is_replayed_only_into_its_kind_of_database() {
    for log_groups in [1, 2] {
        let (data_dir, database) = (data_dir(), Database::create());
        let embedded = embedded_broker(&data_dir).set("QUEEN_LOG_GROUPS", log_groups);
        let external = embedded.clone().on_database(&database);
        leave_spool(&embedded);
        assert_refuses(&external, EXIT_CONFIGURATION, &["pending", "unset DATABASE_URL"]);
        assert_replays(&embedded);

        leave_spool(&external);
        // The spool has its own record, because it may be outside the data directory.
        remove_record(data_dir.data(), EXTERNAL_RECORD);
        assert_refuses(&embedded, EXIT_CONFIGURATION, &["pending", "; set DATABASE_URL"]);
        assert_replays(&external);
    }
}

#[test]
fn directories_without_records_keep_working() {
    let (data_dir, database) = (data_dir(), Database::create());
    let embedded = embedded_broker(&data_dir);
    let external = embedded.clone().on_database(&database);
    for (builder, record) in [(embedded, EMBEDDED_RECORD), (external, EXTERNAL_RECORD)] {
        leave_spool(&builder);
        remove_all_records(&data_dir);
        assert_replays(&builder);
        assert!(data_dir.data().join(record).exists());
    }
}

#[test]
fn spool_without_a_record_is_not_replayed_into_a_new_database() {
    let (data_dir, database) = (DataDir::in_memory("data"), Database::create());
    let embedded = embedded_broker(&data_dir);
    let external = embedded.clone().on_database(&database);
    leave_spool(&external);
    remove_all_records(&data_dir);
    assert_refuses(&embedded, EXIT_CONFIGURATION, &[DATABASE_URL, EMBEDDED_SPOOL_RECORD]);
    assert!(!data_dir.cluster().exists());
    assert_replays(&external);
}

#[test]
fn spool_may_be_directly_in_a_new_data_directory() {
    let data_dir = DataDir::in_memory("data");
    let builder = embedded_broker(&data_dir).set("QUEEN_SPOOL_DIR", data_dir.data().display());
    leave_spool(&builder);
    assert_replays(&builder);
}
