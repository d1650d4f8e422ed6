//! Bounds of policies, the spool, timers, KV, locks, streams and dead-letter changes.

use std::time::Instant;

use queen_types::limits::POLL_MS;

use super::wait_for_counters;
use crate::support::data_dir::DataDir;
use crate::tenant::*;

#[test]
fn expensive_patterns_are_rejected_and_stored_ones_delete_nothing() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    for pattern in ["a[ab]{20}$", "(?iu)k"] {
        let policy = json!({"pattern": pattern, "definition": {}});
        tenant.request("PUT", "policies/p", policy).assert_error(400, "bad_request");
    }
    fixture.database.execute(&format!(
        "INSERT INTO queen.policy (tenant, name, pattern, priority, message_ttl_ms)
         VALUES ('{0}', 'exempt', 'q|a[ab]{{20}}$', 1, NULL), ('{0}', 'all', '', 0, 5000)",
        tenant.id
    ));
    tenant.restart(&mut fixture, &[]);
    eventually_within(WAIT_TIMEOUT, "the policies are loaded", || {
        tenant.request("GET", "policies/exempt", "").status == 200
    });
    let expires = || {
        let id = Uuid::new_v4().to_string();
        tenant.post("push", push("q", &id)).expect(201)[0]["expiresAt"].is_string()
    };
    assert!(!expires());
    tenant.delete("policies/exempt");
    eventually_within(WAIT_TIMEOUT, "the other policy applies", expires);
}

#[test]
fn zstd_blocks_must_be_proportional_to_the_content() {
    let tenant = Tenant::new();
    for (empty_blocks, status) in [(3, 200), (4, 413), (65_000, 413)] {
        let mut frame = vec![0x28, 0xb5, 0x2f, 0xfd, 0, 0];
        frame.extend([0, 0, 0].repeat(empty_blocks));
        frame.extend([0b1001, 0, 0, b'7']);
        let fields = with(payload(frame), json!({"payloadZstd": true}));
        tenant.post("timers", json!([with(schedule("k", HOUR_MS), fields)])).expect(status);
    }
}

#[test]
fn tenant_cannot_fill_the_spool_even_after_a_restart() {
    let data_dir = DataDir::empty();
    let path = data_dir.data().display().to_string();
    let settings = [("QUEEN_SPOOL_MAX_BYTES", "1048576"), ("QUEEN_DATA_DIR", &*path)];
    let mut fixture = start(&settings);
    let mut greedy = Tenant::on(&fixture.broker);
    greedy.post("system/maintenance", json!({"enabled": true})).expect(200);
    let send = |tenant: &Tenant| {
        tenant.post("push", json!({"items": [{"queue": "q", "payload": string_of(100_000)}]}))
    };
    assert_eq!((0..20).filter(|_| send(&greedy).status == 201).count(), 5);
    greedy.restart(&mut fixture, &settings);
    send(&greedy).expect(503);
    assert_eq!(send(&Tenant::on(&fixture.broker)).expect(201)[0]["status"], "buffered");
}

