//! A replayed dead letter is reserved for the group that failed. In these tests that is `failing`,
//! and `other` has completed the message.

use crate::tenant::*;

fn pop(tenant: &Tenant, group: &str, query: &str) -> Value {
    tenant.pop("q", &format!("consumerGroup={group}&subscriptionMode=all&batch=99&{query}"))
}

/// Consumes all of a group's messages, and returns their payloads.
fn drain(tenant: &Tenant, group: &str) -> Vec<Value> {
    let batches = std::iter::repeat_with(|| column(&pop(tenant, group, "autoAck=true"), "data"));
    batches.take_while(|batch| !batch.is_empty()).flatten().collect()
}

#[track_caller]
fn ack(tenant: &Tenant, group: &str, messages: &Value, status: &str) -> Value {
    let acks = Value::from_iter(messages.as_array().unwrap().iter().map(|message| {
        json!({
            "transactionId": message["transactionId"], "partitionId": message["partitionId"],
            "leaseId": message["leaseId"], "status": status,
        })
    }));
    let body = json!({"acknowledgments": acks, "consumerGroup": group});
    let results = tenant.post("ack/batch", body).expect(200);
    assert!(column(&results, "success").iter().all(|success| success == true), "{results}");
    results
}

fn send(tenant: &Tenant, payload: &str) -> u16 {
    tenant.post("push", json!({"items": [{"queue": "q", "payload": payload}]})).status
}

fn dead_letter(tenant: &Tenant, payloads: &[&str]) {
    for group in ["failing", "other"] {
        assert_eq!(pop(tenant, group, ""), json!([]));
    }
    payloads.iter().for_each(|payload| assert_eq!(send(tenant, payload), 201));
    assert_eq!(drain(tenant, "other"), payloads);
    ack(tenant, "failing", &pop(tenant, "failing", ""), "dlq");
}

#[track_caller]
fn replay(tenant: &Tenant, count: usize) {
    assert_eq!(tenant.post("dlq/replay", json!({"queue": "q"})).expect(200)["moved"], count);
}

/// Polls, because statistics may be cached.
#[track_caller]
fn expect(tenant: &Tenant, path: &str, expected: Value) {
    eventually_within(WAIT_TIMEOUT, &format!("{path} has {expected}"), || {
        has_fields(&tenant.get(path), &expected)
    });
}

/// Checks the statistics of the queue and of its two groups.
#[track_caller]
fn expect_pending(tenant: &Tenant, total: u64, [failing, other]: [u64; 2]) {
    let depth = |pending| json!({"pending": pending, "partitions": [{"pending": pending}]});
    expect(tenant, "resources/queues/q/depth", depth(total));
    let summary = |lag: u64| json!({"totalLag": lag, "partitionsWithLag": lag.min(1)});
    expect(tenant, "consumer-groups", json!([summary(failing), summary(other)]));
    let mut lagging = Vec::new();
    for (group, lag) in [("failing", failing), ("other", other)] {
        expect(tenant, &format!("resources/queues/q/depth?group={group}"), depth(lag));
        let cursors = json!({"q": {"partitions": [{"offsetLag": lag}]}});
        expect(tenant, &format!("consumer-groups/{group}"), cursors);
        lagging.extend((lag > 0).then(|| json!({"consumer_group": group, "offset_lag": lag})));
    }
    expect(tenant, "consumer-groups/lagging?minLagSeconds=0", json!(lagging));
    expect(tenant, "resources/partitions", json!({"partitions": [{"pending": total}]}));
}

#[test]
fn replay_reaches_only_the_group_that_failed() {
    let tenant = Tenant::new();
    dead_letter(&tenant, &["a", "b"]);
    replay(&tenant, 2);
    expect_pending(&tenant, 2, [2, 0]);
    send(&tenant, "c");
    expect_pending(&tenant, 3, [3, 1]);
    let blocking = json!({"blocking": {"data": "c"}});
    expect(&tenant, "consumer-groups/other/queues/q", blocking);
    assert_eq!(drain(&tenant, "failing"), ["a", "b", "c"]);
    expect_pending(&tenant, 1, [0, 1]);
    assert_eq!(column(&tenant.get("messages?queue=q&status=pending")["messages"], "data"), ["c"]);
    assert_eq!(drain(&tenant, "other"), ["c"]);
    let cursors = json!({"q": {"partitions": [{"totalConsumed": 3}]}});
    expect(&tenant, "consumer-groups/other", cursors);
    assert_eq!(drain(&tenant, "late"), ["a", "b", "c"]);
}

