//! Timers and retention, which must wait for the replay of a spool.

use std::time::Instant;

use crate::durable::fixture::{wait_until_connected, wait_until_drained};
use crate::support::data_dir::DataDir;
use crate::tenant::*;

fn set_paused(tenant: &Tenant, enabled: bool) {
    tenant.post("system/maintenance", json!({"enabled": enabled})).expect(200);
}

/// With another key, the replay of the spool is stuck.
fn start_with_key(database: &Database, data_dir: &DataDir, digit: &str) -> Broker {
    let data_dir = data_dir.data().display().to_string();
    let key = digit.repeat(64);
    let lost = super::encryption::stored_fingerprint(database);
    let settings = [
        ("QUEEN_DATA_DIR", data_dir.as_str()),
        ("QUEEN_ENCRYPTION_KEY", &key),
        ("QUEEN_OLD_ENCRYPTION_KEYS", &lost),
    ];
    start_broker(database, &settings)
}

#[test]
fn timers_wait_for_a_stuck_spool_only_in_its_partitions() {
    let (database, data_dir) = (Database::create(), DataDir::empty());
    let broker = start_with_key(&database, &data_dir, "1");
    let mut tenant = Tenant::on(&broker);
    set_paused(&tenant, true);
    assert_eq!(tenant.post("push", push("q", "pay")).expect(201)[0]["status"], "buffered");
    // They fill more than one page of a scan, and are due before that of the other partition.
    let mut expected = vec!["pay".to_owned()];
    expected.extend((0..600).map(|number| format!("timeout-{number}")));
    for keys in expected[1..].chunks(200) {
        tenant.batch("timers", keys.iter().map(|key| schedule(key, -HOUR_MS)).collect());
    }
    tenant.batch("timers", json!([with(schedule("other", 0), json!({"partition": "other"}))]));
    broker.terminate();

    let broker = start_with_key(&database, &data_dir, "2");
    tenant.brokers = vec![broker.address()];
    set_paused(&tenant, false);
    eventually_within(WAIT_TIMEOUT, "the other timer fires", || {
        tenant.peek("other")["found"] == false
    });
    tenant.batch("timers", json!([schedule("already-due", 0)]));
    expected.push("already-due".to_owned());
    assert_eq!(tenant.consume(), ["other"]);
    broker.terminate();

    let broker = start_with_key(&database, &data_dir, "1");
    tenant.brokers = vec![broker.address()];
    wait_until_drained(&broker);
    tenant.wait_until_fired();
    assert_eq!(tenant.consume(), expected);
}

/// `queen tail` follows a queue in this way, with a `since` that advances while pushes are spooled.
#[test]
fn replayed_spool_changes_its_partition() {
    let (database, data_dir) = (Database::create(), DataDir::empty());
    let broker = start_with_key(&database, &data_dir, "1");
    let tenant = Tenant::on(&broker);
    tenant.configure(json!({}));
    let changed = |since: &Value| {
        let body = json!({"entries": [{"queue": "q", "since": since}]});
        tenant.post("partitions/changed", body).expect(200)
    };
    set_paused(&tenant, true);
    assert_eq!(tenant.post("push", push("q", "a")).expect(201)[0]["status"], "buffered");
    let accepted = Timestamp::now();
    let mut since = Value::Null;
    eventually_within(WAIT_TIMEOUT, "the safe time passes the push", || {
        since = changed(&since)["safeTime"].take();
        time(&since) > accepted + Duration::from_millis(100)
    });
    set_paused(&tenant, false);
    wait_until_drained(&broker);
    assert_fields(&changed(&since)["entries"], json!([{"partitions": [{"lastOffset": 0}]}]));
}

/// Otherwise a later step of the replay could not recognize a retry of the message.
#[test]
#[ignore = "slow"]
fn retention_keeps_a_replayed_message_for_ten_seconds() {
    let data_dir = DataDir::empty();
    let data_dir = data_dir.data().display().to_string();
    let fixture = start(&[("QUEEN_DATA_DIR", &data_dir), ("RETENTION_INTERVAL", "100")]);
    let tenant = Tenant::on(&fixture.broker);
    let options = json!({"retentionEnabled": true, "retentionSeconds": 1, "dedupWindowSeconds": 1});
    tenant.configure(options);
    set_paused(&tenant, true);
    assert_eq!(tenant.post("push", push("q", "a")).expect(201)[0]["status"], "buffered");
    let resumed = Instant::now();
    set_paused(&tenant, false);
    wait_until_drained(&fixture.broker);
    assert_eq!(tenant.consume(), ["a"]);
    eventually_within(WAIT_TIMEOUT, "retention deletes the message", || {
        tenant.get("messages?queue=q")["messages"] == json!([])
    });
    assert!(resumed.elapsed() >= Duration::from_secs(10));
}

/// Replays one message after another, as under a load that keeps the spool from draining.
#[track_caller]
fn replay_until(tenant: &Tenant, what: &str, condition: impl Fn() -> bool) {
    eventually_within(WAIT_TIMEOUT, what, || {
        set_paused(tenant, true);
        tenant.post("push", json!({"items": [{"queue": "busy"}]})).expect(201);
        set_paused(tenant, false);
        eventually_within(WAIT_TIMEOUT, "the replay ends", || {
            tenant.get("status/buffers")["pending"] == 0
        });
        condition()
    });
}

#[test]
fn rows_of_a_deleted_queue_are_removed_during_a_replay() {
    let fixture = start(&[("RETENTION_INTERVAL", "100")]);
    let tenant = Tenant::on(&fixture.broker);
    tenant.post("push", push("q", "a")).expect(201);
    replay_until(&tenant, "the first replay", || true);
    tenant.request("DELETE", "resources/queues/q", "").expect(200);
    replay_until(&tenant, "only the partition of the other queue remains", || {
        let sql = "SELECT count(*) FROM queen.durable_partition";
        fixture.database.client().query_one(sql, &[]).unwrap().get::<_, i64>(0) == 1
    });
}

#[test]
#[ignore = "needs mount"]
fn consumed_messages_are_deleted_during_a_replay_if_the_disk_is_nearly_full() {
    let mut data_dir = DataDir::empty();
    data_dir.mount("400m");
    data_dir.copy_template_cluster();
    let space = rustix::fs::statvfs(data_dir.data()).unwrap();
    let filler_bytes = space.f_bavail * space.f_frsize - (170 << 20);
    std::fs::write(data_dir.data().join("filler"), vec![0; filler_bytes as usize]).unwrap();
    let broker = super::full_disk::embedded_broker(&data_dir);
    wait_until_connected(&broker);
    let tenant = Tenant::on(&broker);
    let options = json!({"retentionEnabled": true, "retentionSeconds": 1, "dedupWindowSeconds": 1});
    tenant.configure(options);
    tenant.post("push", push("q", "a")).expect(201);
    replay_until(&tenant, "the first replay", || true);
    assert_eq!(tenant.consume(), ["a"]);
    replay_until(&tenant, "retention deletes the message", || {
        tenant.get("messages?queue=q")["messages"] == json!([])
    });
    broker.terminate();
}
