//! Consumer groups that receive only the newest message of each partition.

use crate::tenant::*;

const GROUP: &str = "consumerGroup=g&subscriptionMode=all";
const CONFLATING: &str = "consumerGroup=g&subscriptionMode=all&conflation=true";

fn push_all(tenant: &Tenant, ids: &[&str]) {
    let items = Value::from_iter(ids.iter().map(|id| push("q", id)["items"][0].take()));
    tenant.post("push", json!({"items": items})).expect(201);
}

#[track_caller]
fn pop_only(tenant: &Tenant, query: &str, id: &str) -> Value {
    let mut response = tenant.get(&format!("pop/queue/q?{query}"));
    assert_fields(&response, json!({"conflation": true, "messages": [{"transactionId": id}]}));
    response["messages"][0].take()
}

fn ack(tenant: &Tenant, message: &Value, status: &str) -> Value {
    let ack = Value::from_iter(
        ["transactionId", "partitionId", "leaseId", "consumerGroup"]
            .map(|key| (key, message[key].clone())),
    );
    tenant.post("ack", with(ack, json!({"status": status}))).expect(200)[0].take()
}

#[test]
fn completing_the_newest_skips_only_older_messages() {
    let mut fixture = start(&[]);
    let mut tenant = Tenant::on(&fixture.broker);
    push_all(&tenant, &["a", "b", "c"]);
    let newest = pop_only(&tenant, CONFLATING, "c");
    push_all(&tenant, &["d", "e"]);
    tenant.restart(&mut fixture, &[]);
    assert_fields(
        &ack(&tenant, &newest, "completed"),
        json!({"leaseReleased": true, "conflated": 2}),
    );
    for (path, expected) in [
        (
            "resources/queues/q/depth?group=g",
            json!({"conflation": true, "pending": 2, "effectivePending": 1}),
        ),
        ("consumer-groups", json!([{"conflation": true}])),
        (
            "consumer-groups/g",
            json!({"q": {"conflation": true, "partitions": [{"totalConsumed": 3}]}}),
        ),
    ] {
        assert_fields(&tenant.get(path), expected);
    }
    pop_only(&tenant, GROUP, "e");
    assert_eq!(tenant.consume(), ["a", "b", "c", "d", "e"]);
}

#[test]
fn first_pop_fixes_the_policy() {
    let tenant = Tenant::new();
    tenant.pop("q", "consumerGroup=plain");
    for (query, conflation, conflict) in [
        (CONFLATING, json!(true), json!(OMITTED)),
        ("consumerGroup=g&wait=true&timeout=10", json!(true), json!(OMITTED)),
        ("consumerGroup=g&conflation=false", json!(true), json!(true)),
        ("consumerGroup=plain&conflation=true", json!(OMITTED), json!(true)),
    ] {
        let expected =
            json!({"messages": [], "conflation": conflation, "conflationConflict": conflict});
        assert_fields(&tenant.get(&format!("pop/queue/q?{query}")), expected);
    }
}

#[test]
fn namespace_pop_reports_a_conflict_in_any_queue() {
    let tenant = Tenant::new();
    for queue in ["ns.a", "ns.b", "ns.c"] {
        tenant.pop(queue, if queue == "ns.b" { GROUP } else { CONFLATING });
        tenant.post("push", push(queue, "m")).expect(201);
    }
    let response = tenant.get(&format!("pop?namespace=ns&partitions=3&batch=3&{CONFLATING}"));
    let expected = json!({"messages": [{}, {}, {}], "conflationConflict": true});
    assert_fields(&response, expected);
}

#[test]
fn unsupported_pops_take_nothing() {
    let tenant = Tenant::new();
    push_all(&tenant, &["a"]);
    for query in [
        "conflation=true",
        "consumerGroup=g&conflation=true&autoAck=true",
        "conflation=maybe",
        "where=kind%3D1",
    ] {
        tenant.request("GET", &format!("pop/queue/q?{query}"), "").expect(400);
    }
    assert_eq!(tenant.get("consumer-groups"), json!([]));
}

#[test]
fn newer_message_supersedes_a_failed_one() {
    let tenant = Tenant::new();
    tenant.configure(json!({"retryLimit": 1}));
    for (pushed, delivered, dlq) in
        [(&["a", "b"][..], "b", false), (&["c"], "c", false), (&[], "c", true)]
    {
        push_all(&tenant, pushed);
        let message = pop_only(&tenant, &format!("{CONFLATING}&wait=true"), delivered);
        assert_fields(&ack(&tenant, &message, "failed"), json!({"dlq": dlq, "conflated": OMITTED}));
    }
    assert_eq!(column(&tenant.get("dlq?queue=q")["messages"], "transactionId"), ["c"]);
    assert_eq!(tenant.pop("q", GROUP), json!([]));
}

#[test]
fn delayed_messages_are_not_delivered_early() {
    let tenant = Tenant::new();
    tenant.configure(json!({"delayedProcessing": 3}));
    push_all(&tenant, &["a", "b", "c"]);
    tenant.pop("q", "wait=true");
    push_all(&tenant, &["d", "e"]);
    pop_only(&tenant, CONFLATING, "c");
}
