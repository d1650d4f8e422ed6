//! Timers and retention, which must wait for the replay of a spool.

use std::time::Instant;

use crate::durable::fixture::wait_until_drained;
use crate::support::data_dir::DataDir;
use crate::tenant::*;

fn set_paused(tenant: &Tenant, enabled: bool) {
    tenant.post("system/maintenance", json!({"enabled": enabled})).expect(200);
}

/// With another key, the replay of the spool is stuck.
fn start_with_key(database: &Database, data_dir: &DataDir, digit: &str) -> Broker {
    let data_dir = data_dir.data().display().to_string();
    let key = digit.repeat(64);
    start_broker(database, &[("QUEEN_DATA_DIR", &data_dir), ("QUEEN_ENCRYPTION_KEY", &key)])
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
