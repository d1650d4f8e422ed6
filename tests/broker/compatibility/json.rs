//! JSON that brokers exchange or store. It may gain optional fields, but must keep these.

use serde_json::{Value, json};

use queen_cluster::testing::reencode_view;
use queen_durable::types::QueueOptions;

/// Whether `actual` has every field of `expected`, apart from those named `later`.
fn keeps(actual: &Value, expected: &Value) -> bool {
    match expected {
        Value::Object(fields) => {
            fields.iter().all(|(name, value)| name == "later" || keeps(&actual[name], value))
        }
        Value::Array(values) => values.iter().enumerate().all(|(at, it)| keeps(&actual[at], it)),
        _ => actual == expected,
    }
}

#[test]
fn view_keeps_its_fields_and_ignores_later_ones() {
    let broker =
        json!({"incarnation": "i", "address": "a:1", "version": "0.5.0", "number": 1, "later": 0});
    let placement =
        json!({"owners": [1], "local": 1, "last_joined": 2, "incarnations": [[1, 3]], "later": 0});
    let backlog = json!({"identity": 4, "end_position": 5, "messages": 6, "later": 0});
    let status = json!({
        "view": {"version": 7, "members": [broker], "leaders": {"0": broker}, "placement": placement, "excluded": [1], "later": 0},
        "spool_reports": [{"member": broker, "backlog": backlog, "later": 0}],
        "later": 0,
    });
    let actual = reencode_view(&status.to_string()).expect("a new field needs a default");
    assert!(keeps(&actual.parse().unwrap(), &status), "{actual}");
}

#[test]
fn stored_options_ignore_later_fields() {
    let stored = json!({"lease_s": 7, "later": 0});
    let options: QueueOptions = serde_json::from_str(&stored.to_string()).unwrap();
    assert!(keeps(&json!(options), &stored));
}
