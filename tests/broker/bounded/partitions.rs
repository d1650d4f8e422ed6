//! The cost of statistics and retention in queues with many partitions.

use std::time::Instant;

use super::{rows_read, run_command};
use crate::support::Database;
use crate::tenant::*;

const RETENTION: &[(&str, &str)] = &[("RETENTION_INTERVAL", "20"), ("PARTITION_CLEANUP_DAYS", "0")];

/// Adds partitions `p1`, `p2` and so on, with ids after 1,000,000, to a queue with one message.
/// Each has a copy of that message, which is a second older than that of the previous partition.
fn add_partitions(database: &Database, queue: &str, count: usize) {
    database.execute(&format!(
        "WITH first AS (
           SELECT segment.*, part.queue_id FROM queen.durable_segment AS segment
           JOIN queen.durable_partition AS part ON part.id = segment.partition_id
           JOIN queen.durable_queue AS queue ON queue.id = part.queue_id AND queue.name = '{queue}'
         ), partitions AS (
           INSERT INTO queen.durable_partition (id, queue_id, name, created_us)
           SELECT 1000000 + n, queue_id, 'p' || n, created_us FROM first, generate_series(1, {count}) AS n
         )
         INSERT INTO queen.durable_segment
         SELECT 1000000 + n, 0, created_us - n * 1000000::bigint, count, hashes, payload
         FROM first, generate_series(1, {count}) AS n"
    ));
}

/// Creates `small` with one message, and `large` with 2,001 partitions and 50 groups. Group `g1` is
/// stuck in `p1500`, and has consumed the other numbered partitions.
fn with_large_queue() -> (Fixture, Tenant) {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    for queue in ["small", "large"] {
        tenant.post("push", push(queue, "m")).expect(201);
    }
    tenant.pop("small", "consumerGroup=g1&subscriptionMode=all");
    add_partitions(&fixture.database, "large", 2_000);
    fixture.database.execute(
        "INSERT INTO queen.durable_group (id, tenant, queue, name, mode, created_us)
         SELECT 2000000 + n, tenant, name, 'g' || n, 'all', created_us
         FROM queen.durable_queue, generate_series(1, 50) AS n WHERE name = 'large';
         INSERT INTO queen.durable_cursor (group_id, partition_id, committed, batch_end)
         SELECT 2000001, 1000000 + n, 1, 1 FROM generate_series(1, 2000) AS n;
         UPDATE queen.durable_cursor SET committed = 0, delivered_us = 1, attempts = 3
         WHERE partition_id = 1001500;
         UPDATE queen.durable_segment SET count = 5 WHERE partition_id = 1001900",
    );
    (fixture, tenant)
}

fn wait_for_sample(tenant: &Tenant) {
    eventually_within(WAIT_TIMEOUT, "the queue is sampled", || {
        tenant.get("resources/queues/large?limit=1")["partial"] != true
    });
}

/// With tenancy, only this route names the queues.
fn metrics(fixture: &Fixture) -> String {
    fixture.broker.plain_client().get("/api/v1/system/metrics").text().to_string()
}

fn wait_for_metric(fixture: &Fixture, pattern: &str) {
    let pattern = regex::Regex::new(pattern).unwrap();
    eventually_within(WAIT_TIMEOUT * 5, pattern.as_str(), || pattern.is_match(&metrics(fixture)));
}

