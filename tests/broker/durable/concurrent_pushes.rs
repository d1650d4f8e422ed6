//! Pushes continue while an operation writes a row for every partition of their queue.

use crate::tenant::*;

/// More than a new group's first pop handles in an ordinary batch.
const PARTITIONS: usize = 300;
const BLOCKED_WRITES: &str = "SELECT FROM pg_locks WHERE NOT granted AND database = \
    (SELECT oid FROM pg_database WHERE datname = current_database())";

fn item(partition: &str, id: &str) -> Value {
    json!({"queue": "q", "partition": partition, "transactionId": id, "payload": 1})
}

/// Consumes everything, and returns the sorted transaction ids.
fn drain(tenant: &Tenant, group: &str) -> Vec<String> {
    let query =
        format!("consumerGroup={group}&subscriptionMode=all&autoAck=true&batch=1000&partitions=64");
    let pop =
        || Some(column(&tenant.pop("q", &query), "transactionId")).filter(|ids| !ids.is_empty());
    let ids = std::iter::from_fn(pop).flatten();
    let mut ids: Vec<String> = ids.map(|id| id.as_str().unwrap().to_owned()).collect();
    ids.sort_unstable();
    ids
}

#[test]
fn pushes_continue_and_are_delivered() {
    let fixture = start(&[]);
    let seek = "consumer-groups/g/queues/q/seek";
    let from_future =
        "pop/queue/q/partition/none?consumerGroup=n&subscriptionFrom=2999-01-01T00:00:00Z";
    // Each case ends with the group to examine, and whether it receives the earlier messages.
    for (method, path, body, group, receives_old) in [
        ("POST", "resources/queues/q/purge", "", "n", false),
        ("GET", "pop/queue/q/partition/none?consumerGroup=n&subscriptionMode=new", "", "n", false),
        ("GET", from_future, "", "n", false),
        ("POST", seek, r#"{"toEnd":true}"#, "g", false),
        ("POST", seek, r#"{"timestamp":"2999-01-01T00:00:00Z"}"#, "g", false),
        ("POST", seek, r#"{"offset":0}"#, "g", true),
        ("DELETE", "consumer-groups/g/queues/q?deleteMetadata=false", "", "g", true),
        ("DELETE", "consumer-groups/g/queues/q", "", "g", true),
    ] {
        let tenant = Tenant::on(&fixture.broker);
        let push = |items: Value| tenant.post("push", json!({"items": items})).expect(201);
        push(numbered(PARTITIONS, |name| item(name, "old")));
        push(json!([item("used", "old")]));
        assert_eq!(drain(&tenant, "g").len(), PARTITIONS + 1);
        thread::scope(|scope| {
            let mut lock_holder = fixture.database.client();
            let lock = "BEGIN; LOCK TABLE queen.durable_cursor, queen.durable_group IN SHARE MODE";
            lock_holder.batch_execute(lock).unwrap();
            let operation = scope.spawn(|| tenant.request(method, path, body).status);
            eventually_within(WAIT_TIMEOUT, "the operation is blocked", || {
                !lock_holder.query(BLOCKED_WRITES, &[]).unwrap().is_empty()
            });
            let pushed = push(json!([item("used", "a"), item("added", "b")]));
            assert_eq!(column(&pushed, "status"), ["queued", "queued"], "{path}");
            let operations = json!([{"type": "push", "items": [item("used", "c")]}]);
            assert_eq!(
                tenant.post("transaction", json!({"operations": operations})).expect(200)["success"],
                true
            );
            lock_holder.batch_execute("COMMIT").unwrap();
            assert!(operation.join().unwrap() < 300, "{path}");
        });
        let mut expected = vec!["a", "b", "c"];
        expected.resize(3 + usize::from(receives_old) * (PARTITIONS + 1), "old");
        assert_eq!(drain(&tenant, group), expected, "{path} {body}");
    }
}

#[test]
fn queue_deletion_leaves_partitions_to_the_sweep() {
    let mut fixture = start(&[("RETENTION_INTERVAL", "3600000")]);
    let mut tenant = Tenant::on(&fixture.broker);
    let rows = |fixture: &Fixture, table: &str| {
        fixture.database.client().query(&format!("SELECT FROM queen.{table}"), &[]).unwrap().len()
    };
    tenant
        .post("push", json!({"items": numbered(PARTITIONS, |name| item(name, "old"))}))
        .expect(201);
    tenant.delete("resources/queues/q");
    assert_eq!(rows(&fixture, "durable_partition"), PARTITIONS);
    assert!(rows(&fixture, "durable_leftover") < 5);
    tenant.post("push", json!({"items": numbered(1, |name| item(name, "new"))})).expect(201);

    tenant.restart(&mut fixture, &[("RETENTION_INTERVAL", "50"), ("RETENTION_BATCH_SIZE", "100")]);
    eventually_within(WAIT_TIMEOUT, "the sweep ends", || rows(&fixture, "durable_leftover") == 0);
    assert_eq!((rows(&fixture, "durable_partition"), rows(&fixture, "durable_segment")), (1, 1));
    assert_eq!(drain(&tenant, "g"), ["new"]);
}
