//! Scheduling, cancelling, reading and firing timers.

use crate::support::{wait_for_propagation, wait_until_formed};
use crate::tenant::*;

#[test]
fn schedule_replaces_and_cancel_removes() {
    let tenant = Tenant::new();
    tenant.run(
        "timers",
        with(schedule("a/b", HORIZON_MS), json!({"op": "reschedule"})),
        json!({"ok": true, "status": "scheduled"}),
    );
    let first = tenant.peek("a/b");
    let changes = with(payload("2"), json!({"txn": "second", "partition": "p"}));
    let second = tenant.run(
        "timers",
        with(schedule("a/b", HOUR_MS), changes.clone()),
        json!({"status": "rescheduled"}),
    );
    assert_ne!(first["messageId"], second["messageId"]);
    assert_eq!(second["deliverAt"], format!("{:.6}", time(&second["deliverAt"])));
    assert_fields(
        &tenant.get("timers/q/a/b"),
        with(
            changes,
            json!({
                "found": true, "messageId": second["messageId"], "createdAt": first["createdAt"],
                "deliverAt": second["deliverAt"], "attempts": 0, "lastError": null, "claimed": false,
            }),
        ),
    );
    assert_fields(
        &tenant.get("timers/q"),
        json!({"rows": [{"txn": "second", "payload": OMITTED}]}),
    );
    assert_fields(
        &tenant.delete("timers/q/a%2Fb?txn=x"),
        json!({"ok": true, "status": "cancelled", "txn": "second"}),
    );
    tenant.run("timers", cancel("a/b"), json!({"ok": false, "status": "absent", "txn": null}));
    assert_fields(&tenant.peek("a/b"), json!({"found": false, "queue": "q", "timerKey": "a/b"}));
}

#[test]
fn list_pages_and_counts() {
    let tenant = Tenant::new();
    let keys = ["B", "a%", "ab"];
    let [x, y, z] = keys.map(|key| schedule(key, HOUR_MS));
    tenant.batch("timers", json!([z, y, x, with(x.clone(), json!({"queue": "other"}))]));
    for (query, range, next) in [
        ("limit=&prefix=", 0..3, None),
        ("prefix=a&limit=1", 1..2, Some("a%")),
        ("prefix=a&after=a%25", 2..3, None),
        ("prefix=a%25&limit=1", 1..2, None),
        ("limit=abc", 0..3, None),
        ("limit=0", 0..1, Some("B")),
        ("after=B&limit=2", 1..3, None),
        ("after=ab", 0..0, None),
    ] {
        let page = tenant.get(&format!("timers/q?{query}"));
        assert_eq!(column(&page["rows"], "timerKey"), keys[range], "{query}");
        assert_fields(&page, json!({"truncated": next.is_some(), "nextAfter": next}));
    }
    assert_eq!(tenant.get("timers/q?mode=count&prefix=a")["count"], 2);
    assert_eq!(tenant.get("timers/q?mode=count&prefix=a%25")["count"], 1);
    for query in ["mode=x", "mode=count", "mode=count&prefix=a&limit=1"] {
        tenant.request("GET", &format!("timers/q?{query}"), "").expect(400);
    }
}

#[test]
fn firing_creates_queue_and_wakes_long_poll() {
    let tenant = Tenant::new();
    tenant.configure(json!({}));
    tenant.batch("timers", json!([schedule("k", HOUR_MS)]));
    tenant.delete("resources/queues/q");
    let timer = tenant.run(
        "timers",
        with(schedule("k", 0), json!({"partition": "p", "delayMs": 300.5})),
        json!({"status": "rescheduled"}),
    );
    let messages = tenant.pop("q", "wait=true&timeout=30000");
    assert!(Timestamp::now() >= time(&timer["deliverAt"]));
    assert_fields(
        &messages,
        json!([{"id": timer["messageId"], "transactionId": "k", "partition": "p", "data": {"n": 1}}]),
    );
    assert_fields(
        &tenant.delete("timers/q/k?txn=x"),
        json!({"ok": false, "status": "absent", "txn": "x"}),
    );
}

#[test]
fn due_timers_fire_immediately_and_are_deduplicated() {
    let tenant = Tenant::new();
    tenant.batch("timers", json!([schedule("a", HOUR_MS)]));
    for (status, delivered) in [("rescheduled", &["b", "a"][..]), ("scheduled", &[])] {
        let results = tenant.batch("timers", json!([schedule("a", 0), schedule("b", -5_000)]));
        assert_eq!(column(&results, "status"), [status, "scheduled"]);
        assert_eq!(tenant.consume(), delivered);
        assert_eq!(tenant.get("timers/q")["rows"], json!([]));
    }
    tenant.batch(
        "timers",
        json!([schedule("a", 1), schedule("c", 1), with(schedule("d", 1), json!({"txn": "c"}))]),
    );
    tenant.wait_until_fired();
    assert_eq!(tenant.consume(), ["c"]);
}

