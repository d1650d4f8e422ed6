//! The `/streams/v1` routes.

use crate::tenant::*;

const POP: &str = "consumerGroup=streams.s&subscriptionMode=all";

/// Query `s` on queue `q`, with the messages `a`, `b` and `c` leased.
struct Stream {
    tenant: Tenant,
    ids: Value,
    lease_id: Value,
}

fn definition() -> Value {
    json!({"name": "s", "source_queue": "q", "config_hash": "1"})
}

fn upsert(key: &str, value: impl Into<Value>) -> Value {
    json!({"type": "upsert", "key": key, "value": value.into()})
}

fn delete(key: &str) -> Value {
    json!({"type": "delete", "key": key})
}

/// A cycle without an ack, which deletes keys and pushes `closed` to `sink`.
fn flush(keys: &[&str]) -> Value {
    let deletes = Vec::from_iter(keys.iter().copied().map(delete));
    json!({"state_ops": deletes, "push_items": [{"queue": "sink", "payload": "closed"}]})
}

impl Stream {
    fn on(tenant: Tenant) -> Stream {
        let query = tenant.post("/streams/v1/queries", definition()).expect(200);
        assert_fields(&query, json!({"success": true, "fresh": true, "reset": false}));
        for id in ["a", "b", "c"] {
            tenant.post("push", push("q", id)).expect(201);
        }
        let first = tenant.pop("q", POP)[0].take();
        Stream {
            tenant,
            ids: json!({"query_id": query["query_id"], "partition_id": first["partitionId"]}),
            lease_id: first["leaseId"].clone(),
        }
    }

    fn post(&self, route: &str, fields: Value) -> Response {
        let mut ids = self.ids.clone();
        if matches!(route, "claim" | "state/partitions") {
            ids["partition_id"] = OMITTED.into();
        }
        self.tenant.post(&format!("/streams/v1/{route}"), with(ids, fields))
    }

    /// A cycle that writes the key `last` and pushes one message to `sink`.
    fn cycle(&self, last: &str, count: u32) -> Value {
        json!({
            "state_ops": [upsert(last, count)],
            "push_items": [{"queue": "sink", "partition": "", "payload": last}, {"queue": ""}],
            "ack": {"transactionId": last, "leaseId": self.lease_id, "count": count},
        })
    }

    #[track_caller]
    fn commit(&self, cycle: Value) -> Value {
        let response = self.post("cycle", cycle).expect(200);
        assert_eq!(response["success"], true, "{response}");
        response
    }

    /// Completes the batch, and changes only the state.
    #[track_caller]
    fn commit_state(&self, operations: Value) {
        self.commit(with(self.cycle("c", 3), json!({"state_ops": operations, "push_items": []})));
    }

    #[track_caller]
    fn keys(&self, filter: Value) -> Vec<Value> {
        column(&self.post("state/get", filter).expect(200)["rows"], "key")
    }

    /// Checks the state keys, and consumes the sink.
    #[track_caller]
    fn assert_effects(&self, expected: &[&str]) {
        assert_eq!(self.keys(json!({})), expected);
        assert_eq!(column(&self.tenant.pop("sink", "autoAck=true"), "data"), expected);
    }

    #[track_caller]
    fn claim(&self, status: &str) -> Value {
        let claim = self
            .post("claim", json!({"partition_ids": [self.ids["partition_id"], "x"]}))
            .expect(200);
        assert_eq!(column(&claim["partitions"], "status"), [status, "missing"]);
        claim
    }
}

#[test]
fn repeated_cycles_apply_once_across_restarts() {
    let mut fixture = start(&[]);
    let mut stream = Stream::on(Tenant::on(&fixture.broker));
    // After a `flat_map`, the Python SDK's count exceeds the number of messages.
    for (last, count, release) in [("a", 2, false), ("c", 4, true)] {
        let cycle = with(stream.cycle(last, count), json!({"release_lease": release}));
        let expected = json!({"queueName": "q", "state_ops_applied": 1,
            "push_results": [{"queue": "sink", "partition": "Default", "count": 1}],
            "ack_result": {"count": count, "lease_released": release}});
        assert_fields(&stream.commit(cycle.clone()), expected);
        stream.tenant.restart(&mut fixture, &[]);
        assert_fields(
            &stream.post("cycle", cycle).expect(200),
            json!({"success": false, "code": "rejected_ack"}),
        );
        assert_eq!(stream.tenant.pop("q", POP), json!([]));
    }
    stream.assert_effects(&["a", "c"]);
}

