//! Reads that run on the query workers.

use super::wait_for_counters;
use crate::tenant::*;

fn push_to_partitions(tenant: &Tenant, queue: &str, partitions: usize) {
    let items = numbered(partitions, |name| json!({"queue": queue, "partition": name}));
    tenant.post("push", json!({"items": items})).expect(201);
}

#[test]
fn changed_partitions_are_limited_per_request() {
    let tenant = Tenant::new();
    let mut entries = Vec::new();
    for queue in ["a", "b", "c"] {
        push_to_partitions(&tenant, queue, 1_000);
        entries.extend(vec![json!({"queue": queue}); 4]);
    }
    let pages = tenant.post("partitions/changed", json!({"entries": entries})).expect(200);
    let partitions = column(&pages["entries"], "partitions");
    let counts = Vec::from_iter(partitions.iter().map(|page| page.as_array().unwrap().len()));
    assert_eq!(counts, [&[1_000; 10][..], &[1, 1]].concat());
    assert_eq!(pages["entries"][11]["next"], "name:k00000");

    let repeated = json!({"entries": vec![json!({"queue": "a"}); 256]});
    tenant.post("partitions/changed", repeated).assert_error(400, "bad_request");
}

/// Stores a message in queue `q` with a trace named `t`, and dead-letters it. Returns its address.
fn trace_and_dead_letter(tenant: &Tenant) -> String {
    tenant.post("push", push("q", "m")).expect(201);
    let message = tenant.pop("q", "")[0].take();
    let id = json!({"partitionId": message["partitionId"], "transactionId": "m"});
    tenant.post("traces", with(id.clone(), json!({"traceNames": ["t"], "data": 1}))).expect(201);
    let ack = with(id, json!({"leaseId": message["leaseId"], "status": "dlq"}));
    tenant.post("ack", ack).expect(200);
    format!("{}/m", message["partitionId"].as_str().unwrap())
}

#[test]
fn a_large_result_is_not_loaded() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    let address = trace_and_dead_letter(&tenant);
    fixture.database.execute(
        "WITH copies AS (
           INSERT INTO queen.trace
             (queue_id, partition_id, transaction_id, group_name, event, data, created_us)
           SELECT queue_id, partition_id, transaction_id, group_name, event,
                  '\"' || repeat('x', 1 << 20) || '\"', created_us
           FROM queen.trace, generate_series(1, 128) RETURNING id
         )
         INSERT INTO queen.trace_name
         SELECT queue_id, tenant, name, copies.id FROM queen.trace_name, copies",
    );
    let before_bytes = fixture.broker.peak_resident_bytes();
    let all = tenant.request("GET", "traces/by-name/t?limit=1000", "");
    assert_eq!(all.status, 413);
    all.assert_error(413, "result_too_large");
    let growth_bytes = fixture.broker.peak_resident_bytes() - before_bytes;
    assert!(growth_bytes < 96 * MIB as u64, "{growth_bytes}");

    let count = |path: &str| tenant.get(path)["traces"].as_array().unwrap().len();
    assert_eq!(count("traces/by-name/t?limit=2"), 2);
    assert_eq!(count(&format!("traces/{address}")), 8);
}

#[test]
#[ignore = "slow"]
fn totals_cover_more_queues_than_fit_in_a_result() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    tenant.post("push", push("q", "m")).expect(201);
    fixture.database.execute(
        "INSERT INTO queen.durable_queue (id, tenant, name, namespace, task, options, created_us, log_group)
         SELECT 1000000 + number, tenant, 'q' || number, '', '', options, created_us, log_group
         FROM queen.durable_queue, generate_series(1, 30000) AS number",
    );
    let overview = tenant.get("resources/overview");
    assert_fields(&overview, json!({"queues": 30_001, "messages": {"total": 1}}));
}

#[test]
fn listings_read_no_rows_of_other_tenants() {
    let fixture = start_on(Server::start().database(), &[]);
    let tenant = Tenant::on(&fixture.broker);
    let address = trace_and_dead_letter(&tenant);
    fixture.database.execute(
        "INSERT INTO queen.dead_letter (queue_id, partition_id, group_name, message_offset, error,
                                        retries, failed_us, transaction_id, record)
         SELECT -1, -1, '', 0, '', 0, 0, '', '' FROM generate_series(1, 2000);
         INSERT INTO queen.trace (queue_id, partition_id, transaction_id, group_name, event, data, created_us)
         SELECT -1, -1, '', '', '', '', 0 FROM generate_series(1, 2000)",
    );
    for path in ["dlq", "traces/names", "traces/by-name/t"] {
        assert_eq!(tenant.get(path)["total"], 1, "{path}");
    }
    tenant.get(&format!("traces/{address}"));

    let mut observer = wait_for_counters(&fixture);
    let sql = "SELECT (seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes AS i \
               WHERE i.relid = t.relid))::bigint FROM pg_stat_user_tables AS t WHERE relname = $1";
    for table in ["dead_letter", "trace"] {
        let rows: i64 = observer.query_one(sql, &[&table]).unwrap().get(0);
        assert!(rows < 100, "{rows} rows of {table}");
    }
}

