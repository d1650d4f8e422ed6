//! The effects that commit with an ack apply once per message.

use crate::tenant::*;

/// Pushes transaction ids with their payloads to a partition of `q`, without deduplication.
fn push_all(tenant: &Tenant, partition: &str, messages: &[(&str, u64)]) {
    tenant.configure(json!({"dedupWindowSeconds": 0}));
    let items = Value::from_iter(messages.iter().map(|(id, payload)| {
        json!({"queue": "q", "partition": partition, "transactionId": id, "payload": payload})
    }));
    tenant.post("push", json!({"items": items})).expect(201);
}

fn ack(message: &Value, status: &str) -> Value {
    json!({
        "transactionId": message["transactionId"], "partitionId": message["partitionId"],
        "leaseId": message["leaseId"], "status": status,
    })
}

fn ack_op(message: &Value, status: &str) -> Value {
    with(ack(message, status), json!({"type": "ack"}))
}

/// A transaction that completes a message and adds its payload to the key `sum`.
fn add(message: &Value) -> Value {
    json!({"operations": [ack_op(message, "completed")], "kv": [incr("sum", message["data"].clone())]})
}

#[track_caller]
fn commit(tenant: &Tenant, body: &Value) {
    assert_fields(&tenant.post("transaction", body).expect(200), json!({"success": true}));
}

#[track_caller]
fn assert_rejected(tenant: &Tenant, body: &Value) {
    let response = tenant.post("transaction", body).expect(200);
    assert_fields(&response, json!({"success": false, "reason": "rejected_ack"}));
}

#[test]
fn repeated_ids_take_effect_once_across_restarts() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    push_all(&tenant, "p", &[("a", 1), ("b", 10), ("a", 100)]);
    let leased = tenant.pop("q", "batch=10");
    commit(&tenant, &add(&leased[0]));
    tenant.restart(&mut fixture, &[]);
    assert_rejected(&tenant, &add(&leased[0]));
    assert_fields(
        &tenant.post("ack", ack(&leased[0], "completed")).expect(200),
        json!([{"success": true, "noop": true}]),
    );
    commit(&tenant, &add(&leased[1]));

    let last = tenant.pop("q", "batch=10");
    assert_rejected(&tenant, &add(&leased[0]));
    commit(&tenant, &add(&last[0]));
    assert_eq!(tenant.read("sum")["value"], 111);
    assert_eq!(tenant.pop("q", ""), json!([]));
}

#[test]
fn dead_letter_of_a_repeated_id_is_the_acked_message() {
    let tenant = Tenant::new();
    push_all(&tenant, "p", &[("a", 1), ("a", 10)]);
    for _ in 0..2 {
        let leased = tenant.pop("q", "batch=10");
        let acks =
            Value::from_iter(leased.as_array().unwrap().iter().map(|message| {
                ack(message, if message["data"] == 10 { "dlq" } else { "completed" })
            }));
        tenant.post("ack/batch", json!({"acknowledgments": acks})).expect(200);
        if leased.as_array().unwrap().last().unwrap()["data"] == 10 {
            break;
        }
    }
    assert_eq!(column(&tenant.get("dlq?queue=q")["messages"], "data"), [10]);
}

#[test]
fn acks_without_a_lease_id_are_bound_to_the_required_leases() {
    let tenant = Tenant::new();
    push_all(&tenant, "x", &[("a", 1)]);
    push_all(&tenant, "y", &[("a", 1)]);
    let pop = |partition| tenant.pop(&format!("q/partition/{partition}"), "batch=1")[0].take();
    let first = pop("x");
    let other = pop("y");
    let unleased = |message| with(ack_op(message, "completed"), json!({"leaseId": OMITTED}));
    let leases = [&other["leaseId"], &other["leaseId"]];
    assert_rejected(&tenant, &json!({"operations": [unleased(&first)], "requiredLeases": leases}));
    let leases = [&first["leaseId"], &other["leaseId"]];
    let operations = [unleased(&first), unleased(&other)];
    commit(&tenant, &json!({"operations": operations, "requiredLeases": leases}));
}

#[test]
fn transaction_cannot_settle_a_message_behind_a_failure() {
    let tenant = Tenant::new();
    push_all(&tenant, "p", &[("a", 1), ("b", 10)]);
    let leased = tenant.pop("q", "batch=10");
    let step = |acks: [(usize, &str); 2]| {
        let operations = acks.map(|(index, status)| ack_op(&leased[index], status));
        json!({"operations": operations, "kv": [incr("sum", 1)]})
    };
    for acks in [
        [(0, "failed"), (1, "completed")],
        [(1, "completed"), (0, "retry")],
        [(0, "failed"), (1, "dlq")],
        [(1, "completed"), (1, "failed")],
    ] {
        assert_rejected(&tenant, &step(acks));
    }
    commit(&tenant, &step([(1, "failed"), (0, "completed")]));
    assert_eq!(tenant.read("sum")["value"], 1);
    assert_eq!(tenant.consume(), ["b"]);
}