#[test]
fn backlog_of_due_rows_does_not_delay_other_tenants() {
    let mut fixture = start(&[]);
    let mut greedy = Tenant::on(&fixture.broker);
    let other = Tenant::on(&fixture.broker);
    fixture.broker.kill();
    for (tenant, first, last) in [(&greedy.id, 1, 2_000), (&other.id, 2_001, 2_001)] {
        let rows = last - first + 1;
        fixture.database.execute(&format!(
            "INSERT INTO queen.kv
             SELECT '{tenant}', 1, n, 0, 0, 'n', n, '1' FROM generate_series({first}, {last}) AS n;
             INSERT INTO queen.timer
             SELECT '{tenant}', md5(n::text)::uuid, n, n, 0, 0, 0, 1, 0, false, false, false,
               'q', n, 'Default', NULL, NULL, n::text::bytea, NULL, '1'
             FROM generate_series({first}, {last}) AS n;
             INSERT INTO queen.tenant_usage VALUES ('{tenant}', {rows}, {rows}, {rows}, {rows})"
        ));
    }
    fixture.database.execute(
        "CREATE TABLE public.deleted (name text, tenant uuid, commit bigint);
         CREATE FUNCTION public.record() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
           INSERT INTO public.deleted VALUES (TG_TABLE_NAME, OLD.tenant, txid_current());
           RETURN NULL;
         END $$;
         CREATE TRIGGER record AFTER DELETE ON queen.kv FOR EACH ROW EXECUTE FUNCTION public.record();
         CREATE TRIGGER record AFTER DELETE ON queen.timer FOR EACH ROW EXECUTE FUNCTION public.record()",
    );
    greedy.restart(&mut fixture, &[]);
    let mut client = fixture.database.client();
    let mut count = |sql: &str| client.query_one(sql, &[]).unwrap().get::<_, i64>(0);
    eventually_within(WAIT_TIMEOUT, "all rows are deleted", || {
        count("SELECT count(*) FROM public.deleted") == 4_002
    });
    let deleted_earlier = count(&format!(
        "SELECT count(*) FROM public.deleted AS own JOIN public.deleted AS earlier USING (name)
         WHERE own.tenant = '{}' AND earlier.commit < own.commit",
        other.id
    ));
    assert_eq!(deleted_earlier, 0);
    assert_eq!(greedy.consume(), Vec::from_iter((1..=2_000).map(|n| json!(n.to_string()))));
}

#[test]
fn dead_letter_filter_reads_only_the_rows_of_its_tenant() {
    let fixture = start_on(Server::start().database(), &[]);
    let [own, other] = [(); 2].map(|()| Tenant::on(&fixture.broker));
    for (tenant, rows) in [(&other, 5_000), (&own, 1)] {
        tenant.configure(json!({}));
        fixture.database.execute(&format!(
            "INSERT INTO queen.dead_letter (queue_id, partition_id, group_name, message_offset,
               error, retries, failed_us, transaction_id, record)
             SELECT id, 0, 'g', n, '', 0, 0, n, '' FROM queen.durable_queue, generate_series(1, {rows}) AS n
             WHERE tenant = '{}'; ANALYZE queen.dead_letter",
            tenant.id
        ));
    }
    let mut client = fixture.database.client();
    let session = "BEGIN; SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off;
        SET LOCAL plan_cache_mode = force_generic_plan";
    client.batch_execute(session).unwrap();
    let sql = include_str!("../../../src/durable/storage/sql/load/dead_letter_queues.sql");
    let sql = sql.replace("$1", &format!("'{}'", own.id)).replace("$2", "NULL");
    let sql = sql.replace("$3", "'{}'");
    let queue_ids: Vec<i64> = client.query_one(&sql, &[]).unwrap().get(0);
    let sql = include_str!("../../../src/durable/storage/sql/load/dead_letters_step.sql");
    let step = client.query_one(
        sql,
        &[
            &queue_ids[0],
            &0_i64,
            &4_096_i64,
            &"g",
            &None::<&str>,
            &None::<i64>,
            &None::<i64>,
            &true,
        ],
    );
    assert_eq!(step.unwrap().get::<_, i64>("examined"), 1);
    let sql = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'dead_letter'";
    let fetched: i64 = client.query_one(sql, &[]).unwrap().get(0);
    assert!(fetched < 100, "{fetched} rows");
    client.batch_execute("COMMIT").unwrap();
    assert_eq!(own.delete("dlq?all=true")["deleted"], 1);

    // The first statement of this filter finds nothing.
    fixture
        .database
        .execute("UPDATE queen.dead_letter SET group_name = 'h' WHERE message_offset > 4096");
    assert_fields(&other.delete("dlq?consumerGroup=h"), json!({"deleted": 904, "more": false}));
}