/// A Zstandard frame that decodes to `blocks` runs of `run` digits `7`, with a 64 MiB window.
fn compressed_digits(blocks: u32, run: u32) -> Value {
    let mut frame = vec![0x28, 0xb5, 0x2f, 0xfd, 0, 0x80];
    for block in 1..=blocks {
        let header = run << 3 | 0b10 | u32::from(block == blocks);
        frame.extend(&header.to_le_bytes()[..3]);
        frame.push(b'7');
    }
    with(payload(frame), json!({"payloadZstd": true}))
}

#[test]
fn payloads_are_decoded() {
    let tenant = Tenant::new();
    tenant.configure(json!({"dedupWindowSeconds": 0}));
    for (fields, data) in [
        (payload(""), json!(null)),
        (compressed_digits(1, 3), json!(777)),
        (payload(string_of(MIB).to_string()), string_of(MIB)),
    ] {
        for delay_ms in [0, 1] {
            tenant.batch("timers", json!([with(schedule("k", delay_ms), fields.clone())]));
            assert!(
                column(&tenant.pop("q", "wait=true&autoAck=true"), "data")
                    == std::slice::from_ref(&data)
            );
        }
    }
}

#[test]
fn small_request_cannot_expand_beyond_4_mib() {
    let tenant = Tenant::new();
    let timers = |count, payload: Value| {
        numbered(count, |key| with(schedule(key, HOUR_MS), payload.clone()))
    };
    let compressed = |count| timers(count, compressed_digits(8, 1 << 17));
    tenant.batch("timers", compressed(4));
    let error = tenant.post("timers", compressed(5)).expect(413);
    assert_eq!(error["error"], "payload_too_large");
    let response = tenant.post("transaction", transaction(json!({"timers": compressed(5)})));
    assert_eq!(response.expect(200)["reason"], "payload_too_large");
    tenant.batch("timers", timers(5, payload(string_of(MIB).to_string())));
}

#[test]
fn cancel_and_fire_are_mutually_exclusive() {
    let tenant = Tenant::new();
    let fired = concurrently(8, |worker| {
        let mut fired = Vec::new();
        for round in 0..10 {
            let key = format!("{worker}-{round}");
            tenant.batch("timers", json!([schedule(&key, 20)]));
            poll::sleep(Duration::from_millis(round * 10));
            if tenant.delete(&format!("timers/q/{key}"))["status"] == "absent" {
                fired.push(key);
            }
        }
        fired
    });
    tenant.batch("timers", json!([schedule("last", 20)]));
    tenant.wait_until_fired();
    let mut delivered = tenant.consume();
    assert_eq!(delivered.pop().unwrap(), "last");
    delivered.sort_by_key(Value::to_string);
    assert_eq!(delivered, fired.concat());
}

#[test]
fn backlog_fires_in_due_order() {
    let tenant = Tenant::new();
    let mut due = std::collections::HashMap::new();
    for batch in 0..40 {
        let timers = (0..250).map(|index| schedule(&format!("{batch}-{index}"), 500 - index));
        for result in tenant.batch("timers", timers.collect()).as_array().unwrap() {
            due.insert(result["txn"].to_string(), time(&result["deliverAt"]));
        }
    }
    tenant.wait_until_fired();
    assert!(tenant.consume().iter().map(|id| due.remove(&id.to_string()).unwrap()).is_sorted());
    assert_eq!(due.len(), 0);
}

#[test]
#[ignore = "slow"]
fn timers_fire_after_a_failed_scan() {
    let Fixture { broker, database } = &start_on(Server::start().database(), &[]);
    let tenant = Tenant::on(broker);
    tenant.batch("timers", json!([schedule("later", HOUR_MS)]));
    database.execute("ALTER TABLE queen.timer RENAME TO hidden");
    eventually_within(WAIT_TIMEOUT, "a scan fails", || {
        database.server().log().contains("timer\" does not exist")
    });
    database.execute("ALTER TABLE queen.hidden RENAME TO timer");
    tenant.batch("timers", json!([schedule("k", 100)]));
    let messages = tenant.pop("q", "wait=true&timeout=20000");
    assert_fields(&messages, json!([{"transactionId": "k"}]));
}