/// Registers a query on `q`, and returns a function that builds a cycle. The cycle acks a message,
/// keeps the lease, and pushes the message's payload to `sink`.
fn cycle_builder(tenant: &Tenant) -> impl Fn(&Value, &str) -> Value + use<> {
    let query = json!({"name": "s", "source_queue": "q", "config_hash": "1"});
    let query = tenant.post("/streams/v1/queries", query).expect(200);
    move |message, status| {
        json!({
            "query_id": query["query_id"], "partition_id": message["partitionId"],
            "push_items": [{"queue": "sink", "payload": message["data"]}],
            "ack": {
                "transactionId": message["transactionId"], "leaseId": message["leaseId"],
                "status": status, "count": 1,
            },
            "release_lease": false,
        })
    }
}

/// Returns whether a cycle has committed. Otherwise its ack must have been rejected.
#[track_caller]
fn commits(tenant: &Tenant, cycle: Value) -> bool {
    let response = tenant.post("/streams/v1/cycle", cycle).expect(200);
    assert!(response["success"] == true || response["code"] == "rejected_ack", "{response}");
    response["success"] == true
}

const STREAM_POP: &str = "consumerGroup=streams.s&subscriptionMode=all&batch=10";

#[test]
fn cycles_apply_each_repeated_id_once() {
    let tenant = Tenant::new();
    let cycle = cycle_builder(&tenant);
    push_all(&tenant, "p", &[("a", 1), ("b", 10), ("a", 100), ("c", 1_000)]);
    let first = tenant.pop("q", STREAM_POP);
    assert_eq!(column(&first, "data"), [1, 10]);
    assert!(commits(&tenant, cycle(&first[0], "completed")));
    assert!(!commits(&tenant, cycle(&first[0], "completed")));
    assert!(commits(&tenant, cycle(&first[1], "completed")));

    let second = tenant.pop("q", STREAM_POP);
    assert!(!commits(&tenant, cycle(&first[0], "completed")));
    assert!(commits(&tenant, cycle(&second[0], "completed")));
    assert!(!commits(&tenant, cycle(&second[0], "completed")));
    assert!(commits(&tenant, cycle(&second[1], "dlq")));
    assert_eq!(column(&tenant.pop("sink", "batch=10"), "data"), [1, 10, 100]);
    assert_eq!(column(&tenant.get("dlq?queue=q")["messages"], "data"), [1_000]);
}

/// A cycle has one ack, so the failure comes from an earlier one.
#[test]
fn cycle_cannot_complete_a_message_behind_a_failure() {
    let tenant = Tenant::new();
    let cycle = cycle_builder(&tenant);
    push_all(&tenant, "p", &[("a", 1), ("b", 10)]);
    for status in ["failed", "retry"] {
        let leased = tenant.pop("q", STREAM_POP);
        assert!(commits(&tenant, cycle(&leased[0], status)));
        assert!(!commits(&tenant, cycle(&leased[1], "completed")));
    }
    let leased = tenant.pop("q", STREAM_POP);
    assert_eq!(column(&leased, "data"), [1, 10]);
    assert!(commits(&tenant, cycle(&leased[1], "completed")));
    assert_eq!(column(&tenant.pop("sink", "batch=10"), "data"), [10]);
}

/// The libraries rely on this when they give back jobs that they have not started.
#[test]
fn message_that_is_returned_twice_in_one_request_is_not_blamed() {
    let give_back = |tenant: &Tenant, message: &Value, copies: usize| {
        let body = json!({"acknowledgments": vec![ack(message, "retry"); copies]});
        assert_eq!(
            column(&tenant.post("ack/batch", body).expect(200), "success"),
            vec![true; copies]
        );
    };
    // Behind a completed message, the delivery does not count.
    for (copies, batch, attempt) in [(1, 1, 2), (2, 2, 1)] {
        let tenant = Tenant::new();
        tenant.configure(json!({"maxDeliveries": 5}));
        push_all(&tenant, "p", &[("a", 1), ("b", 2), ("c", 3)]);
        let messages = tenant.pop("q", "batch=3");
        commit(&tenant, &add(&messages[0]));
        give_back(&tenant, &messages[1], copies);
        let messages = tenant.pop("q", "batch=3");
        assert_eq!(column(&messages, "data").len(), batch);
        assert_fields(&messages[0], json!({"data": 2, "deliveryAttempt": attempt}));
    }
    // The first message of a partition is dead-lettered only after a delivery of its own.
    for (copies, is_delivered_again) in [(1, false), (2, true)] {
        let tenant = Tenant::new();
        tenant.configure(json!({"maxDeliveries": 1}));
        push_all(&tenant, "p", &[("a", 1)]);
        push_all(&tenant, "r", &[("b", 2)]);
        give_back(&tenant, &tenant.pop("q", "batch=2&partitions=2")[0], copies);
        let messages = tenant.pop("q", "batch=2");
        assert_eq!(messages != json!([]), is_delivered_again);
        if is_delivered_again {
            give_back(&tenant, &messages[0], copies);
            assert_eq!(tenant.pop("q", "batch=2"), json!([]));
        }
        assert_eq!(tenant.get("dlq?queue=q")["total"], 1);
    }
}
