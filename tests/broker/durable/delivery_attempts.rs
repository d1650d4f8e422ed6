//! `deliveryAttempt` counts the deliveries of each message.

use crate::tenant::*;

fn push_all(tenant: &Tenant, ids: &[&str]) {
    let items = Value::from_iter(ids.iter().map(|id| json!({"queue": "q", "payload": id})));
    tenant.post("push", json!({"items": items})).expect(201);
}

/// Sends no lease id, so the ack is valid even if a short lease has expired.
#[track_caller]
fn ack(tenant: &Tenant, messages: &[&Value], fields: Value) {
    let acks = Value::from_iter(messages.iter().map(|message| {
        let (id, partition_id) = (&message["transactionId"], &message["partitionId"]);
        with(json!({"transactionId": id, "partitionId": partition_id}), fields.clone())
    }));
    let results = tenant.post("ack/batch", json!({"acknowledgments": acks})).expect(200);
    assert_eq!(column(&results, "success"), vec![true; messages.len()]);
}

/// Waits for messages, and checks their payloads and attempts, as in `a1 b2`.
#[track_caller]
fn expect(tenant: &Tenant, query: &str, expected: &str) -> Value {
    let messages = tenant.pop("q", &format!("wait=true&timeout=50000&{query}"));
    let describe =
        |one: &Value| format!("{}{}", one["data"].as_str().unwrap(), one["deliveryAttempt"]);
    assert_eq!(
        Vec::from_iter(messages.as_array().unwrap().iter().map(describe)).join(" "),
        expected
    );
    messages
}

#[test]
fn rest_of_an_expired_lease_is_counted_after_a_restart() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    push_all(&tenant, &["a", "b", "c"]);
    let messages = expect(&tenant, "batch=3&leaseSeconds=1", "a1 b1 c1");
    ack(&tenant, &[&messages[0]], json!({"status": "completed"}));
    push_all(&tenant, &["d"]);
    let messages = expect(&tenant, "batch=3", "b2 c2 d1");
    ack(&tenant, &[&messages[0]], json!({"status": "retry"}));
    tenant.restart(&mut fixture, &[]);
    expect(&tenant, "batch=1&autoAck=true", "b3");
    expect(&tenant, "batch=3", "c3 d2");

    let seek = "consumer-groups/__QUEUE_MODE__/queues/q/seek";
    tenant.post(seek, json!({"timestamp": "2000-01-01T00:00:00Z"})).expect(200);
    expect(&tenant, "batch=9", "a1 b1 c1 d1");
}

#[test]
fn messages_at_and_after_a_failure_are_counted() {
    let tenant = Tenant::new();
    push_all(&tenant, &["a", "b", "c", "d"]);
    let messages = expect(&tenant, "batch=4", "a1 b1 c1 d1");
    ack(&tenant, &[&messages[0]], json!({"status": "completed"}));
    ack(&tenant, &[&messages[1]], json!({"status": "failed"}));
    let messages = expect(&tenant, "batch=2", "b2 c2");
    ack(&tenant, &[&messages[0]], json!({"status": "dlq"}));
    assert_fields(&tenant.get("dlq?queue=q")["messages"], json!([{"attempts": 2}]));
    expect(&tenant, "batch=2", "c3 d2");
}

#[test]
fn messages_that_a_worker_has_not_started_are_not_counted() {
    let tenant = Tenant::new();
    push_all(&tenant, &["a", "b", "c", "d"]);
    let messages = expect(&tenant, "batch=4", "a1 b1 c1 d1");
    ack(&tenant, &[&messages[0]], json!({"status": "completed"}));
    ack(&tenant, &[&messages[1]], json!({"status": "failed", "defaultRetryLimit": 20}));
    let messages = expect(&tenant, "batch=4", "b2 c1 d1");
    ack(&tenant, &[&messages[0]], json!({"status": "completed"}));
    ack(&tenant, &[&messages[1], &messages[1]], json!({"status": "retry"}));
    expect(&tenant, "batch=4", "c1 d1");
}

#[test]
fn crashing_message_spares_its_neighbours() {
    let tenant = Tenant::new();
    tenant.configure(json!({"maxDeliveries": 2}));
    push_all(&tenant, &["a", "crash", "c"]);
    let messages = expect(&tenant, "batch=3&leaseSeconds=1", "a1 crash1 c1");
    ack(&tenant, &[&messages[0]], json!({"status": "completed"}));
    expect(&tenant, "batch=3&leaseSeconds=1", "crash2");
    expect(&tenant, "batch=3", "c2");
    assert_fields(&tenant.get("dlq?queue=q")["messages"], json!([{"data": "crash"}]));
}