#[test]
fn lock_holders_and_stream_queries_are_limited() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    fixture.database.execute(&format!(
        "INSERT INTO queen.kv
         SELECT '{0}', 1, NULL, 0, 0, 'queen-locks', 'k0000' || n / 1024 || '#' || n % 1024, '1'
         FROM generate_series(0, 4096) AS n;
         INSERT INTO queen.stream_query
         SELECT 1000000 + n, '{0}', n, 'q', NULL, 'h' FROM generate_series(1, 1024) AS n",
        tenant.id
    ));
    let get_locks = |count| numbered(count, |name| json!({"op": "get", "name": name}));
    tenant.post("locks", get_locks(4)).expect(200);
    tenant.post("locks", get_locks(5)).expect(400);

    let register = |name, source| {
        let query = json!({"name": name, "source_queue": source, "config_hash": "h"});
        tenant.post("/streams/v1/queries", query)
    };
    register("new", "q").assert_error(403, "query_quota_exceeded");
    register("1", "q").expect(200);
    register("new", "other").expect(200);

    let claim = json!({"query_id": "1000001", "partition_ids": ["7", "8", "7"]});
    let claimed = tenant.post("/streams/v1/claim", claim).expect(200);
    assert_eq!(column(&claimed["partitions"], "partition_id"), ["7", "8"]);
}

#[test]
fn large_stream_state_is_reset_in_several_requests() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    let register = |hash: &str, reset: bool| {
        let query = json!({"name": "s", "source_queue": "q", "config_hash": hash, "reset": reset});
        tenant.post("/streams/v1/queries", query)
    };
    register("old", false).expect(200);
    fixture.database.execute(
        "INSERT INTO queen.stream_state
         SELECT id, 1, 0, NULL, int4send(n), '1' FROM queen.stream_query, generate_series(0, 100000) AS n",
    );
    let mut client = fixture.database.client();
    let mut rows = || client.execute("SELECT FROM queen.stream_state", &[]).unwrap();
    register("new", true).assert_error(503, "reset_incomplete");
    assert_eq!(rows(), 1);
    for hash in ["old", "new"] {
        register(hash, false).expect(409);
    }
    assert_eq!(register("new", true).expect(200)["reset"], true);
    assert_eq!(rows(), 0);
}

#[test]
fn changing_a_grant_or_policy_reads_no_rows_of_other_tenants() {
    const OTHERS: i64 = 1_000;
    const CHANGES: i64 = 30;
    let fixture = start_on(Server::start().database(), &[]);
    let started = Instant::now();
    fixture.database.execute(&format!(
        "INSERT INTO queen.ephemeral_grant (tenant)
         SELECT md5(n::text)::uuid FROM generate_series(1, {OTHERS}) AS n;
         INSERT INTO queen.policy (tenant, name, pattern)
         SELECT tenant, 'p', 'x' FROM queen.ephemeral_grant"
    ));
    for _ in 0..CHANGES {
        let tenant = Tenant::on(&fixture.broker);
        let policy = json!({"pattern": "x", "definition": {}});
        tenant.request("PUT", &format!("system/grants/{}", tenant.id), "{}").expect(200);
        tenant.request("PUT", "policies/p", policy).expect(200);
        assert_eq!(tenant.get("policies/p")["pattern"], "x");
    }

    let mut observer = wait_for_counters(&fixture);
    // A poll that finds a change reads every row.
    let polls_max = started.elapsed().as_millis() as i64 / POLL_MS as i64 + 1;
    let sql = "SELECT (seq_tup_read + idx_tup_fetch)::bigint FROM pg_stat_user_tables \
               WHERE relname = $1";
    for table in ["ephemeral_grant", "policy"] {
        let rows: i64 = observer.query_one(sql, &[&table]).unwrap().get(0);
        assert!(rows < (polls_max + 4) * (OTHERS + CHANGES), "{rows} rows of {table}");
    }
}
