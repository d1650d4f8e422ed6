//! The valid requests of `requests.txt`, as other programs write them.

use serde_json::{Value, json};

use super::{Document, alternatives, entries, items, json_schema};
use crate::durable::fixture::Fixture;
use crate::support::requests::{self, Sample};
use crate::support::{Broker, Response};

/// The listed requests that have a body, with made-up ids.
fn samples() -> impl Iterator<Item = (Sample, String)> {
    let uuid = "00000000-0000-0000-0000-000000000001";
    let values = [
        ("$PARTITION", "1"),
        ("$QUERY", "1"),
        ("$LOCK", "1"),
        ("$MESSAGE", "1"),
        ("$LEASE", uuid),
        // `Value` rejects an unpaired surrogate.
        ("\\ud83d", ""),
    ];
    let fill = move |text: &str| {
        values.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    };
    let samples = requests::listed().filter(|sample| !sample.body.is_empty());
    samples
        .map(move |sample| (Sample { target: fill(&sample.target), ..sample }, fill(sample.body)))
}

fn send(broker: &Broker, sample: &Sample, body: &str) -> Response {
    broker.plain_client().request(sample.method, &sample.target, Some(body.as_bytes()))
}

impl Document {
    fn body_schema(&self, sample: &Sample) -> &Value {
        let path = sample.target.split('?').next().unwrap_or_default();
        let segments = || path.split('/');
        let found = self.operations().find(|(method, pattern, _)| {
            let mut pairs = pattern.split('/').zip(segments());
            method == sample.method
                && pattern.split('/').count() == segments().count()
                && pairs.all(|(expected, actual)| expected.starts_with('{') || expected == actual)
        });
        json_schema(&found.expect(&sample.target).2["requestBody"])
    }

    /// Returns the pointer of the object and the name of each optional field that `value` omits.
    fn omitted_fields(&self, schema: &Value, value: &Value, at: &str) -> Vec<(String, String)> {
        let schema = self.resolve(schema);
        let closest = alternatives(schema).into_iter();
        if let Some(schema) = closest.min_by_key(|schema| self.check(schema, value, at).len()) {
            return self.omitted_fields(schema, value, at);
        }
        let mut found = Vec::new();
        for (name, field) in entries(&schema["properties"]).filter(|_| value.is_object()) {
            match value.get(name) {
                Some(inner) => {
                    found.extend(self.omitted_fields(field, inner, &format!("{at}/{name}")))
                }
                None => found.push((at.to_owned(), name.clone())),
            }
        }
        for (index, item) in items(value).enumerate() {
            found.extend(self.omitted_fields(&schema["items"], item, &format!("{at}/{index}")));
        }
        found
    }
}

#[test]
fn body_may_begin_with_a_byte_order_mark() {
    let fixture = Fixture::start();
    let mut failures = Vec::new();
    for (sample, body) in samples() {
        let response = send(&fixture.broker, &sample, &format!("\u{feff}{body}"));
        if response.status == 400 {
            failures.push(format!("{}: {}", sample.target, response.text()));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn optional_fields_may_be_null_except_expect() {
    let fixture = Fixture::start();
    let document = Document::fetch(&fixture.broker);
    let mut failures = Vec::new();
    for (sample, body) in samples() {
        let body: Value = serde_json::from_str(&body).unwrap();
        for (at, name) in document.omitted_fields(document.body_schema(&sample), &body, "") {
            let mut body = body.clone();
            body.pointer_mut(&at).unwrap()[&name] = Value::Null;
            let response = send(&fixture.broker, &sample, &body.to_string());
            if (response.status == 400) != (name == "expect") {
                failures.push(format!("{} {at}/{name}: {}", sample.target, response.text()));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let expect = &document.0["components"]["schemas"]["KvOperation"]["properties"]["expect"];
    assert_eq!(expect["type"], "integer");
}

#[test]
fn null_in_the_fields_of_another_form_counts_as_absent() {
    let fixture = Fixture::start();
    let mut client = fixture.broker.plain_client();
    let mut post = |path: &str, body: Value| client.post(&format!("/api/v1/{path}"), &body);
    let configure = json!({"queue": "q", "options": {"policy": null}});
    let configured = post("ephemeral/configure", configure).expect(201);
    assert_eq!(configured["effective"]["policy"], "reject");

    let put = json!({"op": "put", "ns": "n", "key": "k", "value": 7, "forever": true,
        "ttlSeconds": null, "delta": null});
    post("transaction", json!({"operations": null, "kv": [put]})).expect(200);
    let get = json!([{"op": "get", "ns": "n", "key": "k", "value": null, "keys": null}]);
    assert_eq!(post("kv", get).expect(200)["results"][0]["value"], 7);
    for extra in ["value", "vaule"] {
        let value = if extra == "value" { json!(1) } else { Value::Null };
        assert_eq!(
            post("kv", json!([{"op": "get", "ns": "n", "key": "k", extra: value}])).status,
            400
        );
    }

    let pushes = json!([
        {"type": "push", "items": [{"queue": "q", "payload": 1, "data": null}], "queue": null,
            "payload": null, "transactionId": null, "partitionId": null, "status": null},
        {"type": "push", "items": null, "queue": "q", "payload": null, "data": 2, "leaseId": null},
    ]);
    assert_eq!(post("transaction", json!({"operations": pushes})).expect(200)["success"], true);
    let popped = fixture.broker.plain_client().get("/api/v1/pop/queue/q").expect(200);
    assert_eq!(Vec::from_iter(items(&popped["messages"]).map(|it| &it["data"])), [1, 2]);
    let ack = json!({"type": "ack", "items": null, "queue": null, "payload": null, "ttlMs": null,
        "transactionId": popped["messages"][0]["transactionId"], "partitionId": popped["partitionId"]});
    assert_eq!(post("transaction", json!({"operations": [ack]})).expect(200)["success"], true);

    post("partitions/changed", json!({"entries": null})).expect(200);
    let call = json!({"queue": "nobody", "payload": null, "bytes": "AA=="});
    post("ephemeral/request", call).assert_error(503, "no_responders");
}
