//! Spools that a broker finds at startup: copied, rolled back, very old, large, or written by an
//! earlier version.

use std::fs;
use std::path::PathBuf;

use queen_types::limits::SPOOL_POSITIONS_MAX;
use serde_json::{Value, json};

use crate::durable::fixture::{WAIT_TIMEOUT, durable_broker, wait_until_drained};
use crate::support::data_dir::{DataDir, copy};
use crate::support::{Broker, Database, eventually_within, wait_until_formed};

pub(super) fn start(database: &Database, data_dir: &DataDir) -> Broker {
    let builder = durable_broker(database).set("RETENTION_INTERVAL", 200);
    builder.set("QUEEN_DATA_DIR", data_dir.data().display()).start()
}

/// Starts a broker with a queue that does not deduplicate, so that a second replay is visible.
pub(super) fn deploy() -> (Database, DataDir, Broker) {
    let database = Database::create();
    let data_dir = DataDir::empty();
    let broker = start(&database, &data_dir);
    wait_until_drained(&broker);
    let body = json!({"queue": "q", "options": {"dedupWindowSeconds": 0}});
    broker.plain_client().post("/api/v1/configure", &body).expect(200);
    (database, data_dir, broker)
}

pub(super) fn set_paused(broker: &Broker, enabled: bool) {
    let body = json!({"enabled": enabled});
    broker.plain_client().post("/api/v1/system/maintenance", &body).expect(200);
}

#[track_caller]
pub(super) fn push(broker: &Broker, ids: &[impl AsRef<str>]) -> Value {
    let items = ids.iter().map(|id| json!({"queue": "q", "transactionId": id.as_ref()}));
    let body = json!({"items": Vec::from_iter(items)});
    broker.plain_client().post("/api/v1/push", &body).expect(201)[0]["status"].take()
}

#[track_caller]
pub(super) fn spool(broker: &Broker, ids: &[impl AsRef<str>]) {
    set_paused(broker, true);
    assert_eq!(push(broker, ids), "buffered");
}

#[track_caller]
pub(super) fn replay(broker: &Broker) {
    set_paused(broker, false);
    wait_until_drained(broker);
}

pub(super) fn consume(broker: &Broker) -> Vec<String> {
    let target = "/api/v1/pop/queue/q?consumerGroup=g&subscriptionMode=all&batch=99&autoAck=true";
    let popped = broker.plain_client().get(target).expect(200);
    let messages = popped["messages"].as_array().unwrap().iter();
    messages.map(|message| message["transactionId"].as_str().unwrap().to_owned()).collect()
}

fn copy_of(data_dir: &DataDir) -> DataDir {
    let other = DataDir::empty();
    copy(data_dir.data(), other.data());
    other
}

pub(super) fn files(data_dir: &DataDir, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir.data().join("spool")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension() == Some(extension.as_ref())).collect()
}

#[test]
fn copied_data_directories_lose_and_duplicate_nothing() {
    let (database, data_dir, broker) = deploy();
    spool(&broker, &["a"]);
    replay(&broker);
    spool(&broker, &["b"]);
    let snapshot = copy_of(&data_dir);
    spool(&broker, &["c"]);
    broker.terminate();
    let image = copy_of(&data_dir);

    let brokers = [start(&database, &data_dir), start(&database, &image)];
    wait_until_formed(&brokers.each_ref());
    spool(&brokers[0], &["d"]);
    spool(&brokers[1], &["e"]);
    brokers.iter().for_each(replay);
    brokers.iter().for_each(Broker::terminate);

    let rolled_back = start(&database, &snapshot);
    spool(&rolled_back, &["f"]);
    replay(&rolled_back);
    let mut ids = consume(&rolled_back);
    ids[3..].sort();
    assert_eq!(ids, ["a", "b", "c", "d", "e", "f"]);
    for dir in [&data_dir, &image, &snapshot] {
        assert_eq!(files(dir, "spool"), Vec::<PathBuf>::new());
    }
}

#[test]
fn spool_of_the_first_version_is_replayed_from_its_position() {
    let (database, data_dir, broker) = deploy();
    spool(&broker, &["a", "b", "c"]);
    broker.terminate();
    // Only the names of the files have changed since.
    let path = files(&data_dir, "spool").remove(0);
    let identity = "7f000000-0000-4000-8000-000000000000";
    fs::rename(&path, path.with_file_name("00000000000000000000.spool")).unwrap();
    fs::write(path.with_file_name("identity"), identity).unwrap();
    database.execute(&format!("INSERT INTO queen.durable_spool VALUES ('{identity}', 1)"));
    let broker = start(&database, &data_dir);
    spool(&broker, &["d"]);
    replay(&broker);
    assert_eq!(consume(&broker), ["b", "c", "d"]);
}

#[test]
fn copy_whose_position_was_deleted_is_set_aside() {
    let (database, data_dir, broker) = deploy();
    spool(&broker, &["a"]);
    let snapshot = copy_of(&data_dir);
    replay(&broker);
    broker.terminate();
    // These share the time of the replayed identity, and sort after it.
    database.execute(&format!(
        "INSERT INTO queen.durable_spool (identity)
         SELECT (left(identity::text, 14) || 'ffff-ffff-' || lpad(to_hex(n), 12, '0'))::uuid
         FROM queen.durable_spool, generate_series(1, {SPOOL_POSITIONS_MAX}) n"
    ));
    let broker = start(&database, &data_dir);
    eventually_within(WAIT_TIMEOUT, "the oldest position is deleted", || {
        let row = database.client().query_one("SELECT count(*) FROM queen.durable_spool", &[]);
        row.unwrap().get::<_, i64>(0) == SPOOL_POSITIONS_MAX
    });
    broker.terminate();

    let broker = start(&database, &snapshot);
    eventually_within(WAIT_TIMEOUT, "health names the file", || {
        let health = broker.plain_client().get("/health").json();
        health["status"] == "degraded" && health["reason"].to_string().contains(".expired")
    });
    fs::remove_file(&files(&snapshot, "expired")[0]).unwrap();
    spool(&broker, &["b"]);
    replay(&broker);
    assert_eq!(consume(&broker), ["a", "b"]);
}

#[test]
#[ignore = "slow"]
fn large_spool_is_counted_at_once_and_loaded_in_bounded_memory() {
    let (database, data_dir, broker) = deploy();
    let idle_bytes = broker.resident_bytes();
    // Long ids would fill an index that keeps them with few messages.
    let ids = Vec::from_iter((0..100_000).map(|number| format!("{number:0400}")));
    for chunk in ids.chunks(2_000) {
        spool(&broker, chunk);
    }
    broker.terminate();

    // The lock delays the opening of the spool, as a slow disk would.
    let lock = fs::File::open(data_dir.data().join("spool/lock")).unwrap();
    lock.lock().unwrap();
    let broker = start(&database, &data_dir);
    let pending =
        || broker.plain_client().get("/api/v1/status/buffers").expect(200)["pending"].take();
    assert_eq!(pending(), ids.len());
    lock.unlock().unwrap();
    assert_eq!(push(&broker, &ids[..1]), "buffered");
    assert_eq!(pending(), ids.len() + 1);
    let growth_bytes = broker.peak_resident_bytes().saturating_sub(idle_bytes);
    assert!(growth_bytes < 24 << 20, "{growth_bytes} bytes");
}