/// Starts a broker on which a listing of dead letters runs until it times out.
fn with_slow_listing() -> Fixture {
    let fixture = start(&[]);
    fixture.database.execute(
        "CREATE OR REPLACE VIEW queen.dead_letter_owner AS
         SELECT id, tenant, name FROM queen.durable_queue WHERE (SELECT pg_sleep(60)) IS NOT NULL",
    );
    fixture
}

fn start_slow_listing(fixture: &Fixture, tenant: &Tenant) -> Client {
    let mut client = fixture.broker.plain_client().with_header("x-queen-tenant", &tenant.id);
    client.send("GET", "/api/v1/dlq", None);
    client
}

fn slow_backends(fixture: &Fixture) -> Vec<i32> {
    let sql = "SELECT pid FROM pg_stat_activity \
               WHERE datname = current_database() AND wait_event = 'PgSleep' ORDER BY pid";
    fixture.database.client().query(sql, &[]).unwrap().iter().map(|row| row.get(0)).collect()
}

#[test]
fn a_query_ends_when_its_client_leaves() {
    let fixture = with_slow_listing();
    let tenant = Tenant::on(&fixture.broker);
    let resetting = start_slow_listing(&fixture, &tenant);
    let mut closing = start_slow_listing(&fixture, &tenant);
    let mut backends = Vec::new();
    eventually_within(WAIT_TIMEOUT, "both statements run", || {
        backends = slow_backends(&fixture);
        backends.len() == 2
    });
    resetting.reset();
    closing.shutdown_write();
    closing.set_read_timeout(WAIT_TIMEOUT);
    let response = closing.read();
    assert!(response.text().contains("the query was cancelled"), "{}", response.text());

    // A statement that merely times out would leave its connection open.
    let mut observer = fixture.database.client();
    eventually_within(WAIT_TIMEOUT, "both backends exit", || {
        let sql = "SELECT FROM pg_stat_activity WHERE pid = ANY ($1)";
        observer.query(sql, &[&backends]).unwrap().is_empty()
    });
    tenant.get("resources/queues");
}

#[test]
fn one_tenant_cannot_occupy_every_worker() {
    let fixture = with_slow_listing();
    let tenant = Tenant::on(&fixture.broker);
    let _clients = Vec::from_iter((0..6).map(|_| start_slow_listing(&fixture, &tenant)));
    eventually_within(WAIT_TIMEOUT, "the statements run", || slow_backends(&fixture).len() >= 2);
    Tenant::on(&fixture.broker).get("resources/queues");
    assert_eq!(slow_backends(&fixture).len(), 2);
}

/// The broker's limits are too large for a test, so this runs its statements with smaller ones.
#[test]
fn statements_report_their_row_limit() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    trace_and_dead_letter(&tenant);
    push_to_partitions(&tenant, "other", 2);
    let mut client = fixture.database.client();
    let queues = include_str!("../../../src/durable/stats/sql/queue_stats.sql");
    let top = include_str!("../../../src/durable/stats/sql/top_partitions.sql");
    let letters = include_str!("../../../src/durable/dlq/sql/list.sql");
    for (name, sql) in [("queues", queues), ("top", top), ("letters", letters)] {
        client.batch_execute(&format!("PREPARE {name} AS {sql}")).unwrap();
    }
    let mut is_over_limit = |name: &str, unset: usize, limits: &str| {
        let sql = format!("EXECUTE {name}('{}', {}{limits})", tenant.id, "NULL, ".repeat(unset));
        client.query(&sql, &[]).unwrap()[0].get::<_, bool>("is_over_limit")
    };
    for (limits, expected) in [("3, 1", false), ("2, 1", true), ("3, 0", true)] {
        assert_eq!(
            is_over_limit("queues", 10, &format!("{limits}, NULL, NULL, NULL, NULL, NULL")),
            expected,
            "{limits}"
        );
        assert_eq!(is_over_limit("top", 3, &format!("{limits}, NULL")), expected, "{limits}");
    }
    assert!(!is_over_limit("letters", 9, "1, NULL, NULL"));
    assert!(is_over_limit("letters", 9, "0, NULL, NULL"));
}