#[test]
fn rejected_cycles_change_nothing() {
    let stream = Stream::on(Tenant::new());
    let cycle = stream.cycle("c", 3);
    let ack = |fields| json!({"ack": with(cycle["ack"].clone(), fields)});
    for (fields, status, error) in [
        (ack(json!({"leaseId": ""})), 200, "lease"),
        (ack(json!({"leaseId": Uuid::new_v4().to_string()})), 200, "lease"),
        (ack(json!({"transactionId": "unknown"})), 200, "rolled back"),
        (json!({"push_items": [{"queue": "q", "messageId": "a"}]}), 200, "QDUP"),
        (json!({"consumer_group": "other"}), 200, "lease"),
        (json!({"query_id": "unknown"}), 200, "not registered"),
        (json!({"push_items": [{"queue": "q", "transactionId": "a"}]}), 200, "QDUP"),
        (ack(json!({"count": -1})), 400, "ack.count"),
        (json!({"query_id": OMITTED}), 400, "query_id"),
        (json!({"partition_id": ""}), 400, "partition_id"),
        (json!({"state_ops": [{"type": "merge", "key": "k"}]}), 400, "state_ops[0].type"),
        (json!({"state_ops": [upsert(&"k".repeat(2_049), 1)]}), 400, "state_ops[0].key"),
        (json!({"push_items": [{"queue": 1}]}), 400, "push_items[0]"),
        (json!({"push_items": [{"queue": "sink", "link": {}}]}), 400, "push_items[0].link"),
    ] {
        let body = with(with(stream.ids.clone(), cycle.clone()), fields);
        let response = stream.tenant.post("/streams/v1/cycle", body).expect(status);
        assert!(
            response["success"] == false && response["error"].as_str().unwrap().contains(error),
            "{error}: {response}"
        );
    }
    stream.commit(with(cycle.clone(), ack(json!({"status": "retry"}))));
    stream.assert_effects(&[]);
    assert_eq!(column(&stream.tenant.pop("q", POP), "transactionId"), ["a", "b", "c"]);
}

#[test]
fn dead_lettering_the_first_message_of_a_batch_loses_no_result() {
    for status in ["failed", "dlq"] {
        let mut stream = Stream::on(Tenant::new());
        let options = json!({"queue": "q", "options": {"retryLimit": 0}});
        stream.tenant.post("configure", options).expect(200);
        let mut cycle = stream.cycle("a", 3);
        cycle["ack"]["status"] = status.into();
        assert_eq!(stream.commit(cycle)["ack_result"]["dlq"], true);
        stream.assert_effects(&[]);

        // Each message is either a dead letter or delivered again.
        let dead_letters = stream.tenant.get("dlq?queue=q")["messages"].take();
        let batch = stream.tenant.pop("q", POP);
        let kept = [column(&dead_letters, "transactionId"), column(&batch, "transactionId")];
        assert_eq!(kept.concat(), ["a", "b", "c"]);

        // A later message is failed after the ones before it have been completed.
        stream.lease_id = batch[0]["leaseId"].clone();
        stream.commit(with(stream.cycle("b", 1), json!({"release_lease": false})));
        let mut cycle = stream.cycle("c", 1);
        cycle["ack"]["status"] = status.into();
        assert_eq!(stream.commit(cycle)["ack_result"]["dlq"], true);
        stream.assert_effects(&["b"]);
    }
}

