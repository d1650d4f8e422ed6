//! Reading every page of a listing costs in proportion to its length.

use super::{run_command, wait_for_counters};
use crate::tenant::*;

/// Stores the empty queues `q0001` and so on, each with its own namespace, after the queue `q`.
fn with_queues(count: usize) -> (Fixture, Tenant) {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    tenant.post("push", push("q", "m")).expect(201);
    fixture.database.execute(&format!(
        "INSERT INTO queen.durable_queue (id, tenant, name, namespace, task, options, created_us, log_group)
         SELECT 1000000 + n, tenant, to_char(n, 'FM\"q\"0000'), 'n' || n, 't', options, created_us, log_group
         FROM queen.durable_queue, generate_series(1, {count}) AS n;
         ANALYZE queen.durable_queue"
    ));
    (fixture, tenant)
}

/// The entries that have been read from an index. It stops the broker.
fn entries_read(fixture: &Fixture, index: &str) -> usize {
    let sql = "SELECT idx_tup_read FROM pg_stat_user_indexes WHERE indexrelname = $1";
    wait_for_counters(fixture).query_one(sql, &[&index]).unwrap().get::<_, i64>(0) as usize
}

/// Follows `nextAfter`, and returns `key` of the rows in `field`. `path` must have a query string.
fn list(tenant: &Tenant, path: &str, field: &str, key: &str) -> Vec<Value> {
    let mut page = tenant.get(path);
    let mut values = column(&page[field], key);
    while let Some(after) = page["nextAfter"].as_str() {
        page = tenant.get(&format!("{path}&after={after}"));
        values.extend(column(&page[field], key));
    }
    values
}

fn listed_groups(fixture: &Fixture, tenant: &Tenant) -> Vec<(String, String)> {
    let output = run_command(fixture, tenant, &["group", "list", "--json"]);
    let key = |line| {
        let row: Value = serde_json::from_str(line).unwrap();
        (row["queueName"].as_str().unwrap().to_owned(), row["name"].as_str().unwrap().to_owned())
    };
    let keys = Vec::from_iter(str::from_utf8(&output.stdout).unwrap().lines().map(key));
    assert!(keys.is_sorted_by(|left, right| left < right));
    keys
}

#[test]
fn group_list_reads_each_group_a_few_times() {
    const GROUPS: usize = 12_000;
    let (fixture, tenant) = with_queues(7);
    fixture.database.execute(&format!(
        "INSERT INTO queen.durable_group (id, tenant, queue, name, mode, created_us)
         SELECT 2000000 + n, tenant, 'gone' || n % 999, 'g& ' || n, 'all', 0
         FROM queen.durable_queue, generate_series(1, {GROUPS}) AS n WHERE name = 'q'"
    ));
    assert_eq!(listed_groups(&fixture, &tenant).len(), GROUPS);
    for query in ["afterQueue=q", "afterGroup=g", "afterQueue=q&afterGroup=g&sort=state"] {
        let response = tenant.request("GET", &format!("consumer-groups?{query}"), "");
        response.assert_error(400, "bad_request");
    }
    let entries = entries_read(&fixture, "durable_group_tenant_queue_name_key");
    assert!(entries < 2 * GROUPS, "{entries}");
}

#[test]
fn cursors_continue_after_a_queue_and_partition() {
    let (fixture, tenant) = with_queues(3);
    fixture.database.execute(
        "INSERT INTO queen.durable_group (id, tenant, queue, name, mode, created_us)
         SELECT 1000000 + id, tenant, name, 'g', 'all', 0 FROM queen.durable_queue WHERE task = 't'",
    );
    for queue in ["a", "q0002", "z"] {
        let items = numbered(3, |name| json!({"queue": queue, "partition": name, "payload": 1}));
        tenant.post("push", json!({"items": items})).expect(201);
        tenant.pop(queue, "consumerGroup=g&subscriptionMode=all&batch=3&partitions=3");
    }
    let rows = |query: &str| {
        let mut rows = Vec::new();
        for (queue, cursors) in
            tenant.get(&format!("consumer-groups/g?{query}")).as_object().unwrap()
        {
            let names = column(&cursors["partitions"], "partition");
            let names = names.iter().map(|name| name.as_str().unwrap());
            for name in names.clone().chain((names.len() == 0).then_some("")) {
                rows.push(format!("afterQueue={queue}&afterPartition={name}"));
            }
        }
        rows
    };
    let all = rows("");
    assert_eq!(all.len(), 11, "{all:?}");
    for (index, after) in all.iter().enumerate() {
        let expected = &all[index + 1..all.len().min(index + 3)];
        assert_eq!(rows(&format!("limit=2&{after}")), expected);
        assert_eq!(rows(&format!("limit=2&offset={}", index + 1)), expected);
    }
    tenant
        .request("GET", "consumer-groups/g?afterPartition=p", "")
        .assert_error(400, "bad_request");
}

#[test]
fn page_of_namespaces_examines_only_its_queues() {
    const QUEUES: usize = 1_000;
    let (fixture, tenant) = with_queues(QUEUES);
    let counts = list(&tenant, "resources/namespaces?limit=50", "namespaces", "queues");
    assert_eq!(counts, vec![json!(1); QUEUES]);
    assert_eq!(list(&tenant, "resources/tasks?limit=1", "tasks", "queues"), [QUEUES]);
    let sql = "SELECT sum(idx_tup_read)::bigint FROM pg_stat_user_indexes WHERE relname = 'durable_queue'";
    let entries: i64 = wait_for_counters(&fixture).query_one(sql, &[]).unwrap().get(0);
    assert!(entries < 12 * QUEUES as i64, "{entries}");
}

#[test]
fn pages_of_traces_read_each_trace_a_few_times() {
    const TRACES: usize = 1_000;
    let (fixture, tenant) = with_queues(0);
    fixture.database.execute(&format!(
        "WITH traces AS (
           INSERT INTO queen.trace (queue_id, partition_id, transaction_id, group_name, event, data, created_us)
           SELECT id, -1, n, '', '', '1', 0 FROM queen.durable_queue, generate_series(1, {TRACES}) AS n
           RETURNING id
         )
         INSERT INTO queen.trace_name
         SELECT queue.id, tenant, label, traces.id
         FROM queen.durable_queue AS queue, traces, unnest(ARRAY['all', to_char(traces.id, 'FM0000')]) AS label"
    ));
    let ids = list(&tenant, "traces/by-name/all?limit=50", "traces", "id");
    assert!(ids.into_iter().eq((1..=TRACES).rev().map(|id| id.to_string())));
    let names = list(&tenant, "traces/names?sort=name&limit=50", "trace_names", "trace_name");
    assert!(names.into_iter().eq((1..=TRACES).map(|id| format!("{id:04}")).chain(["all".into()])));
    assert_eq!(Tenant::on(&fixture.broker).get("traces/names?sort=name")["trace_names"], json!([]));
    tenant.request("GET", "traces/names?after=a", "").assert_error(400, "bad_request");
    let entries = entries_read(&fixture, "trace_name_pkey");
    assert!(entries < 12 * TRACES, "{entries}");
}
