//! Recording and searching message traces.

use serde_json::{Value, json};

use crate::durable::fixture::{Fixture, Queue, address};
use crate::support::{encode, unique};

fn trace(message: &Value, names: Value) -> Value {
    json!({
        "transactionId": message["transactionId"], "partitionId": message["partitionId"],
        "consumerGroup": "g", "traceNames": names, "eventType": "step", "data": {"n": [1, null]},
    })
}

#[test]
fn traces_are_found_by_message_and_by_name() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &[41, 42]);
    let messages = queue.pop("g", "batch=2");
    let name = unique("a name/1");
    for message in &messages {
        let response = queue.post("traces", &trace(message, json!([name]))).expect(201);
        assert_eq!(response["success"], true);
        assert!(response["traceId"].is_string(), "{response}");
    }
    queue.post("traces", &trace(&messages[0], Value::Null)).expect(201);
    let found = queue.get(&format!("traces/{}", address(&messages[0]))).expect(200);
    let rows = found["traces"].as_array().unwrap();
    assert_eq!(rows.len(), 2);
    assert_eq!(
        (&rows[0]["event_type"], &rows[0]["data"]),
        (&json!("step"), &json!({"n": [1, null]}))
    );
    assert_eq!((&rows[0]["consumer_group"], &rows[0]["worker_id"]), (&json!("g"), &Value::Null));
    assert_eq!((&rows[0]["trace_names"], &rows[1]["trace_names"]), (&json!([name]), &json!([])));
    let by_name = format!("traces/by-name/{}?limit=1&offset=1", encode(&name));
    let found = queue.get(&by_name).expect(200);
    assert_eq!(
        (&found["total"], &found["pagination"]),
        (&json!(2), &json!({"limit": 1, "offset": 1}))
    );
    let row = &found["traces"][0];
    assert_eq!((&row["transaction_id"], &row["message_payload"]), (&json!("41"), &json!(41)));
    assert_eq!((&row["queue_name"], &row["partition_name"]), (&json!(queue.name), &json!("p")));
    assert_eq!(row["partition_id"], messages[0]["partitionId"]);
    let names = queue.get("traces/names?limit=1000").expect(200);
    let names = names["trace_names"].as_array().unwrap();
    let summary = names.iter().find(|row| row["trace_name"] == *name).unwrap();
    assert_eq!((&summary["trace_count"], &summary["message_count"]), (&json!(2), &json!(2)));
    assert!(summary["last_seen"].as_str().unwrap().ends_with('Z'));
}

#[test]
fn trace_includes_the_payload_for_any_group() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &[41, 42]);
    let message = queue.pop("g", "batch=1").remove(0);
    // The second message has not been delivered.
    let ids = [&message["transactionId"], &json!("42")];
    for group in [json!("g"), json!("unknown"), Value::Null] {
        let name = unique("trace");
        for id in ids {
            let mut body = trace(&message, json!([name]));
            body["transactionId"] = id.clone();
            body["consumerGroup"] = group.clone();
            queue.post("traces", &body).expect(201);
        }
        let by_name = format!("traces/by-name/{}", encode(&name));
        let found = queue.get(&by_name).expect(200);
        let payloads = [0, 1].map(|row| &found["traces"][row]["message_payload"]);
        assert_eq!(payloads, [&json!(42), &json!(41)], "{group}");
    }
}

#[test]
fn unknown_messages_and_invalid_requests() {
    let queue = Queue::configured(json!({}));
    let unknown = json!({"transactionId": "t", "partitionId": "no number"});
    assert_eq!(queue.get("traces/no%20number/t").expect(200), json!({"traces": []}));
    let response = queue.post("traces", &trace(&unknown, Value::Null)).expect(404);
    assert_eq!((&response["success"], &response["code"]), (&json!(false), &json!("not_found")));
    let none = queue.get(&format!("traces/by-name/{}", unique("nothing"))).expect(200);
    assert_eq!((&none["traces"], &none["total"]), (&json!([]), &json!(0)));
    for body in [
        "",
        "{}",
        "{\"transactionId\":\"t\",\"data\":1}",
        "{\"transactionId\":\"t\",\"partitionId\":\"1\"}",
        "{\"transactionId\":\"t\",\"partitionId\":\"1\",\"data\":1,\"traceNames\":\"x\"}",
        "{\"transactionId\":\"t\",\"partitionId\":\"1\",\"data\":1,\"eventType\":5}",
    ] {
        queue.post_raw("traces", body).assert_error(400, "bad_request");
    }
    for query in ["limit=0", "limit=x", "offset=-1"] {
        queue.get(&format!("traces/names?{query}")).assert_error(400, "bad_request");
    }
}

