//! Transactions that combine acks, pushes, KV operations and timers.

use crate::tenant::*;

/// Pushes and leases a message, and returns the operation that acks it.
fn leased(tenant: &Tenant, queue: &str, seconds: u32) -> Value {
    tenant.post("push", push(queue, "input")).expect(201);
    let message = &tenant.pop(queue, &format!("leaseSeconds={seconds}"))[0];
    json!({
        "type": "ack", "transactionId": "input",
        "partitionId": message["partitionId"], "leaseId": message["leaseId"],
    })
}

#[track_caller]
fn commit(tenant: &Tenant, fields: Value) -> Value {
    let mut body = tenant.post("transaction", transaction(fields)).expect(200);
    assert_fields(&body, json!({"success": true}));
    body["results"].take()
}

/// Checks that a transaction fails without changing keys that start with `k`, or queue `q`.
#[track_caller]
fn roll_back(tenant: &Tenant, fields: Value, reason: &str) -> Value {
    let state = || (tenant.batch("kv", json!([get("k"), get_prefix("k")])), tenant.get("timers/q"));
    let before = state();
    let status = if reason == "bad_request" { 400 } else { 200 };
    let body = tenant.post("transaction", transaction(fields)).expect(status);
    assert_fields(&body, json!({"success": false, "reason": reason, "results": []}));
    assert!(status == 400 || body["error"].to_string().contains("rolled back"), "{body}");
    assert_eq!(state(), before);
    assert_eq!(tenant.pop("q", ""), json!([]));
    body
}

#[test]
fn operations_can_be_omitted() {
    let tenant = Tenant::new();
    for body in [json!({"timers": [schedule("t", HOUR_MS)]}), json!({"kv": [put("k", "paid")]})] {
        let response = tenant.post("transaction", body).expect(200);
        assert_fields(&response, json!({"success": true}));
        assert_eq!(response["results"].as_array().unwrap().len(), 1);
    }
}

#[test]
fn step_commits_once() {
    let tenant = Tenant::new();
    let step = |ack: &Value, marker| {
        json!({
            "operations": [ack, push_op("q", "receipt")],
            "kv": [put("k", "paid"), once(marker)],
            "timers": [schedule("reminder", HOUR_MS)],
        })
    };
    let ack = leased(&tenant, "first", 60);
    assert_fields(
        &commit(&tenant, step(&ack, "k1")),
        json!([
            {"index": 0, "type": "ack", "success": true},
            {"index": 1, "type": "push", "success": true},
            {"index": 2, "type": "kv", "opIndex": 0, "applied": true},
            {"index": 3, "type": "kv", "opIndex": 1, "applied": true},
            {"index": 4, "type": "timer", "opIndex": 0, "status": "scheduled"},
        ]),
    );
    assert_eq!(tenant.consume(), ["receipt"]);
    assert_eq!(tenant.read("k")["value"], "paid");
    assert_eq!(tenant.peek("reminder")["found"], true);

    roll_back(&tenant, step(&ack, "k1"), "rejected_ack");
    let ack = leased(&tenant, "second", 60);
    roll_back(&tenant, step(&ack, "k1"), "kv_precondition");
    roll_back(&tenant, step(&ack, "k2"), "duplicate");
    roll_back(
        &tenant,
        step(&with(ack.clone(), json!({"transactionId": "unknown"})), "k2"),
        "rejected_ack",
    );
    commit(&tenant, json!({"operations": [ack], "kv": null, "timers": null}));
}

#[test]
fn only_required_operations_roll_back() {
    let tenant = Tenant::new();
    let version = tenant.write(put("k1", json!(null)));
    tenant.batch("timers", json!([schedule("old", HOUR_MS)]));
    let ack = leased(&tenant, "in", 60);
    let pushes =
        json!({"type": "push", "items": [push("q", "a")["items"][0], push("q", "b")["items"][0]]});
    let step = |required| {
        json!({
            "operations": [pushes, ack],
            "kv": [put("k", 1), with(once("k1"), json!({"required": required})), get("k")],
            "timers": [cancel("old"), cancel("none"), schedule("due", -1), schedule("a", 0)],
        })
    };
    assert_fields(
        &roll_back(&tenant, step(true), "kv_precondition"),
        json!({"ok": false, "failedIndex": 4, "kvReason": "exists", "version": version, "value": null}),
    );
    assert_fields(
        &commit(&tenant, step(false)),
        json!([
            {"type": "push"}, {"type": "push"}, {"type": "ack"},
            {"applied": true}, {"applied": false}, {"type": "kv", "found": true, "value": 1},
            {"status": "cancelled"}, {"ok": false, "status": "absent"}, {"ok": true}, {"ok": true},
        ]),
    );
    assert_eq!(tenant.consume(), ["a", "b", "due"]);
}

