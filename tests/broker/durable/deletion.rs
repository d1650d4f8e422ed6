//! Deleting something frees all that belonged to it: every table and gauge returns to its earlier
//! value.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::tenant::*;

const SETTINGS: [(&str, &str); 2] =
    [("RETENTION_INTERVAL", "50"), ("QUEEN_EPHEMERAL_REQUIRE_GRANT", "off")];

/// Its tombstones are kept for an hour.
const TOMBSTONES: &str = "ephemeral_queue_removed";

/// Gauges that depend on the time or on the process, or are estimates.
const VOLATILE_GAUGES: [&str; 8] = [
    "_samples_",
    "process_",
    "_seconds",
    "connections",
    "_channel_",
    "_disk_",
    "database_",
    "_overhead_",
];

/// The number of rows in each table, and the value of each gauge that is not zero.
type Usage = BTreeMap<String, String>;

fn usage(fixture: &Fixture) -> Usage {
    let mut usage = Usage::new();
    let mut client = fixture.database.client();
    let tables =
        "SELECT tablename::text FROM pg_tables WHERE schemaname = 'queen' AND tablename <> $1";
    for row in client.query(tables, &[&TOMBSTONES]).unwrap() {
        let table: String = row.get(0);
        let count = client.query_one(&format!("SELECT count(*)::text FROM queen.{table}"), &[]);
        usage.insert(table, count.unwrap().get(0));
    }
    let excepted = "SELECT count(*)::text FROM queen.durable_discovery, unnest(excepted)";
    usage.insert("excepted".to_owned(), client.query_one(excepted, &[]).unwrap().get(0));
    let mut is_gauge = false;
    for line in fixture.broker.metrics().lines() {
        if line.starts_with("# TYPE") {
            is_gauge =
                line.ends_with(" gauge") && !VOLATILE_GAUGES.iter().any(|part| line.contains(part));
        } else if is_gauge && !line.starts_with('#') {
            let (series, value) = line.rsplit_once(' ').unwrap();
            if value.parse() != Ok(0.0) {
                usage.insert(series.to_owned(), value.to_owned());
            }
        }
    }
    usage
}

#[track_caller]
fn wait_for_usage(fixture: &Fixture, expected: &Usage) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    eventually_within(2 * WAIT_TIMEOUT, "everything is freed", || {
        let found = usage(fixture);
        assert!(found == *expected || Instant::now() < deadline, "{found:?}\n{expected:?}");
        found == *expected
    });
}

fn register(tenant: &Tenant) -> Value {
    let query = json!({"name": "s", "source_queue": "q", "config_hash": "1"});
    tenant.post("/streams/v1/queries", query).expect(200)
}

/// Sends a cycle that writes state, and returns whether it committed.
fn write_state(tenant: &Tenant, query: &Value, message: &Value) -> bool {
    let cycle = json!({
        "query_id": query["query_id"], "partition_id": message["partitionId"],
        "state_ops": [{"type": "upsert", "key": "k", "value": 1}],
    });
    tenant.post("/streams/v1/cycle", cycle).json()["success"] == true
}

/// Fills queue `q`, and returns a message that group `g` has dead-lettered.
fn fill_queue(tenant: &Tenant) -> Value {
    tenant.configure(json!({"ttlMs": HOUR_MS, "queueExpiresMs": HOUR_MS, "namespace": "n"}));
    let items = numbered(3, |name| json!({"queue": "q", "partition": name, "ttlMs": HOUR_MS}));
    tenant.post("push", json!({"items": items})).expect(201);
    let message = tenant.pop("q", "consumerGroup=g&subscriptionMode=all&batch=1")[0].take();
    let address = json!({
        "transactionId": message["transactionId"], "partitionId": message["partitionId"],
        "consumerGroup": "g",
    });
    tenant.post("ack", with(address.clone(), json!({"status": "dlq"}))).expect(200);
    tenant.post("traces", with(address, json!({"data": 1, "traceNames": ["t"]}))).expect(201);
    message
}

#[test]
fn deleted_queues_keys_and_timers_leave_nothing() {
    let fixture = start(&SETTINGS);
    let tenant = Tenant::on(&fixture.broker);
    // These two survive the queue.
    let query = register(&tenant);
    let discover = "pop?namespace=n&consumerGroup=d&subscriptionMode=new";
    tenant.request("GET", discover, "");
    let before = usage(&fixture);

    let message = fill_queue(&tenant);
    assert!(write_state(&tenant, &query, &message));
    tenant.request("GET", discover, "");
    tenant.delete("consumer-groups/d/queues/q");
    tenant.write(put("k", 1));
    tenant.batch("timers", json!([schedule("k", HOUR_MS)]));
    let lock = tenant.batch("locks", json!([acquire("owner")]))[0].take();
    tenant.post("ephemeral/configure", json!({"queue": "e", "options": {}})).expect(201);
    tenant.post("ephemeral/push", json!({"queue": "e", "messages": [{"payload": 1}]})).expect(201);
    tenant.get("ephemeral/pop?queue=e&group=g");
    assert_eq!(usage(&fixture)["excepted"], "1");

    for path in ["resources/queues/q", "kv/n/k", "timers/q/k", "ephemeral/queue/e"] {
        tenant.delete(path);
    }
    tenant.batch("locks", json!([{"op": "release", "name": "job", "token": lock["token"]}]));
    wait_for_usage(&fixture, &before);
}

#[test]
fn expired_queue_leaves_nothing_after_its_dead_letters() {
    let fixture = start(&SETTINGS);
    let tenant = Tenant::on(&fixture.broker);
    let before = usage(&fixture);
    fill_queue(&tenant);
    tenant.configure(json!({"queueExpiresMs": 1}));
    eventually_within(WAIT_TIMEOUT, "the queue expires and is swept", || {
        let usage = usage(&fixture);
        usage["expired_queue"] == "1" && usage["durable_leftover"] == "0"
    });
    assert_eq!(tenant.delete("dlq?queue=q")["deleted"], 1);
    wait_for_usage(&fixture, &before);
}

#[test]
fn deleted_stream_query_leaves_nothing() {
    let fixture = start(&SETTINGS);
    let tenant = Tenant::on(&fixture.broker);
    let before = usage(&fixture);
    let message = fill_queue(&tenant);
    let delete = || tenant.delete("/streams/v1/queries/s");
    for has_group in [false, true] {
        let query = register(&tenant);
        assert_eq!(query["fresh"], true);
        if has_group {
            tenant.pop("q", "consumerGroup=streams.s&autoAck=true");
        }
        assert!(write_state(&tenant, &query, &message));
        assert_eq!(delete(), json!({"success": true, "name": "s", "deleted": true}));
        assert!(!write_state(&tenant, &query, &message));
        assert_eq!(delete()["deleted"], false);
    }
    eventually_within(WAIT_TIMEOUT, "only group g and its cursor remain", || {
        let usage = usage(&fixture);
        ["stream_state", "durable_group", "durable_cursor"].map(|table| &*usage[table])
            == ["0", "1", "1"]
    });
    tenant.delete("resources/queues/q");
    wait_for_usage(&fixture, &before);
}