#[test]
fn link_beside_a_payload_is_ignored_only_in_cycles() {
    let stream = Stream::on(Tenant::new());
    let link = json!({"partitionId": stream.ids["partition_id"], "offset": 0});
    let items = json!([
        {"queue": "sink", "link": link, "payload": "copy"},
        {"queue": "sink", "payload": null, "link": link, "messageId": "m"},
    ]);
    stream.commit(with(stream.cycle("c", 3), json!({"push_items": items})));
    assert_eq!(column(&stream.tenant.pop("sink", ""), "data"), [json!("copy"), Value::Null]);
    stream.tenant.post("push", json!({"items": [items[0]]})).expect(400);
}

#[test]
fn state_filters_combine() {
    let stream = Stream::on(Tenant::new());
    let (early, late) = ("w\u{1f}1", "w\u{1f}2\0");
    stream.commit_state(json!([
        upsert("gone", 1),
        delete("gone"),
        upsert("big", string_of(2 * MIB)),
        upsert(early, json!({"windowEnd": 10})),
        upsert(late, json!({"windowEnd": 20})),
        upsert("x", json!([5])),
    ]));
    for (filter, keys) in [
        (json!({"keys": [], "ripe_at_or_before": null}), &["big", early, late, "x"][..]),
        (json!({"keys": ["x", "gone", "x"]}), &["x"]),
        (json!({"key_prefix": "w"}), &[early, late]),
        (json!({"ripe_at_or_before": 10}), &[early]),
        (json!({"keys": [late, "x"], "key_prefix": "w", "ripe_at_or_before": 20}), &[late]),
    ] {
        assert_eq!(stream.keys(filter), keys);
    }
    stream.post("state/get", json!({"ripe_at_or_before": "now"})).expect(400);
}

#[test]
fn concurrent_and_repeated_flushes_close_a_window_once() {
    let mut fixture = start(&[]);
    let mut stream = Stream::on(Tenant::on(&fixture.broker));
    stream.commit_state(json!([upsert("first", 1), upsert("second\0", 2)]));
    let send = |stream: &Stream, keys: &[&str]| stream.post("cycle", flush(keys)).expect(200);
    let responses = concurrently(8, |_| send(&stream, &["first"]));
    assert_eq!(responses.iter().filter(|one| one["success"] == true).count(), 1, "{responses:?}");

    stream.tenant.restart(&mut fixture, &[]);
    for keys in [&["first"][..], &["second\0", "first"]] {
        assert_fields(&send(&stream, keys), json!({"success": false, "code": "key_gone"}));
    }
    assert_eq!(stream.keys(json!({})), ["second\0"]);
    assert_eq!(column(&stream.tenant.pop("sink", "autoAck=true"), "data"), ["closed"]);

    // Only the first operation on a key needs the stored one.
    let operations = [upsert("new", 1), delete("new"), delete("second\0"), delete("second\0")];
    stream.commit(json!({"state_ops": operations}));
    stream.assert_effects(&[]);
}

#[test]
fn window_is_not_ripe_while_a_leased_message_may_belong_to_it() {
    let stream = Stream::on(Tenant::new());
    let end_ms = Timestamp::now().as_millisecond() + HOUR_MS;
    let windows = [("current", end_ms), ("past", end_ms - 2 * HOUR_MS)]
        .map(|(key, end_ms)| upsert(key, json!({"windowEnd": end_ms})));
    let first = json!({"state_ops": windows, "release_lease": false});
    stream.commit(with(stream.cycle("a", 1), first));
    let ripe = json!({"ripe_at_or_before": end_ms});
    assert_eq!(stream.keys(ripe.clone()), ["past"]);
    stream.commit_state(json!([]));
    assert_eq!(stream.keys(ripe.clone()), ["current", "past"]);
    // A claim has no messages, and its holder reads the windows to close.
    stream.claim("claimed");
    assert_eq!(stream.keys(ripe), ["current", "past"]);
}

