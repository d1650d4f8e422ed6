//! The default options that policies give to durable queues.

use crate::tenant::*;

fn definition() -> Value {
    json!({
        "leaseTime": 7, "retryLimit": 1, "retryDelay": 20, "maxDeliveries": 9,
        "dedupWindowSeconds": 0, "retentionSeconds": 60,
    })
}

fn put_policy(tenant: &Tenant, class: &str, definition: Value) -> Response {
    let policy = json!({"pattern": "^q", "class": class, "definition": definition});
    tenant.request("PUT", "policies/p", policy)
}

fn options(tenant: &Tenant, queue: &str) -> Value {
    tenant.request("GET", &format!("resources/queues/{queue}"), "").json()["options"].take()
}

#[track_caller]
fn wait_for_options(tenant: &Tenant, queue: &str, expected: Value) {
    eventually_within(WAIT_TIMEOUT, &format!("{queue} has {expected}"), || {
        has_fields(&options(tenant, queue), &expected)
    });
}

#[test]
fn queues_created_on_first_use_get_the_defaults() {
    let tenant = Tenant::new();
    tenant.post("push", push("q", "a")).expect(201);
    assert_eq!(put_policy(&tenant, "all", definition()).expect(200)["definition"], definition());
    let expected = with(definition(), json!({"retentionEnabled": true}));
    wait_for_options(&tenant, "q", expected.clone());

    // The push that creates a queue already follows the policy.
    let item = json!({"queue": "q.push", "transactionId": "a", "payload": 1});
    let pushed = tenant.post("push", json!({"items": [item, item]})).expect(201);
    assert_eq!(column(&pushed, "status"), ["queued", "queued"]);
    tenant.post("transaction", json!({"operations": [push_op("q.transaction", "a")]})).expect(200);
    tenant.batch("timers", json!([with(schedule("k", 1), json!({"queue": "q.timer"}))]));
    let forward = json!({"ttlMs": 1, "onExpired": "forward", "expiredQueue": "q.forward"});
    tenant.post("configure", json!({"queue": "source", "options": forward})).expect(200);
    tenant.post("push", push("source", "a")).expect(201);
    let query =
        json!({"name": "s", "source_queue": "q", "sink_queue": "q.sink", "config_hash": "1"});
    let query = tenant.post("/streams/v1/queries", query).expect(200);
    let cycle = json!({
        "query_id": query["query_id"], "partition_id": tenant.pop("q", "")[0]["partitionId"],
        "push_items": [{"queue": "q.sink", "payload": 1}],
    });
    assert_eq!(tenant.post("/streams/v1/cycle", cycle).expect(200)["success"], true);
    for queue in ["q.push", "q.transaction", "q.timer", "q.forward", "q.sink"] {
        wait_for_options(&tenant, queue, expected.clone());
    }
    assert_fields(&options(&tenant, "source"), json!({"retryLimit": 3, "retentionEnabled": false}));

    tenant.delete("policies/p");
    let defaults = json!({
        "leaseTime": 60, "retryLimit": 3, "maxDeliveries": 0, "dedupWindowSeconds": 3600,
        "retentionEnabled": false, "retentionSeconds": 0,
    });
    wait_for_options(&tenant, "q.push", defaults);
}

#[test]
fn configure_takes_precedence_for_each_option() {
    let tenant = Tenant::new();
    // A value counts as set even if it equals the default.
    tenant.configure(json!({"retryLimit": 3}));
    put_policy(&tenant, "durable", definition()).expect(200);
    wait_for_options(&tenant, "q", json!({"leaseTime": 7, "retryLimit": 3}));
    tenant.configure(json!({"leaseTime": 7, "retryLimit": null}));
    assert_eq!(options(&tenant, "q")["retryLimit"], 1);

    put_policy(&tenant, "durable", json!({"leaseTime": 8, "retryLimit": 2})).expect(200);
    wait_for_options(&tenant, "q", json!({"leaseTime": 7, "retryLimit": 2, "maxDeliveries": 0}));
    let replaced = tenant.post("configure", json!({"queue": "q", "mode": "replace"})).expect(200);
    assert_fields(&replaced["options"], json!({"leaseTime": 8, "retryLimit": 2}));
    tenant.delete("policies/p");
    wait_for_options(&tenant, "q", json!({"leaseTime": 300, "retryLimit": 3}));
}

#[test]
fn invalid_defaults_are_rejected() {
    let tenant = Tenant::new();
    for (class, definition, code, text) in [
        ("all", json!({"leaseTime": 0}), "bad_request", "leaseTime must be a whole number from 1"),
        ("all", json!({"retryLimit": -1}), "bad_request", "retryLimit must be"),
        ("all", json!({"retryDelay": 86_400_001}), "bad_request", "retryDelay must be"),
        ("all", json!({"maxDeliveries": 1.5}), "bad_request", "maxDeliveries must be"),
        ("all", json!({"retentionSeconds": "1"}), "bad_request", "retentionSeconds must be"),
        ("all", json!({"maxSize": 1}), "unknown_option", "dedupWindowSeconds"),
        ("ephemeral", json!({"leaseTime": 1}), "bad_request", "set class to durable or all"),
    ] {
        let error = put_policy(&tenant, class, definition).expect(400);
        assert_eq!(error["code"], code);
        assert!(error["error"].as_str().unwrap().contains(text), "{error}");
    }
    assert_eq!(tenant.get("policies")["policies"], json!([]));
}
