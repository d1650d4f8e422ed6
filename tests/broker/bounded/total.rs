//! A broker stays within `QUEEN_MEMORY_BYTES`. `tests/memory_limit.py` checks the same in a control
//! group, with embedded PostgreSQL.

use crate::support::eventually;
use crate::tenant::*;

#[test]
fn large_pushes_and_reads_fit_a_small_total() {
    let fixture = start(&[("QUEEN_MEMORY_BYTES", "256MiB")]);
    let tenant = Tenant::on(&fixture.broker);
    let before = fixture.broker.peak_resident_bytes();
    let payload = "x".repeat(1_000_000);
    let push = format!(r#"{{"items":[{{"queue":"q","payload":"{payload}"}}]}}"#);
    let statuses = concurrently(32, |_| tenant.post("push", &push).status);
    assert!(statuses.iter().all(|status| [201, 429].contains(status)), "{statuses:?}");

    let entry = json!({"queue": "q", "offset": 0, "maxBytes": 8 * MIB});
    let fetched =
        tenant.post("fetch", json!({"entries": [entry], "maxWaitMs": 20_000})).expect(200);
    assert_eq!(fetched["entries"][0]["records"].as_array().unwrap().len(), 1);

    let growth = fixture.broker.peak_resident_bytes() - before;
    assert!(growth < 64 * MIB as u64, "{growth}");
    fixture.broker.wait_for_log("memory: total=256MiB");
}

#[test]
fn small_total_returns_freed_memory_soon() {
    let broker = BrokerBuilder::any()
        .set("QUEEN_MEMORY_BYTES", "1GiB")
        // Longer than the test, which thus does not have to measure how soon the memory is returned.
        .set("_RJEM_MALLOC_CONF", "dirty_decay_ms:3600000")
        .start();
    let queue = broker.queue("burst");
    let payloads = [json!("x".repeat(MIB))];
    (0..15).for_each(|_| queue.push(&payloads));
    let full_bytes = broker.resident_bytes();

    queue.reset();
    eventually("the payloads' memory is returned", || {
        broker.resident_bytes() < full_bytes - 8 * MIB as u64
    });
}