#[test]
fn encrypted_replay_stays_reserved_after_a_restart_and_a_seek() {
    let key = "1".repeat(64);
    let settings = [("QUEEN_ENCRYPTION_KEY", &*key)];
    let mut fixture = start(&settings);
    let mut tenant = Tenant::on(&fixture.broker);
    tenant.configure(json!({"encryptionEnabled": true}));
    dead_letter(&tenant, &["a"]);
    send(&tenant, "b");
    replay(&tenant, 1);
    send(&tenant, "c");
    // As after `queen.rewind_time`, every message gets the same time.
    fixture.database.execute(
        "UPDATE queen.durable_segment SET payload = queen.limit_message_times(payload, 1700000000000000)",
    );
    tenant.restart(&mut fixture, &settings);
    assert_eq!(drain(&tenant, "other"), ["b", "c"]);
    assert_eq!(drain(&tenant, "failing"), ["b", "a", "c"]);
    for (group, expected) in [("other", &["a", "b", "c"][..]), ("failing", &["a", "b", "a", "c"])] {
        let seek = format!("consumer-groups/{group}/queues/q/seek");
        tenant.post(&seek, json!({"timestamp": "2000-01-01T00:00:00Z"})).expect(200);
        assert_eq!(drain(&tenant, group), expected);
    }

    let entries = json!([{"queue": "q", "partition": "Default", "offset": 0}]);
    let fetched = tenant.post("fetch", json!({"entries": entries})).expect(200);
    let records = &fetched["entries"][0]["records"];
    assert_eq!(column(records, "payload"), ["a", "b", "a", "c"]);
    let partition_id = tenant.get("resources/queues/q")["partitions"][0]["id"].take();
    let [partition_id, id] =
        [&partition_id, &records[2]["transactionId"]].map(|it| it.as_str().unwrap());
    let detail = tenant.get(&format!("messages/{partition_id}/{}", encode(id)));
    assert_fields(&detail, json!({"data": "a", "consumerGroups": [{"name": "failing"}]}));
}

#[test]
fn max_size_counts_a_replay_only_for_its_group() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    tenant.configure(json!({"maxSize": 2}));
    dead_letter(&tenant, &["a", "b"]);
    replay(&tenant, 2);
    assert_eq!(send(&tenant, "full"), 429);
    assert_eq!(drain(&tenant, "failing"), ["a", "b"]);
    assert_eq!(send(&tenant, "c"), 201);
    tenant.restart(&mut fixture, &[]);
    assert_eq!([send(&tenant, "d"), send(&tenant, "full")], [201, 429]);
    assert_eq!(drain(&tenant, "other"), ["c", "d"]);
    assert_eq!(send(&tenant, "full"), 429);
    assert_eq!(tenant.post("resources/queues/q/purge", "").expect(200)["purged"], 2);
}

#[test]
fn replay_expires_only_for_its_group() {
    let tenant = Tenant::new();
    dead_letter(&tenant, &["a"]);
    replay(&tenant, 1);
    tenant.configure(json!({"ttlMs": 1}));
    expect(&tenant, "resources/queues/q/depth", json!({"pending": 0}));
    let expected = json!([{"consumerGroup": "failing", "errorMessage": "expired"}]);
    assert_fields(&tenant.get("dlq?queue=q")["messages"], expected);
}