#[test]
fn queue_deletion_removes_traces() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &[1]);
    let messages = queue.pop("g", "batch=1");
    let name = unique("gone");
    queue.post("traces", &trace(&messages[0], json!([name]))).expect(201);
    queue.delete(&format!("resources/queues/{}", encode(&queue.name))).expect(200);
    let found = queue.get(&format!("traces/{}", address(&messages[0]))).expect(200);
    assert_eq!(found["traces"], json!([]));
    let found = queue.get(&format!("traces/by-name/{}", encode(&name))).expect(200);
    assert_eq!(found["total"], 0);
}

#[test]
fn without_dedup_only_leased_messages_are_located() {
    let queue = Queue::configured(json!({"dedupWindowSeconds": 0}));
    queue.push("p", &[41, 42]);
    let messages = queue.pop("g", "batch=2");
    for (group, payload) in [("g", json!(42)), ("other", Value::Null)] {
        let name = unique("trace");
        let mut body = trace(&messages[1], json!([name]));
        body["consumerGroup"] = json!(group);
        queue.post("traces", &body).expect(201);
        let found = queue.get(&format!("traces/by-name/{}", encode(&name))).expect(200);
        assert_eq!(found["traces"][0]["message_payload"], payload, "{group}");
    }
}

#[test]
fn searches_verify_message_tenant_and_queue() {
    // This test edits rows directly, so it needs its own database.
    let fixture = Fixture::start();
    let get =
        |path: &str| fixture.broker.plain_client().get(&format!("/api/v1/{path}")).expect(200);
    let post =
        |path: &str, body: Value| fixture.broker.plain_client().post(path, &body).expect(201);
    let sql = |sql: &str| fixture.database.client().batch_execute(sql).unwrap();
    let items = ["a", "b"].map(|id| json!({"queue": "q", "transactionId": id, "payload": id}));
    post("/api/v1/push", json!({"items": items}));
    let partition_id = get("pop/queue/q")["partitionId"].take();
    for (id, names) in [("a", &["x", "y"][..]), ("a", &["x"]), ("b", &["x"]), ("unknown", &["x"])] {
        let body = json!({
            "partitionId": partition_id, "transactionId": id, "traceNames": names, "data": "\0",
        });
        post("/api/v1/traces", body);
    }
    sql("UPDATE queen.trace SET message_offset = 0 WHERE transaction_id = 'b'");

    let found = get("traces/by-name/x");
    let rows = found["traces"].as_array().unwrap();
    let payloads: Vec<_> = rows.iter().map(|row| row["message_payload"].as_str()).collect();
    assert_eq!(payloads, [None, None, Some("a"), Some("a")]);
    let oldest = json!({
        "id": "1", "transaction_id": "a", "partition_id": partition_id, "queue_name": "q",
        "partition_name": "Default", "event_type": "info", "data": "\0", "worker_id": null,
        "consumer_group": "__QUEUE_MODE__", "created_at": rows[3]["created_at"].as_str().unwrap(),
        "trace_names": ["x", "y"], "message_payload": "a",
    });
    assert_eq!(rows[3], oldest);
    let past_end = json!({"traces": [], "total": 4, "pagination": {"limit": 2, "offset": 4}});
    assert_eq!(get("traces/by-name/x?limit=2&offset=4"), past_end);
    let names = json!({
        "trace_names": [
            {"trace_name": "x", "trace_count": 4, "message_count": 3, "last_seen": rows[0]["created_at"]},
            {"trace_name": "y", "trace_count": 1, "message_count": 1, "last_seen": rows[3]["created_at"]},
        ],
        "total": 2, "pagination": {"limit": 100, "offset": 0},
    });
    assert_eq!(get("traces/names"), names);

    sql("UPDATE queen.trace_name SET tenant = gen_random_uuid() WHERE name = 'y'");
    assert_eq!(get("traces/names")["total"], 1);
    sql("DELETE FROM queen.durable_partition; DELETE FROM queen.durable_queue");
    assert_eq!(get("traces/names")["total"], 0);
}
