//! Statistics of more durable queues than a small `QUEEN_MEMORY_BYTES` has room for.

use super::{rows_read, run_command};
use crate::tenant::*;

/// The broker monitors 1,024 recently used queues and 1,024 others.
const QUEUES: usize = 2_500;
const BACKLOG: usize = 50;

fn push_to(tenant: &Tenant, queues: impl Iterator<Item = String>) {
    let items = Value::from_iter(queues.map(|queue| json!({"queue": queue, "payload": 1})));
    tenant.post("push", json!({"items": items})).expect(201);
}

/// Each queue has its own namespace and one message. The last by name, `z`, has a backlog instead,
/// and is the least recently used.
fn with_many_queues() -> (Fixture, Tenant) {
    let fixture = start(&[("QUEEN_MEMORY_BYTES", "64MiB")]);
    let tenant = Tenant::on(&fixture.broker);
    push_to(&tenant, (0..BACKLOG).map(|_| "z".to_owned()));
    for first in (0..QUEUES).step_by(250) {
        push_to(&tenant, (first..first + 250).map(|number| format!("n{number:04}.t")));
    }
    (fixture, tenant)
}

fn check_activity(fixture: &Fixture, tenant: &Tenant) {
    let mut list = Value::Null;
    eventually_within(WAIT_TIMEOUT, "the queues are sampled", || {
        list = tenant.get("activity/queues?sort=lag&limit=1");
        list["sampledAt"].is_string()
    });
    assert_fields(&list, json!({"capped": true, "total": QUEUES + 1}));
    assert_fields(&list["queues"][0], json!({"queue": "z", "lag": BACKLOG}));
    let kept = tenant.get("activity/queues?search=.t");
    assert!(kept["capped"] == true && kept["total"].as_u64() <= Some(2_048), "{}", kept["total"]);
    assert_fields(&tenant.get("activity/topics"), json!({"capped": OMITTED, "total": 0}));
    let kinds = column(&tenant.get("activity/attention")["items"], "kind");
    assert!(kinds.contains(&json!("capped_statistics")), "{kinds:?}");
    let output = run_command(fixture, tenant, &["queue", "list", "--sort", "pending"]);
    let warnings = String::from_utf8(output.stderr).unwrap();
    assert!(warnings.contains("Statistics are capped"), "{warnings}");

    for family in ["queen_queue_depth", "queen_queue_lag", "queen_queue_pushed_total"] {
        let series = format!("\n{family}{{class=\"durable\",queue=\"*\"}} {}\n", QUEUES + BACKLOG);
        eventually_within(WAIT_TIMEOUT, &series, || fixture.broker.metrics().contains(&series));
    }
}

fn check_totals(tenant: &Tenant) {
    let totals = json!({"queues": QUEUES + 1, "messages": {"pending": QUEUES + BACKLOG}});
    let overview = tenant.get("resources/overview");
    assert_fields(&overview, with(totals.clone(), json!({"namespaces": QUEUES, "tasks": 1})));
    let lag = json!({"avg": 1.02, "median": 1.0, "min": 1.0, "max": 50.0});
    assert_eq!(overview["lag"]["offset"], lag);

    let workers = tenant.get("analytics/worker-metrics");
    assert_fields(&workers, json!({"capped": true, "summary": totals}));
    let names = column(&workers["queues"], "queue");
    assert_eq!((names.len(), names.last()), (1_024, Some(&json!("z"))));

    let (mut sizes, mut after) = (Vec::new(), json!(""));
    while let Some(name) = after.as_str() {
        let mut page = tenant.get(&format!("resources/namespaces?after={name}"));
        sizes.push(page["namespaces"].as_array().unwrap().len());
        after = page["nextAfter"].take();
    }
    assert_eq!(sizes, [1_024, 1_024, QUEUES - 2_048]);
}

#[test]
fn statistics_are_capped_and_totals_stay_exact() {
    let (fixture, tenant) = with_many_queues();
    check_activity(&fixture, &tenant);
    check_totals(&tenant);

    let small = Tenant::on(&fixture.broker);
    push_to(&small, ["quiet".to_owned()].into_iter());
    eventually_within(WAIT_TIMEOUT, "another tenant's queue and an opened one are sampled", || {
        let last = format!("activity/queues?queue=n{:04}.t", QUEUES / 2 - 100);
        has_fields(&small.get("activity/queues"), &json!({"total": 1, "capped": OMITTED}))
            && tenant.get(&last)["total"] == 1
    });
}

#[test]
fn trace_reads_only_its_queue() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    tenant.post("push", push("z", "m")).expect(201);
    let partition = tenant.pop("z", "")[0]["partitionId"].take();
    let record_traces = |count| {
        for _ in 0..count {
            let trace = json!({"transactionId": "m", "partitionId": partition, "data": 1});
            tenant.post("traces", trace).expect(201);
        }
    };
    // The workers plan their statements while the table is small.
    record_traces(10);
    push_to(&tenant, (0..500).map(|number| format!("n{number}")));
    record_traces(100);
    // Monitoring also reads the queues.
    let scans = rows_read(&fixture, "durable_queue") / 500;
    assert!(scans < 80, "{scans} scans");
}
