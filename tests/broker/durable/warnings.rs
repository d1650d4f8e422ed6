//! Warnings about input that is accepted but does not take effect as it was sent.

use serde_json::{Value, json};

use crate::durable::fixture::Queue;
use crate::support::unique;

/// Asserts that there is exactly one warning, which contains `expected`.
#[track_caller]
fn assert_warns(body: &Value, expected: &str) {
    let warnings = body["warnings"].as_array().unwrap_or_else(|| panic!("{expected}: {body}"));
    assert_eq!(warnings.len(), 1, "{body}");
    assert!(warnings[0].as_str().unwrap().contains(expected), "{body}");
}

#[test]
fn durable_options_without_effect_warn() {
    let queue = Queue::configured(json!({}));
    let configure = |mode: &str, options: Value| {
        let body = json!({"queue": queue.name, "mode": mode, "options": options});
        queue.post("configure", &body).expect(200)
    };
    for (options, expected) in [
        (json!({"ttl": 60}), "use ttlSeconds"),
        (json!({"priority": 1}), "priority has no effect"),
        (json!({"retentionSinkHold": "s"}), "retentionSinkHold has no effect"),
        (json!({"retentionSeconds": 86_400}), "unless retentionEnabled"),
        (json!({"retentionEnabled": true}), "without retentionSeconds"),
        (json!({"retentionEnabled": true, "retentionSeconds": 5}), "dedupWindowSeconds (3600)"),
        (json!({"overflow": "dropOldest"}), "without maxSize"),
        (json!({"deadLetterQueue": false}), "dlqAfterMaxRetries"),
        (json!({"ttlSeconds": 9, "maxWaitTimeSeconds": 5}), "5000 ms"),
        (json!({"minPopWaitTime": 90_000}), "set to 60000"),
        (json!({"dedupWindowSeconds": -1}), "set to 0"),
    ] {
        assert_warns(&configure("replace", options), expected);
    }
    let sdk_defaults = json!({
        "leaseTime": 300, "retryLimit": 3, "priority": 0, "delayedProcessing": 0, "windowBuffer": 0,
        "maxSize": 0, "retentionSeconds": 0, "completedRetentionSeconds": 0, "ttl": 3_600,
        "encryptionEnabled": false,
    });
    assert_eq!(configure("replace", sdk_defaults).get("warnings"), None);
    // A stored option satisfies the requirement of a later one.
    configure("merge", json!({"retentionEnabled": true}));
    assert_eq!(configure("merge", json!({"retentionSeconds": 86_400})).get("warnings"), None);
}

#[test]
fn lowered_ephemeral_options_warn() {
    let queue = Queue::configured(json!({}));
    let name = unique("lowered");
    let configure = |options: Value| {
        queue.post("ephemeral/configure", &json!({"queue": name, "options": options})).expect(201)
    };
    for key in ["maxBytes", "maxLength", "leaseSeconds", "retryLimit"] {
        assert_warns(&configure(json!({key: 1_u64 << 40})), &format!("{key} was lowered"));
        assert_eq!(configure(json!({key: 7})).get("warnings"), None);
    }
    assert_warns(&configure(json!({"windowBuffer": {"ms": 90_000}})), "lowered to 60000");
}

#[test]
fn push_without_payload_or_with_trace_id_warns() {
    let queue = Queue::configured(json!({}));
    let items = json!([
        {"queue": queue.name},
        {"queue": queue.name, "payload": 1, "traceId": "018f4d3e-2b7c-7e0f-9d6e-0a1b2c3d4e5f"},
        {"queue": queue.name, "payload": null, "traceId": null},
    ]);
    let results = queue.post("push", &json!({"items": items})).expect(201);
    assert_warns(&results[0], "payload is missing");
    assert_warns(&results[1], "traceId is ignored");
    assert_eq!(results[2].get("warnings"), None);

    let transaction = json!({"operations": [{"type": "push", "items": items}]});
    let results = &queue.post("transaction", &transaction).expect(200)["results"];
    assert_warns(&results[0], "payload is missing");
    assert_eq!(results[1].get("warnings"), None);
}