#[test]
fn failures_back_off_then_dead_letter() {
    let tenant = Tenant::new();
    tenant.configure(json!({"maxSize": 1}));
    tenant.post("push", push("q", "filler")).expect(201);
    let timers =
        tenant.batch("timers", json!([schedule("dead", 1), schedule("a", 1), schedule("b", 1)]));
    eventually_within(WAIT_TIMEOUT, "the timers fail", || tenant.peek("b")["attempts"] != 0);
    assert!(tenant.peek("b")["lastError"].is_string());
    assert_eq!(tenant.delete("timers/q/a")["status"], "cancelled");
    tenant.batch("timers", json!([schedule("b", HOUR_MS)]));
    // The retries take 1 + 2 + 4 + 8 seconds.
    poll::sleep(Duration::from_secs(13));
    eventually_within(WAIT_TIMEOUT, "the timer is removed", || {
        tenant.peek("dead")["found"] == false
    });
    assert!(Timestamp::now() >= time(&timers[0]["deliverAt"]) + Duration::from_secs(15));
    assert_fields(&tenant.peek("b"), json!({"attempts": 0, "lastError": null}));
    assert_fields(
        &tenant.get("dlq?queue=q")["messages"],
        json!([{"consumerGroup": "__timer__", "transactionId": "dead", "data": {"n": 1}}]),
    );
    assert_eq!(tenant.consume(), ["filler"]);
    tenant.post("dlq/replay", json!({"queue": "q"})).expect(200);
    assert_fields(&tenant.pop("q", ""), json!([{"data": {"n": 1}}]));
}

#[test]
fn invalid_operation_rejects_batch() {
    let tenant = Tenant::new();
    let send = |fields| {
        tenant.post("timers", json!([schedule("valid", HOUR_MS), with(schedule("k", 1), fields)]))
    };
    for (field, value) in [
        ("op", json!("fire")),
        ("queue", json!("")),
        ("timerKey", json!("")),
        ("partition", json!("")),
        ("delayMs", json!(OMITTED)),
        ("delayMs", json!("1")),
        ("txn", json!(OMITTED)),
        ("txn", json!("")),
        ("txn", json!("t".repeat(513))),
        ("payload", json!(OMITTED)),
        ("payload", json!("not base64!")),
        ("payload", payload("not JSON")["payload"].take()),
        ("payload", payload(b"\"\xff\"")["payload"].take()),
        ("deliverAt", json!(1)),
        ("_messageId", json!(1)),
        ("producerSub", json!("root")),
    ] {
        let error = send(json!({field: value})).expect(400);
        assert_eq!(error["error"], "timers_bad_request");
        assert!(error["detail"].to_string().contains(field), "{field}: {error}");
    }
    for (fields, status, error) in [
        (cancel("valid"), 400, "timers_bad_request"),
        (json!({"payloadZstd": true}), 400, "timers_bad_request"),
        (json!({"delayMs": HORIZON_MS + 1}), 403, "timer_horizon_exceeded"),
        (payload(string_of(MIB + 1).to_string()), 413, "payload_too_large"),
        // Decoding would fail with 400, so this shows that the size is checked first.
        (json!({"payload": "!".repeat(2 * MIB)}), 413, "payload_too_large"),
        (compressed_digits(10_000, 100_000), 413, "payload_too_large"),
    ] {
        assert_eq!(send(fields).expect(status)["error"], error);
    }
    assert_eq!(
        tenant.post("timers", numbered(257, cancel)).expect(400)["reason"],
        "timers_too_many_ops"
    );
    assert_eq!(tenant.peek("valid")["found"], false);
}

const LOW_LIMITS: [(&str, &str); 2] =
    [("QUEEN_TIMERS_MAX_HORIZON_S", "60"), ("QUEEN_TIMERS_MAX_PAYLOAD_BYTES", "100")];

#[test]
fn lowered_limits_apply_on_every_path() {
    let fixture = start(&LOW_LIMITS);
    // This follower has the default limits, so it forwards the requests that the leader rejects.
    let follower = start_broker(&fixture.database, &[]);
    wait_until_formed(&[&fixture.broker, &follower]);
    for broker in [&fixture.broker, &follower] {
        let tenant = Tenant::on(broker);
        for fields in [payload(string_of(100).to_string()), compressed_digits(1, 100)] {
            tenant.run("timers", with(schedule("k", 60_000), fields), json!({"ok": true}));
        }
        for (fields, status, error) in [
            (json!({"delayMs": 60_001}), 403, "timer_horizon_exceeded"),
            (payload(string_of(101).to_string()), 413, "payload_too_large"),
            (compressed_digits(1, 101), 413, "payload_too_large"),
        ] {
            let timers = json!([with(schedule("rejected", 60_000), fields)]);
            assert_eq!(tenant.post("timers", &timers).expect(status)["error"], error);
            assert_fields(
                &tenant.post("transaction", transaction(json!({"timers": timers}))).expect(200),
                json!({"success": false, "reason": error}),
            );
        }
        assert_eq!(tenant.peek("rejected")["found"], false);
    }
}