#[test]
#[ignore = "slow"]
fn a_sample_has_the_figures_of_all_partitions() {
    let (fixture, tenant) = with_large_queue();
    wait_for_sample(&tenant);
    let queues = &tenant.get("resources/queues")["queues"];
    let messages = json!({"total": 2_005, "pending": 2_005});
    assert_fields(&queues[0], json!({"partitions": 2_001, "messages": messages, "partial": false}));
    assert!(queues[0]["statsAge"].is_u64() && queues[1].get("statsAge").is_none(), "{queues}");
    for (group, pending, partitions) in [("g1", 6, 3), ("g2", 2_005, 2_001), ("new", 2_005, 2_001)]
    {
        let depth = tenant.get(&format!("resources/queues/large/depth?group={group}&limit=1"));
        assert_fields(&depth, json!({"pending": pending, "partitionsReady": partitions}));
    }
    let blocking = json!({"partition": "p1500", "attempts": 3});
    let expected =
        json!({"state": "Stuck", "totalLag": 6, "partitionCursors": 2_000, "blocking": blocking});
    assert_fields(&tenant.get("consumer-groups/g1/queues/large"), expected);
    assert_eq!(tenant.get("resources/partitions")["partitions"][0]["partition"], "p1900");
    let lagging = tenant.get("consumer-groups/lagging?minLagSeconds=1");
    assert_fields(&lagging[0], json!({"partition_name": "p2000", "consumer_group": "g10"}));
    assert_eq!(tenant.get("resources/overview")["messages"]["total"], 2_006);
    wait_for_metric(&fixture, r#"queen_queue_lag\{.*"large".*\} 2005\n"#);
    wait_for_metric(&fixture, r#"queen_queue_stuck_groups\{.*"large".*\} 1\n"#);
    wait_for_metric(&fixture, r#"queen_queue_sample_age_seconds\{.*"large".*\} [1-9]"#);

    tenant.post("push", push("large", "later")).expect(201);
    eventually_within(WAIT_TIMEOUT, "the queue is sampled again", || {
        tenant.post("stats/refresh", "").expect(200);
        tenant.get("resources/queues/large?limit=1")["totals"]["total"] == 2_006
    });
}

#[test]
#[ignore = "slow"]
fn other_queues_do_not_wait_for_a_large_one() {
    let (fixture, tenant) = with_large_queue();
    // Any statement that examines partition `p1900` now fails.
    fixture.database.execute(
        "CREATE OR REPLACE FUNCTION queen.count_live(
           positions bigint[], holes bigint[], start bigint, next_offset bigint
         ) RETURNS bigint LANGUAGE sql IMMUTABLE
         AS 'SELECT next_offset - start + 0 / (next_offset - 5)'",
    );
    let queues = &tenant.get("resources/queues")["queues"];
    assert_eq!(queues[0]["partial"], true);
    assert_fields(&queues[1], json!({"name": "small", "messages": {"pending": 1}}));
    assert_fields(&tenant.get("consumer-groups")[50], json!({"queueName": "small", "totalLag": 1}));
    assert_eq!(tenant.get("resources/overview")["partial"], true);
    for path in ["status", "resources/partitions", "consumer-groups/lagging?minLagSeconds=0"] {
        tenant.get(path);
    }
    assert_eq!(tenant.request("GET", "resources/queues/large/depth?limit=1", "").status, 503);
    assert_only_missing(&fixture, &tenant, "large");
}

fn assert_only_missing(fixture: &Fixture, tenant: &Tenant, queue: &str) {
    eventually_within(WAIT_TIMEOUT, "the missing sample needs attention", || {
        let list = tenant.get("activity/attention");
        let item = json!({"kind": "missing_sample", "queue": queue});
        list["items"].as_array().unwrap().iter().any(|other| has_fields(other, &item))
    });
    wait_for_metric(fixture, r"queen_queue_samples_missing 1\n");
    wait_for_metric(fixture, r#"queen_queue_lag\{.*"small".*\} 1\n"#);
    assert!(!metrics(fixture).contains(&format!("queue=\"{queue}\"")));
}

#[test]
#[ignore = "slow"]
fn an_unreadable_queue_hides_no_other() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    for queue in ["broken", "small"] {
        tenant.post("push", push(queue, "m")).expect(201);
    }
    fixture.database.execute(
        r#"UPDATE queen.durable_queue SET options = '{"max_size": "x"}' WHERE name = 'broken'"#,
    );
    assert_only_missing(&fixture, &tenant, "broken");
}

#[test]
#[ignore = "slow"]
fn a_page_of_cursors_does_not_read_them_all() {
    let fixture = start_on(Server::start().database(), &[]);
    let tenant = Tenant::on(&fixture.broker);
    tenant.post("push", push("q", "m")).expect(201);
    tenant.pop("q", "consumerGroup=g&subscriptionMode=all");
    add_partitions(&fixture.database, "q", 21_000);
    fixture.database.execute(
        "INSERT INTO queen.durable_cursor (group_id, partition_id, committed, batch_end)
         SELECT id, 1000000 + n, 0, 0 FROM queen.durable_group, generate_series(1, 21000) AS n",
    );
    let page = tenant.get("consumer-groups/g?limit=2&offset=1");
    assert_eq!(column(&page["q"]["partitions"], "partition"), ["p1", "p10"]);
    let rows = rows_read(&fixture, "durable_partition");
    assert!(rows < 100, "{rows} partitions");
}

fn set_retention(tenant: &Tenant, queue: &str, seconds: u32) {
    let options =
        json!({"retentionEnabled": true, "retentionSeconds": seconds, "dedupWindowSeconds": 1});
    tenant.post("configure", json!({"queue": queue, "options": options})).expect(200);
}

fn consume(tenant: &Tenant, queue: &str) {
    tenant.pop(queue, "consumerGroup=g&subscriptionMode=all&autoAck=true&batch=100");
}

/// Waits until the first stored offset of a queue's `Default` partition is `offset`.
fn wait_for_deletion(database: &Database, queue: &str, offset: i64) {
    let sql = "SELECT min(base_offset) FROM queen.durable_segment WHERE partition_id = (
                 SELECT part.id FROM queen.durable_partition AS part WHERE part.name = 'Default'
                   AND part.queue_id = (SELECT id FROM queen.durable_queue WHERE name = $1))";
    let mut client = database.client();
    eventually_within(WAIT_TIMEOUT, &format!("retention deletes from {queue}"), || {
        client.query_one(sql, &[&queue]).unwrap().get::<_, i64>(0) == offset
    });
}

fn push_two(tenant: &Tenant, queue: &str, retention_s: u32) {
    set_retention(tenant, queue, retention_s);
    for id in ["a", "b"] {
        tenant.post("push", push(queue, id)).expect(201);
    }
}

#[test]
#[ignore = "slow"]
fn retention_does_not_reread_an_idle_queue() {
    let mut fixture = start_on(Server::start().database(), &[("RETENTION_INTERVAL", "1000000")]);
    let mut tenant = Tenant::on(&fixture.broker);
    set_retention(&tenant, "idle", 1);
    tenant.post("push", push("idle", "m")).expect(201);
    add_partitions(&fixture.database, "idle", 1_000);
    tenant.restart(&mut fixture, RETENTION);
    for queue in ["first", "second", "third"] {
        push_two(&tenant, queue, 1);
        consume(&tenant, queue);
        wait_for_deletion(&fixture.database, queue, 1);
    }
    let rows = rows_read(&fixture, "durable_partition");
    assert!(rows < 2_000, "{rows} partitions");
}

#[test]
#[ignore = "slow"]
fn retention_scans_a_queue_less_often_while_it_deletes_little() {
    let mut fixture = start_on(Server::start().database(), &[("RETENTION_INTERVAL", "1000000")]);
    let mut tenant = Tenant::on(&fixture.broker);
    set_retention(&tenant, "wide", 1);
    tenant.post("push", push("wide", "m")).expect(201);
    add_partitions(&fixture.database, "wide", 4_000);
    let started = Instant::now();
    tenant.restart(&mut fixture, &[("RETENTION_INTERVAL", "250"), ("PARTITION_CLEANUP_DAYS", "0")]);
    // A scan of `wide` wastes 14 steps, and so postpones the next by 14 rounds.
    let postponement = Duration::from_millis(14 * 250);
    let mut last_offset = 0;
    for queue in ["first", "second", "third", "fourth"] {
        last_offset += 1;
        tenant.post("push", push("wide", queue)).expect(201);
        consume(&tenant, "wide/partition/Default");
        push_two(&tenant, queue, 1);
        consume(&tenant, queue);
        wait_for_deletion(&fixture.database, queue, 1);
    }
    wait_for_deletion(&fixture.database, "wide", last_offset);
    // The first pop also reads each partition.
    let scans = rows_read(&fixture, "durable_partition") / 4_000 - 1;
    let scans_max = 1 + started.elapsed().div_duration_f64(postponement) as i64;
    assert!(scans <= scans_max, "{scans} scans in {:?}", started.elapsed());
}

#[test]
#[ignore = "slow"]
fn retention_follows_every_change() {
    let mut fixture = start(RETENTION);
    let mut tenant = Tenant::on(&fixture.broker);
    for queue in ["ack", "seek", "delete", "everywhere", "purge", "join", "push", "options"] {
        push_two(&tenant, queue, if queue == "options" { 1_000 } else { 1 });
    }
    for queue in ["delete", "everywhere"] {
        tenant.pop(queue, &format!("consumerGroup={queue}&subscriptionMode=all"));
    }
    for queue in ["delete", "everywhere", "push", "options"] {
        consume(&tenant, queue);
    }
    // By then, the others are old enough and have been scanned.
    push_two(&tenant, "age", 2);
    consume(&tenant, "age");
    wait_for_deletion(&fixture.database, "age", 1);

    consume(&tenant, "ack");
    wait_for_deletion(&fixture.database, "ack", 1);
    tenant.post("consumer-groups/g/queues/seek/seek", json!({"toEnd": true})).expect(200);
    wait_for_deletion(&fixture.database, "seek", 1);
    tenant.delete("consumer-groups/delete/queues/delete");
    wait_for_deletion(&fixture.database, "delete", 1);
    tenant.post("resources/queues/purge/purge", "").expect(200);
    wait_for_deletion(&fixture.database, "purge", 1);
    tenant.pop("join", "consumerGroup=g&subscriptionMode=new");
    wait_for_deletion(&fixture.database, "join", 1);
    tenant.post("push", push("push", "c")).expect(201);
    wait_for_deletion(&fixture.database, "push", 2);
    set_retention(&tenant, "options", 1);
    wait_for_deletion(&fixture.database, "options", 1);
    tenant.delete("consumer-groups/everywhere");
    wait_for_deletion(&fixture.database, "everywhere", 1);

    push_two(&tenant, "restart", 2);
    consume(&tenant, "restart");
    tenant.restart(&mut fixture, RETENTION);
    wait_for_deletion(&fixture.database, "restart", 1);
}

#[test]
fn polls_of_an_idle_queue_read_no_partitions() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    let changed = |tenant: &Tenant, queue: &str, since: &Value| {
        let body = json!({"entries": [{"queue": queue, "since": since}]});
        tenant.post("partitions/changed", body).expect(200)["entries"][0]["partitions"].take()
    };
    tenant.post("push", push("idle", "first")).expect(201);
    add_partitions(&fixture.database, "idle", 2_000);
    tenant.post("push", push("busy", "first")).expect(201);
    let since = changed(&tenant, "busy", &Value::Null)[0]["lastWriteAt"].take();
    for poll in 0..50 {
        tenant.post("push", push("busy", &poll.to_string())).expect(201);
        assert_eq!(changed(&tenant, "idle", &since), json!([]));
    }
    tenant.post("push", push("idle", "second")).expect(201);
    assert_eq!(column(&changed(&tenant, "idle", &since), "lastOffset"), [1]);
    // A new leader does not know what its predecessor has written.
    tenant.restart(&mut fixture, &[]);
    assert_eq!(column(&changed(&tenant, "idle", &since), "lastOffset"), [1]);
    // Monitoring also reads the partitions.
    let scans = rows_read(&fixture, "durable_partition") / 2_000;
    assert!(scans < 40, "{scans} scans");
}