#[test]
fn one_lost_lease_rolls_back() {
    let tenant = Tenant::new();
    let (lost, valid) = (leased(&tenant, "a", 1), leased(&tenant, "b", 60));
    assert_fields(&tenant.pop("a", "wait=true"), json!([{"transactionId": "input"}]));
    let body = roll_back(
        &tenant,
        json!({"operations": [valid, lost], "kv": [put("k", 1)]}),
        "rejected_ack",
    );
    assert!(body["error"].to_string().contains("lease"), "{body}");
    commit(&tenant, json!({"operations": [valid]}));
}

#[test]
fn invalid_parts_change_nothing() {
    let tenant = Tenant::new();
    let step = |fields| {
        with(
            json!({"operations": [push_op("q", "a")], "kv": [put("k", 1)], "timers": [schedule("t", HOUR_MS)]}),
            fields,
        )
    };
    let oversized = with(schedule("t", 1), payload(string_of(MIB + 1).to_string()));
    for (fields, reason) in [
        (json!({"kv": {}}), "bad_request"),
        (json!({"timers": 1}), "bad_request"),
        (json!({"kv": numbered(65, get)}), "bad_request"),
        (json!({"kv": [{"op": "getMany", "ns": "n", "keys": vec!["k"; 257]}]}), "bad_request"),
        (json!({"timers": [schedule("t", 1), cancel("t")]}), "bad_request"),
        (json!({"timers": [schedule("t", HORIZON_MS + 1)]}), "timer_horizon_exceeded"),
        (json!({"timers": [oversized]}), "payload_too_large"),
        (json!({"kv": [put("k", string_of(65_537))]}), "payload_too_large"),
    ] {
        roll_back(&tenant, step(fields), reason);
    }
    let body = roll_back(&tenant, step(json!({"kv": [get_prefix("k")]})), "bad_request");
    assert!(body["error"].to_string().contains("prefix"), "{body}");
}

#[test]
fn state_survives_kill() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    let ack = leased(&tenant, "in", 600);
    let large = payload(string_of(MIB).to_string());
    tenant.batch("locks", json!([acquire("ada")]));
    commit(
        &tenant,
        json!({
            "kv": [once("marker"), incr("count", 1), put("k", "a\0")],
            "timers": [with(schedule("large", HOUR_MS), large.clone()), schedule("fired", 0)],
        }),
    );
    let row = tenant.read("k");
    // No stored row has the highest version after this.
    let deleted = tenant.write(put("deleted", 1));
    tenant.delete("kv/n/deleted");
    tenant.batch("timers", json!([schedule("late", 300), schedule("fired", 300)]));
    fixture.broker.kill();
    poll::sleep(Duration::from_millis(300));
    tenant.restart(&mut fixture, &[]);

    assert!(tenant.write(once("deleted")) > deleted);
    eventually_within(WAIT_TIMEOUT, "the overdue timer fires", || {
        tenant.peek("late")["found"] == false
    });
    assert_eq!(tenant.consume(), ["fired", "late"]);
    assert_eq!(tenant.read("k"), row);
    assert!(tenant.peek("large")["payload"] == large["payload"]);
    tenant.run("locks", acquire("bob"), json!({"acquired": false}));
    roll_back(&tenant, json!({"kv": [once("marker")]}), "kv_precondition");
    let step = json!({"operations": [ack], "kv": [incr("count", 1)], "timers": [cancel("large")]});
    assert_fields(
        &commit(&tenant, step),
        json!([{"success": true}, {"value": 2}, {"status": "cancelled"}]),
    );
}