#[test]
fn timers_above_the_default_limits_outlast_their_settings() {
    let raised = [
        ("QUEEN_TIMERS_MAX_HORIZON_S", "3153600000"),
        ("QUEEN_TIMERS_MAX_PAYLOAD_BYTES", "5000000"),
    ];
    let mut fixture = start(&raised);
    let follower = start_broker(&fixture.database, &raised);
    let mut tenant = Tenant::on(&follower);
    tenant.post("system/kv-timers", json!({"timersFireEnabled": false})).expect(200);
    wait_for_propagation(&fixture.database, &[&fixture.broker, &follower]);
    tenant.batch("timers", json!([schedule("distant", 3_153_600_000_000)]));
    let timers = json!([with(schedule("large", 1), compressed_digits(50, 100_000))]);
    let response = tenant.post("transaction", transaction(json!({"timers": timers})));
    assert_eq!(response.expect(200)["success"], true);

    follower.terminate();
    tenant.restart(&mut fixture, &LOW_LIMITS);
    assert_eq!(tenant.peek("large")["found"], true);
    tenant.post("system/kv-timers", json!({"timersFireEnabled": true})).expect(200);
    // The payload is too large a number to parse.
    let popped = tenant.request("GET", "pop/queue/q?wait=true", "").text();
    assert!(popped.contains(&"7".repeat(5_000_000)), "{popped:.200}");
    assert_eq!(tenant.peek("distant")["found"], true);
}

#[test]
fn encrypted_timer_waits_for_its_key() {
    let key = "ab".repeat(32);
    let settings = [("QUEEN_ENCRYPTION_KEY", key.as_str())];
    let mut fixture = start(&settings);
    let mut tenant = Tenant::on(&fixture.broker);
    tenant.configure(json!({"encryptionEnabled": true}));
    tenant.post("system/kv-timers", json!({"timersFireEnabled": false})).expect(200);
    // The queue's options must apply even when they are not cached.
    tenant.restart(&mut fixture, &settings);
    let secret = |key| with(schedule(key, 1), payload("\"swordfish\""));
    tenant.batch("timers", json!([secret("a")]));
    tenant.post("transaction", transaction(json!({"timers": [secret("b")]}))).expect(200);
    tenant.post("timers", json!([with(secret("c"), json!({"encrypted": true}))])).expect(400);
    let encrypted =
        "SELECT FROM queen.timer WHERE timer::text !~ ('swordfish|' || encode('swordfish', 'hex'))";
    assert_eq!(fixture.database.client().execute(encrypted, &[]).unwrap(), 2);

    tenant.configure(json!({"encryptionEnabled": false}));
    let stored = "SELECT fingerprint FROM queen.encryption_key";
    let lost: String = fixture.database.client().query_one(stored, &[]).unwrap().get(0);
    tenant.restart(&mut fixture, &[("QUEEN_OLD_ENCRYPTION_KEYS", &lost)]);
    tenant.post("system/kv-timers", json!({"timersFireEnabled": true})).expect(200);
    tenant.batch("timers", json!([with(schedule("k", 1), json!({"queue": "plain"}))]));
    assert_fields(&tenant.pop("plain", "wait=true"), json!([{"transactionId": "k"}]));
    assert_fields(&tenant.get("timers/q")["rows"][0], json!({"timerKey": "a", "attempts": 0}));

    tenant.restart(&mut fixture, &settings);
    tenant.wait_until_fired();
    assert_eq!(column(&tenant.pop("q", ""), "data"), ["swordfish"; 2]);
}

#[test]
fn lists_the_queues_that_have_timers() {
    let tenant = Tenant::new();
    let timer = |queue, key, delay_ms| with(schedule(key, delay_ms), json!({"queue": queue}));
    let timers = [timer("a", "1", 2 * HOUR_MS), timer("a", "2", HOUR_MS), timer("b", "1", HOUR_MS)];
    tenant.batch("timers", json!(timers));
    let first = tenant.get("resources/timers?limit=1");
    assert_fields(&first, json!({"queues": [{"queue": "a", "timers": 2}], "nextAfter": "a"}));
    let earliest = time(&tenant.get("timers/a/2")["deliverAt"]);
    assert_eq!(first["queues"][0]["nextDueAt"], format!("{earliest:.3}"));
    assert_fields(
        &tenant.get("resources/timers?after=a"),
        json!({"queues": [{"queue": "b", "timers": 1}], "nextAfter": null}),
    );
    assert_eq!(Tenant::new().get("resources/timers")["queues"], json!([]));
}