#[test]
fn flush_is_rolled_back_while_its_partition_is_leased() {
    let mut stream = Stream::on(Tenant::new());
    stream.commit(with(stream.cycle("a", 1), json!({"release_lease": false})));
    let assert_rolled_back = |stream: &Stream| {
        let response = stream.post("cycle", flush(&["a"])).expect(200);
        assert_fields(&response, json!({"success": false, "code": "partition_leased"}));
    };
    assert_rolled_back(&stream);
    stream.commit_state(json!([]));
    stream.lease_id = stream.claim("claimed")["lease_id"].take();
    assert_rolled_back(&stream);
    stream.assert_effects(&["a"]);

    // Neither an expired lease nor that of another group counts.
    stream.commit(with(stream.cycle("", 0), json!({"state_ops": [], "push_items": []})));
    stream.tenant.post("push", push("q", "d")).expect(201);
    for query in ["consumerGroup=other", &format!("{POP}&leaseSeconds=1")] {
        assert_ne!(stream.tenant.pop("q", query), json!([]));
    }
    eventually_within(WAIT_TIMEOUT, "the lease expires", || {
        stream.post("cycle", flush(&["a"])).expect(200)["success"] == true
    });
}

#[test]
fn state_reads_fetch_only_the_selected_keys() {
    let fixture = start_on(Server::start().database(), &[]);
    let mut client = fixture.database.client();
    let fill = "INSERT INTO queen.stream_state SELECT 1, 1, 0, NULL, n::text::bytea, '1' FROM generate_series(1, 20000) AS n";
    let begin = include_str!("../../src/durable/query/sql/begin.sql");
    let read = include_str!("../../src/durable/streams/sql/state.sql");
    client.batch_execute(fill).unwrap();
    client.batch_execute(&format!("{begin} PREPARE state AS {read}")).unwrap();
    for filter in ["'{5555}', ''", "'{5555}', '5'", "'{}', '5555'"] {
        let sql = format!("EXECUTE state(1, 1, {filter}, NULL, 67108864)");
        assert_eq!(client.execute(&sql, &[]).unwrap(), 1);
        let sql = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'stream_state'";
        let fetched: i64 = client.query_one(sql, &[]).unwrap().get(0);
        assert!(fetched < 100, "{filter}: {fetched} rows");
    }
    let lookup = include_str!("../../src/durable/streams/sql/missing_key.sql");
    client.batch_execute(&format!("PREPARE missing AS {lookup}")).unwrap();
    assert_eq!(client.execute("EXECUTE missing(1, 1, '{7,5555,none}')", &[]).unwrap(), 1);
    let sql = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'stream_state'";
    assert!(client.query_one(sql, &[]).unwrap().get::<_, i64>(0) < 100);
}

#[test]
fn reset_applies_only_to_a_changed_query() {
    let stream = Stream::on(Tenant::new());
    stream.commit(stream.cycle("c", 3));
    for (fields, status, reset) in [
        (json!({"reset": true}), 200, false),
        (json!({"config_hash": "2"}), 409, false),
        (json!({"source_queue": "other"}), 409, false),
        (json!({"config_hash": "2", "reset": true}), 200, true),
    ] {
        let response =
            stream.tenant.post("/streams/v1/queries", with(definition(), fields)).expect(status);
        assert_fields(
            &response,
            json!({"query_id": stream.ids["query_id"], "fresh": false, "reset": reset}),
        );
        assert_eq!(stream.keys(json!({})).is_empty(), reset);
    }
    assert_eq!(stream.tenant.pop("q", POP), json!([]));
}

#[test]
fn reset_detaches_the_previous_source() {
    let stream = Stream::on(Tenant::new());
    let moved = with(definition(), json!({"source_queue": "other", "reset": true}));
    stream.tenant.post("/streams/v1/queries", moved).expect(200);
    let response = stream.post("cycle", stream.cycle("c", 3)).expect(200);
    assert_eq!(response["code"], "not_found");
    stream.assert_effects(&[]);
}

#[test]
fn claims_exclude_pops_and_claims() {
    let mut stream = Stream::on(Tenant::new());
    stream.commit(stream.cycle("c", 3));
    stream.lease_id = stream.claim("claimed")["lease_id"].take();
    stream.claim("busy");
    stream.tenant.post("push", push("q", "d")).expect(201);
    assert_eq!(stream.tenant.pop("q", POP), json!([]));
    stream.commit(stream.cycle("", 0));
    assert_eq!(stream.post("cycle", stream.cycle("", 0)).expect(200)["success"], false);
    stream.claim("backlog");
    assert_fields(
        &stream.tenant.pop("q", POP),
        json!([{"transactionId": "d", "deliveryAttempt": 1}]),
    );
}

