//! A broker stays within `QUEEN_MEMORY_BYTES`. `tests/memory_limit.py` checks the same in a control
//! group, with embedded PostgreSQL.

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