#[test]
fn retention_waits_only_for_the_group_of_a_replay() {
    let fixture = start(&[("RETENTION_INTERVAL", "100")]);
    let tenant = Tenant::on(&fixture.broker);
    let retention =
        json!({"retentionEnabled": true, "retentionSeconds": 1, "dedupWindowSeconds": 0});
    tenant.configure(retention);
    let stored =
        |expected: Value| expect(&tenant, "messages?queue=q", json!({"messages": expected}));
    let ranges =
        || fixture.database.client().query("TABLE queen.durable_reservation", &[]).unwrap();
    dead_letter(&tenant, &["a"]);
    replay(&tenant, 1);
    assert_eq!(drain(&tenant, "other"), [""; 0]);
    stored(json!([{"data": "a", "status": "pending"}]));
    ack(&tenant, "failing", &pop(&tenant, "failing", ""), "dlq");
    // This time, `other` does not pass over it.
    replay(&tenant, 1);
    assert_eq!(drain(&tenant, "failing"), ["a"]);
    stored(json!([]));
    assert!(ranges().is_empty());
    expect_pending(&tenant, 0, [0, 0]);

    dead_letter(&tenant, &["b"]);
    replay(&tenant, 1);
    tenant.delete("resources/queues/q");
    eventually_within(WAIT_TIMEOUT, "the ranges are deleted", || ranges().is_empty());
}

#[test]
fn replay_supersedes_nothing_for_another_conflating_group() {
    let tenant = Tenant::new();
    let newest = || pop(&tenant, "newest", "conflation=true");
    dead_letter(&tenant, &["a"]);
    replay(&tenant, 1);
    send(&tenant, "b");
    ack(&tenant, "failing", &pop(&tenant, "failing", ""), "dlq");
    replay(&tenant, 2);
    let messages = newest();
    assert_fields(&messages, json!([{"data": "b", "offset": 2}]));
    assert_eq!(ack(&tenant, "newest", &messages, "completed")[0]["conflated"], 1);
    assert_eq!(newest(), json!([]));
}

#[test]
fn replay_neither_delays_nor_wakes_another_group() {
    let tenant = Tenant::new();
    dead_letter(&tenant, &["a"]);
    thread::scope(|scope| {
        let waiting = scope.spawn(|| pop(&tenant, "other", "wait=true&timeout=50000"));
        replay(&tenant, 1);
        send(&tenant, "b");
        assert_eq!(column(&waiting.join().unwrap(), "data"), ["b"]);
    });
}

#[test]
fn dead_letter_without_a_group_is_replayed_to_all() {
    let tenant = Tenant::new();
    let item = json!({"queue": "q", "payload": "expired", "ttlMs": 1});
    tenant.post("push", json!({"items": [item]})).expect(201);
    expect(&tenant, "dlq?queue=q", json!({"total": 1}));
    let groups = ["other", "__QUEUE_MODE__"];
    for group in groups {
        assert_eq!(drain(&tenant, group), [""; 0]);
    }
    replay(&tenant, 1);
    for group in groups {
        assert_eq!(drain(&tenant, group), ["expired"]);
    }
}

#[test]
fn replay_to_another_queue_is_for_all_of_its_groups() {
    let tenant = Tenant::new();
    dead_letter(&tenant, &["a", "b"]);
    let consume = |queue, group| {
        column(&tenant.pop(queue, &format!("consumerGroup={group}&autoAck=true")), "data")
    };
    for group in ["failing", "other"] {
        assert!(consume("r", group).is_empty());
    }
    for letter in tenant.get("dlq?queue=q")["messages"].as_array().unwrap() {
        let queue = if letter["data"] == "a" { "r" } else { "q" };
        let path = format!("dlq/{}/replay", letter["id"].as_str().unwrap());
        tenant.post(&path, json!({"queue": queue, "partition": "p"})).expect(200);
    }
    assert_eq!([consume("r", "failing"), consume("r", "other")], [["a"], ["a"]]);
    assert!(consume("q", "other").is_empty());
    assert_eq!(consume("q", "failing"), ["b"]);
}

