//! The memory and database work of acks and transactions.

use crate::tenant::*;

#[test]
#[ignore = "slow"]
fn acks_of_large_messages_need_little_memory() {
    const MESSAGES: usize = 16;
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    let payload = "x".repeat(4 * MIB);
    let mut acks = Vec::new();
    for partition in 0..MESSAGES {
        let body = format!(
            r#"{{"items":[{{"queue":"q","partition":"{partition}","payload":"{payload}"}}]}}"#
        );
        tenant.post("push", body).expect(201);
        // The pop waits, because a slow commit sends the push to the spool.
        let message = tenant.pop("q", "wait=true&timeout=20000&leaseSeconds=600")[0].take();
        acks.push(json!({
            "transactionId": message["transactionId"],
            "partitionId": message["partitionId"],
            "leaseId": message["leaseId"],
        }));
    }
    tenant.restart(&mut fixture, &[]);
    let before = fixture.broker.peak_resident_bytes();
    let results = tenant.post("ack/batch", json!({"acknowledgments": acks})).expect(200);
    assert_eq!(column(&results, "leaseReleased"), vec![json!(true); MESSAGES]);
    let growth = fixture.broker.peak_resident_bytes().saturating_sub(before);
    assert!(growth < 32 * MIB as u64, "{growth}");
}

#[test]
#[ignore = "slow"]
fn invented_leases_do_not_multiply_the_rows_read() {
    const PARTITIONS: usize = 200;
    let fixture = start_on(Server::start().database(), &[]);
    let owner = Tenant::on(&fixture.broker);
    let items = numbered(PARTITIONS, |name| json!({"queue": "q", "partition": name, "payload": 1}));
    owner.post("push", json!({"items": items})).expect(201);
    let leased = owner.pop("q", "batch=200&partitions=200&wait=true&timeout=20000");
    let lease_id = leased[0]["leaseId"].as_str().unwrap();
    for (tenant, first) in [(&Tenant::on(&fixture.broker), 0), (&owner, 1_000)] {
        // The start of a lease id names its group.
        let invented =
            (first..first + 1_000).map(|number| format!("{}{number:012}", &lease_id[..24]));
        let body = json!({
            "operations": [{"type": "push", "items": [{"queue": "other", "payload": 1}]}],
            "requiredLeases": Vec::from_iter(invented),
        });
        assert_eq!(tenant.post("transaction", body).json()["success"], false);
    }

    // A session reports its statistics when it ends.
    fixture.broker.kill();
    eventually_within(WAIT_TIMEOUT, "the sessions end", || fixture.database.sessions().is_empty());
    let sql = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'durable_cursor'";
    let rows: i64 = fixture.database.client().query_one(sql, &[]).unwrap().get(0);
    assert!(rows < 100 * PARTITIONS as i64, "{rows}");
}