#[test]
fn replay_for_another_group_is_no_backlog() {
    let stream = Stream::on(Tenant::new());
    stream.commit(stream.cycle("c", 3));
    let failed = &stream.tenant.pop("q", "batch=1")[0];
    let ack = json!({
        "transactionId": failed["transactionId"], "partitionId": failed["partitionId"], "status": "dlq",
    });
    stream.tenant.post("ack/batch", json!({"acknowledgments": [ack]})).expect(200);
    assert_eq!(stream.tenant.post("dlq/replay", json!({"queue": "q"})).expect(200)["moved"], 1);
    stream.claim("claimed");
}

#[test]
fn other_tenants_cannot_use_a_query() {
    let owner = Stream::on(Tenant::new());
    owner.commit(with(owner.cycle("a", 1), json!({"release_lease": false})));
    let other = Stream { tenant: Tenant::new(), ..owner };
    assert_eq!(other.post("cycle", other.cycle("c", 3)).expect(200)["code"], "not_found");
    other.claim("missing");
    other.assert_effects(&[]);
    assert_eq!(other.post("state/partitions", json!({})).expect(200)["partitions"], json!([]));
}

#[test]
#[ignore = "slow"]
fn state_is_listed_by_partition_and_deleted_with_the_queue() {
    let fixture = start(&[("RETENTION_INTERVAL", "100")]);
    let stream = Stream::on(Tenant::on(&fixture.broker));
    stream.commit(stream.cycle("c", 3));
    stream
        .tenant
        .post("push", json!({"items": [{"queue": "q", "partition": "p", "payload": 1}]}))
        .expect(201);
    let second = stream.tenant.pop("q", &format!("{POP}&autoAck=true"))[0]["partitionId"].take();
    stream.commit(
        json!({"partition_id": second, "state_ops": numbered(3_000, |key| upsert(key, 1))}),
    );
    let first = &stream.ids["partition_id"];
    for (filter, page) in [
        (
            json!({"limit": 1}),
            json!({"partitions": [{"partition": "Default", "queue": "q"}], "next": first}),
        ),
        (
            json!({"limit": 1, "after": first}),
            json!({"partitions": [{"partition": "p"}], "next": OMITTED}),
        ),
        (json!({"untouched_for_ms": HOUR_MS}), json!({"partitions": []})),
    ] {
        assert_fields(&stream.post("state/partitions", filter).expect(200), page);
    }
    fixture
        .database
        .execute("UPDATE queen.stream_state SET value = convert_to(repeat('1', 30000), 'UTF8')");
    assert_eq!(
        stream.post("state/get", json!({"partition_id": second})).expect(413)["code"],
        "state_too_large"
    );
    stream.tenant.delete("resources/queues/q");
    eventually_within(WAIT_TIMEOUT, "the state is swept", || {
        fixture.database.client().query("SELECT FROM queen.stream_state", &[]).unwrap().is_empty()
    });
}

#[test]
fn batches_sort_in_offset_order() {
    let fixture = start(&[]);
    let stream = Stream::on(Tenant::on(&fixture.broker));
    let tenant = &stream.tenant;
    // Timers get their ids when they are scheduled, and these fire together in reverse order.
    let fire = |enabled: bool| {
        tenant.post("system/kv-timers", json!({"timersFireEnabled": enabled})).expect(200)
    };
    fire(false);
    tenant.batch("timers", json!([schedule("e", 2), schedule("d", 1)]));
    poll::sleep(Duration::from_millis(5));
    fire(true);
    tenant.wait_until_fired();
    for batch in [&["a", "b", "c", "d"][..], &["e"]] {
        let messages = tenant.pop("q", "consumerGroup=any&subscriptionMode=all&autoAck=true");
        assert_eq!(column(&messages, "transactionId"), batch);
    }
}