#[test]
fn bulk_replay_leaves_the_dead_letters_of_deleted_groups() {
    let tenant = Tenant::new();
    let groups = ["deleted", "__QUEUE_MODE__", "failing"];
    send(&tenant, "a");
    assert_eq!(drain(&tenant, "other"), ["a"]);
    for group in groups {
        ack(&tenant, group, &pop(&tenant, group, ""), "dlq");
    }
    for group in &groups[..2] {
        tenant.delete(&format!("consumer-groups/{group}"));
    }
    assert_eq!(column(&tenant.get("dlq")["messages"], "orphaned"), [false, true, true]);
    let count = |orphaned| tenant.get(&format!("dlq?orphaned={orphaned}"))["total"].take();
    assert_eq!([count(true), count(false)], [2, 1]);
    for replayed in [1, 0] {
        let response = tenant.post("dlq/replay", json!({"all": true})).expect(200);
        assert_fields(&response, json!({"replayed": replayed, "orphaned": 2, "more": false}));
    }
    assert_eq!(drain(&tenant, "failing"), ["a"]);
    assert_eq!(drain(&tenant, "other"), [""; 0]);

    // A group that is created again gets its own.
    assert_eq!(drain(&tenant, "__QUEUE_MODE__"), ["a"]);
    replay(&tenant, 1);
    assert_eq!(drain(&tenant, "__QUEUE_MODE__"), ["a"]);
    assert_eq!(drain(&tenant, "other"), [""; 0]);

    let id = tenant.get("dlq")["messages"][0]["id"].take();
    tenant.post(&format!("dlq/{}/replay", id.as_str().unwrap()), "").expect(200);
    assert_eq!(drain(&tenant, "other"), ["a"]);
}

#[test]
fn expiry_for_a_deleted_default_group_is_not_replayed_to_others() {
    let tenant = Tenant::new();
    assert_eq!(drain(&tenant, "__QUEUE_MODE__"), [""; 0]);
    send(&tenant, "a");
    assert_eq!(drain(&tenant, "other"), ["a"]);
    tenant.configure(json!({"ttlMs": 1}));
    expect(&tenant, "dlq?queue=q", json!({"total": 1}));
    tenant.delete("consumer-groups/__QUEUE_MODE__");
    let response = tenant.post("dlq/replay", json!({"queue": "q"})).expect(200);
    assert_fields(&response, json!({"replayed": 0, "orphaned": 1}));
}

#[test]
fn statistics_of_a_queue_without_replays_search_for_reservations_once() {
    let fixture = start(&[]);
    let tenant = Tenant::on(&fixture.broker);
    dead_letter(&tenant, &["a"]);
    replay(&tenant, 1);
    let items =
        numbered(100, |id| json!({"queue": "r", "partition": id.to_string(), "payload": 1}));
    tenant.post("push", json!({"items": items})).expect(201);
    tenant.pop("r", "consumerGroup=g&subscriptionMode=all&batch=100&partitions=64");

    let mut client = fixture.database.client();
    let sql = "SELECT tenant::text, id FROM queen.durable_queue WHERE name = 'r'";
    let queue = client.query_one(sql, &[]).unwrap();
    let (owner, id): (&str, i64) = (queue.get(0), queue.get(1));
    macro_rules! statement {
        ($path:literal, $params:literal) => {
            ($path, include_str!(concat!("../../../src/durable/", $path)), format!($params, owner))
        };
    }
    let mut statements = vec![
        statement!("stats/sql/top_partitions.sql", "'{}', NULL, 9, NULL, 999, 999, NULL"),
        statement!(
            "stats/sql/group_stats.sql",
            "'{}', 9, 0, NULL, NULL, NULL, '', '', NULL, NULL, NULL"
        ),
        statement!("groups/sql/list_cursors.sql", "'{}', 'g', 999, 0, NULL, '', NULL"),
        statement!("groups/sql/list_lagging.sql", "'{}', 0, 9, 0, NULL, NULL"),
        statement!(
            "stats/sql/queue_stats.sql",
            "'{}', NULL, NULL, NULL, NULL, NULL, 9, 0, true, NULL, NULL, 999, 999, NULL, NULL, NULL, NULL, NULL"
        ),
    ];
    let count = include_str!("../../../src/durable/storage/sql/load/backlog_count.sql");
    statements.push(("backlog_count.sql", count, id.to_string()));
    let searches = "SELECT seq_scan + idx_scan FROM pg_stat_xact_user_tables \
                    WHERE relname = 'durable_reservation'";
    client.batch_execute("BEGIN").unwrap();
    for (path, sql, params) in statements {
        let before: i64 = client.query_one(searches, &[]).unwrap().get(0);
        let run = format!("PREPARE one AS {sql}; EXECUTE one({params}); DEALLOCATE one");
        client.batch_execute(&run).unwrap();
        let after: i64 = client.query_one(searches, &[]).unwrap().get(0);
        assert!(after - before < 20, "{path} searched {} times", after - before);
    }
}