/// A session keeps the plan of its first purge. No counter covers a join, so this reads the plan.
#[test]
fn purge_compares_no_pairs_of_partitions() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    tenant.post("push", push("q", "m")).expect(201);
    let statement = std::fs::read_to_string("src/durable/queue/sql/purge.sql").unwrap();
    let purge = format!("EXECUTE purge('{}', 'q', {})", tenant.id, i64::MAX);
    let mut session = fixture.database.client();
    let prepare = format!(
        "SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off;
         SET enable_bitmapscan = off; SET jit = off; PREPARE purge AS {statement}; {purge}"
    );
    session.batch_execute(&prepare).unwrap();
    add_partitions(&fixture.database, "q", 300);

    let plan = session.query(&format!("EXPLAIN ANALYZE {purge}"), &[]).unwrap();
    let plan = Vec::from_iter(plan.iter().map(|row| row.get::<_, &str>(0))).join("\n");
    assert!(!plan.contains("Rows Removed by Join Filter"), "{plan}");
    let marked = "SELECT FROM queen.durable_partition WHERE purged_before = 1";
    assert_eq!(session.query(marked, &[]).unwrap().len(), 301);
}

#[test]
fn retry_command_reads_only_its_partition() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    tenant.post("push", push("q", "m")).expect(201);
    tenant.pop("q", "");
    add_partitions(&fixture.database, "q", 2_000);
    for _ in 0..30 {
        run_command(&fixture, &tenant, &["group", "retry", "q", "--partition", "Default", "-y"]);
    }
    // Monitoring also reads the partitions.
    let scans = rows_read(&fixture, "durable_partition") / 2_000;
    assert!(scans < 30, "{scans} scans");
}
