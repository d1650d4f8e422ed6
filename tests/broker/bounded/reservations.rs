//! The cost of counting messages that are reserved for one group.

use crate::tenant::*;

const MESSAGES: usize = 15;

/// Lets the messages of a queue expire for all of its groups, and replays the dead letters.
fn expire_and_replay(tenant: &Tenant, queue: &str, groups: usize) {
    let set_ttl = |ttl_ms: Value| {
        let options = json!({"ttlMs": ttl_ms});
        tenant.post("configure", json!({"queue": queue, "options": options})).expect(200);
    };
    set_ttl(json!(1));
    concurrently(10, |thread| {
        for group in (thread..groups).step_by(10) {
            tenant.pop(queue, &format!("consumerGroup=g{group}"));
        }
    });
    let items = numbered(MESSAGES, |id| json!({"queue": queue, "payload": id}));
    tenant.post("push", json!({"items": items})).expect(201);
    eventually_within(WAIT_TIMEOUT, "the messages expire", || {
        tenant.get(&format!("dlq?queue={queue}&limit=1"))["total"] == MESSAGES * groups
    });
    set_ttl(Value::Null);
    while tenant.post("dlq/replay", json!({"queue": queue})).expect(200)["more"] == true {}
}

#[test]
fn backlogs_of_all_groups_cost_in_proportion_to_the_groups() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    let [few, many] = [("few", 20), ("many", 200)].map(|(queue, groups)| {
        expire_and_replay(&tenant, queue, groups);
        let mut client = fixture.database.client();
        // The broker's sessions have these settings too.
        client
            .batch_execute("SET enable_seqscan = off; SET enable_bitmapscan = off; BEGIN")
            .unwrap();
        let sql = "SELECT bool_and(backlog.pending = $3)
            FROM queen.durable_queue AS queue
            JOIN queen.durable_partition AS part ON part.queue_id = queue.id
            JOIN queen.durable_group AS grp ON grp.queue = queue.name
            CROSS JOIN queen.backlog(part.id, grp.name, $3, $2, NULL, NULL, true) AS backlog
            WHERE queue.name = $1";
        let (start, end) = (MESSAGES as i64, (MESSAGES * (1 + groups)) as i64);
        assert!(client.query_one(sql, &[&queue, &end, &start]).unwrap().get::<_, bool>(0));
        let sql = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables
            WHERE relname = 'durable_reservation'";
        client.query_one(sql, &[]).unwrap().get::<_, i64>(0)
    });
    assert!(many <= 12 * few, "{many} rows for 200 groups, and {few} for 20");
    let lags = column(&tenant.get("consumer-groups?limit=999"), "totalLag");
    assert_eq!(lags, vec![json!(MESSAGES); 220]);
}

/// `gone` is not registered, `b` has consumed the offsets before 9, and `a` has no cursor.
#[test]
fn running_totals_agree_with_a_count_of_each_offset() {
    let fixture = start(&[]);
    fixture.broker.kill();
    let mut client = fixture.database.client();
    let setup = "INSERT INTO queen.durable_queue (id, tenant, name, namespace, task, options, created_us)
        VALUES (1, md5('')::uuid, 'q', '', '', '{}', 0);
        INSERT INTO queen.durable_partition (id, queue_id, name, created_us) VALUES (2, 1, 'p', 0);
        INSERT INTO queen.durable_group (id, tenant, queue, name, mode, created_us)
        VALUES (3, md5('')::uuid, 'q', 'a', 'all', 0), (4, md5('')::uuid, 'q', 'b', 'all', 0);
        INSERT INTO queen.durable_cursor (group_id, partition_id, committed, batch_end) VALUES (4, 2, 9, 9)";
    client.batch_execute(setup).unwrap();
    let insert = include_str!("../../../src/durable/storage/sql/commit/reservations.sql");
    let commits: [&[(i64, i64, &str)]; 3] = [
        &[(0, 1, "gone"), (1, 3, "a"), (3, 5, "b")],
        &[(5, 6, "gone"), (6, 7, "a"), (8, 11, "b"), (11, 13, "a")],
        &[(13, 14, "a"), (15, 17, "gone"), (17, 19, "b")],
    ];
    for ranges in commits {
        let (starts, ends, groups): (Vec<_>, Vec<_>, Vec<_>) = ranges.iter().copied().collect();
        let [queues, partitions] = [1_i64, 2].map(|id| vec![id; ranges.len()]);
        client.execute(insert, &[&queues, &partitions, &starts, &ends, &groups]).unwrap();
        // As retention does.
        client
            .batch_execute("DELETE FROM queen.durable_reservation WHERE end_offset <= 1")
            .unwrap();
    }
    let differences = "SELECT concat_ws(' ', target, start, next_offset, actual, expected)
        FROM unnest('{a,b,gone,other,NULL}'::text[]) AS target,
          generate_series(0, 20) AS start, generate_series(start, 20) AS next_offset,
          queen.skip_reserved(2, target, start, next_offset) AS actual,
          LATERAL (
            SELECT coalesce(min(n) FILTER (WHERE is_pending), next_offset) AS pending_from,
              count(*) FILTER (WHERE NOT is_pending) AS skipped
            FROM generate_series(start, next_offset - 1) AS n, coalesce((
              SELECT coalesce(group_name = target, group_name = 'a' OR (group_name = 'b' AND n >= 9))
              FROM queen.durable_reservation WHERE start_offset <= n AND n < end_offset
            ), true) AS is_pending
          ) AS expected
        WHERE actual::text <> expected::text";
    let rows = client.query(differences, &[]).unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| row.get::<_, &str>(0))), [""; 0]);
}
