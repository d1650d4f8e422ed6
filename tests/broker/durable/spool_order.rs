//! Timers that become due while the leader's spool has messages for their partition.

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
