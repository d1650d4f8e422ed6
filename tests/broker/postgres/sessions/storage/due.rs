//! The work of the scans for due timers, expired keys and expiry checks.

use queen_durable::types::DueKind;

use super::*;

const HOUR_US: i64 = 3_600_000_000;
const SCAN: DueScan = DueScan { from_us: START_US, now_us: START_US + 10, rows_max: 512 };

/// Stores a timer, a key and a check for each `due_us` that a query returns.
fn insert(database: &Database, due_us: &str) {
    let tenant = TENANT.as_uuid();
    database.run(&format!(
        "CREATE TEMPORARY VIEW due AS SELECT '{tenant}'::uuid AS t, us, us::text AS k FROM ({due_us}) AS due (us);
         INSERT INTO queen.kv (tenant, namespace, key, value, version, expires_us, updated_us)
         SELECT t, 'n', k, '1', 1, us, 0 FROM due;
         INSERT INTO queen.timer (tenant, queue, key, partition, message_id, transaction_id, payload,
           payload_bytes, zstd, client_encrypted, encrypted, deliver_us, due_us, created_us, updated_us, attempts)
         SELECT t, 'q', k, 'p', md5(k)::uuid, '', '', 0, false, false, false, us, us, 0, 0, 0 FROM due;
         INSERT INTO queen.expiry_check (kind, due_us, queue_id, subject, tenant, name)
         SELECT {}, us, {QUEUE_ID}, '\"overflow\"', t, 'q' FROM due",
        DueKind::ExpiredMessages as i32
    ));
}

/// Returns the result of a scan, and the blocks that it read from a table's indexes.
fn count_blocks<T>(
    storage: &mut Storage,
    table: &str,
    scan: impl Fn(&mut Storage) -> T,
) -> (T, i64) {
    let sql = format!(
        "SELECT sum(pg_stat_get_xact_blocks_fetched(indexrelid))::bigint FROM pg_index
         WHERE indrelid = 'queen.{table}'::regclass"
    );
    // The counters are reset only between transactions.
    storage.read("BEGIN", &[]).unwrap();
    let before: i64 = storage.read(&sql, &[]).unwrap()[0].get(0);
    let result = scan(storage);
    let after: i64 = storage.read(&sql, &[]).unwrap()[0].get(0);
    storage.read("COMMIT", &[]).unwrap();
    (result, after - before)
}

#[test]
fn scans_skip_the_index_entries_of_deleted_rows() {
    let (mut fixture, _) = Fixture::with_partitions(0);
    // Rows that were processed, and timers and keys that were deleted an hour before their time.
    let future_us = START_US + HOUR_US;
    insert(
        &fixture.database,
        &format!(
            "SELECT unnest(ARRAY[{START_US} - n, {future_us} + n]) FROM generate_series(1, 10000) AS n"
        ),
    );
    fixture.database.run(&format!(
        "DELETE FROM queen.kv; DELETE FROM queen.timer; DELETE FROM queen.expiry_check WHERE due_us < {START_US}"
    ));
    insert(&fixture.database, &format!("SELECT {START_US}"));
    let storage = &mut fixture.storage;
    let timers = count_blocks(storage, "timer", |storage| {
        let page = storage.find_due_timers(SCAN, &[], &[]).unwrap();
        (page.rows.len(), page.next_due_us)
    });
    let keys = count_blocks(storage, "kv", |storage| {
        let page = storage.find_expired_keys(SCAN).unwrap();
        (page.rows.len(), page.next_due_us)
    });
    for ((rows, next_due_us), blocks) in [timers, keys] {
        assert_eq!(rows, 1);
        assert!(next_due_us < future_us, "later rows need another scan");
        assert!((1..10).contains(&blocks), "{blocks} blocks");
    }
    let (page, blocks) = count_blocks(storage, "expiry_check", |storage| {
        storage.find_due_checks(DueKind::ExpiredMessages, SCAN).unwrap()
    });
    assert_eq!(page.rows.len(), 1);
    assert!((1..20).contains(&blocks), "{blocks} blocks");
}

#[test]
fn page_of_timers_is_limited_in_decompressed_bytes() {
    let (mut fixture, _) = Fixture::with_partitions(0);
    insert(&fixture.database, &format!("SELECT {START_US} + generate_series(0, 9)"));
    fixture.database.run("UPDATE queen.timer SET zstd = true, payload_bytes = 1 << 20");
    let page = fixture.storage.find_due_timers(SCAN, &[], &[]).unwrap();
    assert_eq!((page.rows.len(), page.next_due_us), (4, START_US + 4));
}

#[test]
fn tenants_share_a_page_of_checks() {
    let (mut fixture, _) = Fixture::with_partitions(0);
    // The first tenant has two queues, whose checks are all earlier than those of the second.
    fixture.database.run(&format!(
        "CREATE TEMPORARY TABLE copies AS SELECT owner.*, n
         FROM queen.durable_queue AS owner, generate_series(1, 2) AS n;
         UPDATE copies SET id = id + 100 * n, name = name || n,
           tenant = CASE n WHEN 1 THEN tenant ELSE md5('other')::uuid END;
         ALTER TABLE copies DROP n;
         INSERT INTO queen.durable_queue SELECT * FROM copies;
         INSERT INTO queen.expiry_check (kind, due_us, queue_id, subject, tenant, name)
         SELECT {}, {START_US} + (id - {QUEUE_ID}) / 100, id, '{{\"head\":' || n || '}}', tenant, name
         FROM queen.durable_queue, generate_series(1, 5000) AS n",
        DueKind::ExpiredMessages as i32
    ));
    let (found, blocks) = count_blocks(&mut fixture.storage, "expiry_check", |storage| {
        storage.find_checks_by_tenant(SCAN, 0).unwrap()
    });
    let count = |id| found.checks.iter().filter(|check| check.queue_id == QUEUE_ID + id).count();
    assert_eq!([0, 100, 200].map(count), [64, 64, 128]);
    assert_eq!(found.after_queue_id, 0);
    assert!(blocks < 50, "{blocks} blocks");
}
