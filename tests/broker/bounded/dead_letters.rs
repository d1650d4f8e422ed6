//! The cost of listing many dead letters.

use super::{run_command, wait_for_counters};
use crate::tenant::*;

/// Stores `count` dead letters with the ids from 1. The first half alternates among 20 queues, and
/// `q0` has the rest. Every 2,500th belongs to the group `rare`.
fn with_dead_letters(count: usize) -> (Fixture, Tenant) {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    let items = (0..20).map(|number| json!({"queue": format!("q{number}"), "payload": 1}));
    tenant.post("push", json!({"items": Value::from_iter(items)})).expect(201);
    fixture.database.execute(&format!(
        "INSERT INTO queen.dead_letter (queue_id, partition_id, group_name, message_offset, error,
                                        retries, failed_us, transaction_id, record)
         SELECT queue.id, -1, CASE n % 2500 WHEN 0 THEN 'rare' ELSE 'g' END, 0, '', 0, 0, n, ''
         FROM generate_series(1, {count}) AS n
         JOIN queen.durable_queue AS queue
           ON queue.name = 'q' || CASE WHEN 2 * n <= {count} THEN n % 20 ELSE 0 END
         ORDER BY n;
         ANALYZE queen.dead_letter"
    ));
    (fixture, tenant)
}

fn id_of(dead_letter: &Value) -> usize {
    dead_letter["id"].as_str().unwrap().parse().unwrap()
}

#[test]
fn listing_reads_each_dead_letter_a_few_times() {
    const COUNT: usize = 20_000;
    let (fixture, tenant) = with_dead_letters(COUNT);
    assert!(listed_ids(&fixture, &tenant).into_iter().eq((1..=COUNT).rev()));

    let sql =
        "SELECT sum(idx_tup_read)::bigint FROM pg_stat_user_indexes WHERE relname = 'dead_letter'";
    let rows: i64 = wait_for_counters(&fixture).query_one(sql, &[]).unwrap().get(0);
    assert!(rows < 12 * COUNT as i64, "{rows} rows");
}

/// Gives the tenant of `q0` this many further queues, which have no dead letters.
fn add_queues(fixture: &Fixture, count: usize) {
    fixture.database.execute(&format!(
        "INSERT INTO queen.durable_queue (id, tenant, name, namespace, task, options, created_us, log_group)
         SELECT 1000000 + n, tenant, 'idle' || n, '', '', options, created_us, log_group
         FROM queen.durable_queue, generate_series(1, {count}) AS n WHERE name = 'q0';
         ANALYZE queen.durable_queue"
    ));
}

fn listed_ids(fixture: &Fixture, tenant: &Tenant) -> Vec<usize> {
    let output = run_command(fixture, tenant, &["dlq", "list", "--json"]);
    let output = String::from_utf8(output.stdout).unwrap();
    output.lines().map(|line| id_of(&serde_json::from_str(line).unwrap())).collect()
}

#[test]
fn later_pages_do_not_visit_every_queue() {
    const COUNT: usize = 10_000;
    const QUEUES: usize = 20_000;
    let (fixture, tenant) = with_dead_letters(COUNT);
    add_queues(&fixture, QUEUES);
    assert!(listed_ids(&fixture, &tenant).into_iter().eq((1..=COUNT).rev()));

    let sql = "SELECT idx_scan FROM pg_stat_user_indexes WHERE indexrelname = 'dead_letter_queue'";
    let scans: i64 = wait_for_counters(&fixture).query_one(sql, &[]).unwrap().get(0);
    assert!(scans < 4 * QUEUES as i64, "{scans} scans");
}

#[test]
fn tenant_with_many_queues_pages_past_the_dead_letters_of_another() {
    const COUNT: usize = 37_000;
    let (fixture, tenant) = with_dead_letters(COUNT);
    add_queues(&fixture, 2_500);
    Tenant::on(&fixture.broker).post("push", push("other", "m")).expect(201);
    // The other tenant has every third dead letter, and a run that is longer than a scan.
    fixture.database.execute(
        "UPDATE queen.dead_letter SET queue_id = (SELECT id FROM queen.durable_queue WHERE name = 'other')
         WHERE id % 3 = 0 OR id BETWEEN 2000 AND 34999",
    );
    let own = (1..=COUNT).rev().filter(|id| id % 3 != 0 && !(2_000..35_000).contains(id));
    assert_eq!(listed_ids(&fixture, &tenant), Vec::from_iter(own));
}

#[test]
fn pages_by_id_respect_filters_and_tenants() {
    let (fixture, tenant) = with_dead_letters(6_000);
    let list = |query: &str| {
        let mut page = tenant.get(&format!("dlq?{query}"));
        let (total, mut ids) = (page["total"].take(), Vec::new());
        loop {
            ids.extend(page["messages"].as_array().unwrap().iter().map(id_of));
            let Some(after) = page["nextAfter"].as_str() else {
                assert_eq!(total, ids.len());
                return ids;
            };
            page = tenant.get(&format!("dlq?{query}&after={after}"));
            assert_fields(&page, json!({"total": OMITTED, "nextOffset": null}));
        }
    };
    assert_eq!(list("consumerGroup=rare&limit=1"), [5_000, 2_500]);
    assert_eq!(list("queue=q7&limit=40"), Vec::from_iter((0..150).rev().map(|n| 20 * n + 7)));
    let other = Tenant::on(&fixture.broker).get("dlq?after=9999");
    assert_eq!(other["messages"], json!([]));
    tenant.request("GET", "dlq?after=9&offset=1", "").assert_error(400, "bad_request");
}

#[test]
fn deletion_during_a_page_does_not_end_the_listing() {
    const COUNT: usize = 1_100;
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    let items = (1..=COUNT).map(|number| json!({"queue": format!("q{number}"), "payload": 1}));
    tenant.post("push", json!({"items": Value::from_iter(items)})).expect(201);
    // Each queue has one dead letter. The view hides the newest after the first statement that
    // reads it, as a concurrent deletion would.
    fixture.database.execute(&format!(
        "INSERT INTO queen.dead_letter (queue_id, partition_id, group_name, message_offset, error,
                                        retries, failed_us, transaction_id, record)
         SELECT id, -1, 'g', 0, '', 0, 0, name, '' FROM queen.durable_queue;
         CREATE FUNCTION queen.is_first_read() RETURNS boolean LANGUAGE sql
         RETURN statement_timestamp()::text = set_config('test.first_read', coalesce(
           nullif(current_setting('test.first_read', true), ''), statement_timestamp()::text
         ), true);
         ALTER TABLE queen.dead_letter RENAME TO stored_letter;
         CREATE VIEW queen.dead_letter AS
         SELECT * FROM queen.stored_letter WHERE id <> {COUNT} OR queen.is_first_read()"
    ));
    let (mut ids, mut next) = (Vec::new(), json!("9999"));
    while let Some(after) = next.as_str() {
        let mut page = tenant.get(&format!("dlq?limit=1000&after={after}"));
        ids.extend(page["messages"].as_array().unwrap().iter().map(id_of));
        next = page["nextAfter"].take();
    }
    assert!(ids.iter().copied().eq((1..COUNT).rev()), "{} dead letters", ids.len());
}
