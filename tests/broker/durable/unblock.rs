//! Skipping and retrying the message that blocks a group, previewing a seek, and finding stuck groups.

use crate::tenant::*;

const GROUP: &str = "consumer-groups/g/queues/q";
const AS_GROUP: &str = "consumerGroup=g&subscriptionMode=all&leaseSeconds=3600";

fn push_to(tenant: &Tenant, partition: &str, payloads: &[&str]) {
    let item = |payload| json!({"queue": "q", "partition": partition, "payload": payload});
    tenant.post("push", json!({"items": Value::from_iter(payloads.iter().map(item))})).expect(201);
}

fn pop(tenant: &Tenant, partition: &str, batch: u32) -> Value {
    tenant.pop(&format!("q/partition/{partition}"), &format!("{AS_GROUP}&batch={batch}"))
}

/// Returns whether the ack was accepted.
fn ack(tenant: &Tenant, message: &Value, status: &str) -> bool {
    let mut ack = json!({"status": status, "error": "boom"});
    for key in ["transactionId", "partitionId", "leaseId", "consumerGroup"] {
        ack[key] = message[key].clone();
    }
    tenant.post("ack/batch", json!({"acknowledgments": [ack]})).expect(200)[0]["success"] == true
}

/// The request body that names the first blocking message.
fn blocker(tenant: &Tenant) -> Value {
    let blocker = &tenant.get(&format!("{GROUP}/blockers"))["blockers"][0];
    json!({"partitionId": blocker["partitionId"], "offset": blocker["offset"]})
}

fn send(tenant: &Tenant, operation: &str, body: &Value) -> Response {
    tenant.post(&format!("{GROUP}/{operation}"), body)
}

fn dead_letters(tenant: &Tenant) -> Vec<Value> {
    column(&tenant.get("dlq?queue=q")["messages"], "data")
}

#[test]
fn skip_dead_letters_one_message_once() {
    let tenant = Tenant::new();
    tenant.configure(json!({"retryDelay": HOUR_MS, "deadLetterQueue": false}));
    push_to(&tenant, "done", &["finished"]);
    assert!(ack(&tenant, &pop(&tenant, "done", 1)[0], "completed"));
    push_to(&tenant, "p", &["bad", "next"]);
    assert!(ack(&tenant, &pop(&tenant, "p", 2)[0], "failed"));
    let bad = blocker(&tenant);

    send(&Tenant::new(), "skip", &bad).expect(404);
    let later = with(bad.clone(), json!({"offset": 1}));
    assert_eq!(send(&tenant, "skip", &later).expect(409)["code"], "not_blocking");
    let skip = with(bad.clone(), json!({"error": "a\0b"}));
    assert_eq!(send(&tenant, "skip", &skip).expect(200)["stillLeased"], 0);
    for operation in ["skip", "retry"] {
        assert_eq!(send(&tenant, operation, &bad).expect(409)["code"], "not_blocking");
    }
    assert_eq!(dead_letters(&tenant), ["bad"]);
    assert_eq!(pop(&tenant, "done", 9), json!([]));
    assert_eq!(column(&pop(&tenant, "p", 9), "data"), ["next"]);
}

#[test]
fn skip_of_a_finished_message_changes_nothing() {
    let tenant = Tenant::new();
    push_to(&tenant, "p", &["slow", "next"]);
    let messages = pop(&tenant, "p", 2);
    let slow = blocker(&tenant);
    assert!(ack(&tenant, &messages[1], "completed"));
    assert_eq!(send(&tenant, "skip", &slow).expect(409)["code"], "not_blocking");
    assert!(dead_letters(&tenant).is_empty());
    assert_eq!(pop(&tenant, "p", 9), json!([]));
}

#[test]
fn worker_keeps_the_rest_of_its_batch_after_a_restart_and_a_skip() {
    let key = "ab".repeat(32);
    let settings = [("QUEEN_ENCRYPTION_KEY", key.as_str())];
    let mut fixture = start(&settings);
    let mut tenant = Tenant::on(&fixture.broker);
    tenant.configure(json!({"encryptionEnabled": true}));
    push_to(&tenant, "p", &["bad", "b", "c"]);
    let messages = pop(&tenant, "p", 3);
    tenant.restart(&mut fixture, &settings);
    assert_eq!(send(&tenant, "skip", &blocker(&tenant)).expect(200)["stillLeased"], 2);
    assert_eq!(pop(&tenant, "p", 9), json!([]));
    assert!(!ack(&tenant, &messages[0], "failed"));
    assert!(ack(&tenant, &messages[1], "completed"));
    assert!(ack(&tenant, &messages[2], "retry"));
    assert_eq!(column(&pop(&tenant, "p", 9), "data"), ["c"]);
    assert_eq!(dead_letters(&tenant), ["bad"]);
}

#[test]
fn skip_ends_the_named_lease() {
    let tenant = Tenant::new();
    push_to(&tenant, "p", &["hangs", "b", "c"]);
    let lease = json!({"leaseId": pop(&tenant, "p", 3)[0]["leaseId"]});
    let skipped = send(&tenant, "skip", &with(blocker(&tenant), lease)).expect(200);
    assert_eq!(skipped["stillLeased"], 0);
    assert_eq!(column(&pop(&tenant, "p", 9), "data"), ["b", "c"]);
    assert_eq!(dead_letters(&tenant), ["hangs"]);
}

fn wait_for_lag(tenant: &Tenant, lag: u64) {
    eventually_within(WAIT_TIMEOUT, "jobs have expired", || tenant.get(GROUP)["totalLag"] == lag);
}

/// Checks that both statements name `job`, which has expired, and skips it with its lease.
fn skip_expired(tenant: &Tenant, job: &Value) {
    assert_eq!(tenant.get(GROUP)["blocking"]["data"], job["data"]);
    let body = with(blocker(tenant), json!({"leaseId": job["leaseId"]}));
    assert_eq!(send(tenant, "skip", &body).expect(200)["expired"], true);
}

#[test]
fn skip_of_a_job_that_overflowed_under_its_lease_spares_the_next() {
    for completed in 0..2 {
        let tenant = Tenant::new();
        tenant.configure(json!({"maxSize": 3, "overflow": "dropOldest"}));
        push_to(&tenant, "p", &["done", "hangs", "b"][1 - completed..]);
        let messages = pop(&tenant, "p", 3);
        assert!(completed == 0 || ack(&tenant, &messages[0], "completed"));
        push_to(&tenant, "p", &["c", "d"]);
        wait_for_lag(&tenant, 3);
        skip_expired(&tenant, &messages[completed]);
        assert_eq!(dead_letters(&tenant), ["hangs"]);
        assert_eq!(column(&pop(&tenant, "p", 9), "data"), ["b", "c", "d"]);
    }
}

#[test]
fn group_whose_whole_batch_expired_is_stuck_until_a_skip() {
    let fixture = start(&[("QUEEN_STALL_MS", "1000")]);
    let tenant = Tenant::on(&fixture.broker);
    push_to(&tenant, "p", &["a", "b", "c"]);
    assert!(ack(&tenant, &pop(&tenant, "p", 3)[0], "retry"));
    let messages = pop(&tenant, "p", 3);
    tenant.configure(json!({"ttlMs": 1}));
    wait_for_lag(&tenant, 0);
    eventually_within(WAIT_TIMEOUT, "the group is stuck", || tenant.get(GROUP)["state"] == "Stuck");
    skip_expired(&tenant, &messages[0]);
    eventually_within(WAIT_TIMEOUT, "all are dead letters", || dead_letters(&tenant).len() == 3);
    assert_eq!(tenant.get(GROUP)["blocking"], Value::Null);
}

#[test]
fn dead_letter_of_one_group_is_deleted_alone() {
    let tenant = Tenant::new();
    push_to(&tenant, "p", &["bad"]);
    let other = tenant.pop("q", "consumerGroup=other&subscriptionMode=all&leaseSeconds=3600");
    assert!(ack(&tenant, &other[0], "dlq") && ack(&tenant, &pop(&tenant, "p", 1)[0], "dlq"));
    let letter = tenant.get("dlq?queue=q&consumerGroup=g")["messages"][0].take();
    let [partition, transaction, id] =
        ["partitionId", "transactionId", "id"].map(|key| letter[key].as_str().unwrap());
    tenant.delete(&format!("messages/{partition}/{transaction}?id={id}"));
    assert_eq!(column(&tenant.get("dlq?queue=q")["messages"], "consumerGroup"), ["other"]);
}

#[test]
fn skip_finds_a_replayed_message_behind_one_of_another_group() {
    let tenant = Tenant::new();
    push_to(&tenant, "p", &["bad"]);
    let as_other = "consumerGroup=other&subscriptionMode=all";
    assert!(ack(&tenant, &tenant.pop("q", as_other)[0], "dlq"));
    tenant.post("dlq/replay", json!({"queue": "q"})).expect(200);
    pop(&tenant, "p", 1);
    let first = blocker(&tenant);
    send(&tenant, "skip", &first).expect(200);
    tenant.post("dlq/replay", json!({"queue": "q"})).expect(200);
    send(&tenant, "skip", &with(first.clone(), json!({"offset": 1}))).expect(409);
    send(&tenant, "skip", &with(first, json!({"offset": 2}))).expect(200);
    assert_eq!(column(&tenant.pop("q", as_other), "data"), ["bad"]);
}

#[test]
fn conflating_group_skips_the_message_that_it_received() {
    let tenant = Tenant::new();
    push_to(&tenant, "p", &["old", "bad"]);
    assert_eq!(column(&tenant.pop("q", &format!("{AS_GROUP}&conflation=true")), "data"), ["bad"]);
    assert_eq!(tenant.get(GROUP)["blocking"]["data"], "bad");
    send(&tenant, "skip", &blocker(&tenant)).expect(200);
    assert_eq!(dead_letters(&tenant), ["bad"]);
}

#[test]
fn retry_ends_the_delay_and_only_the_named_lease() {
    let tenant = Tenant::new();
    tenant.configure(json!({"retryDelay": HOUR_MS}));
    push_to(&tenant, "p", &["a"]);
    assert!(ack(&tenant, &pop(&tenant, "p", 1)[0], "failed"));
    assert_eq!(pop(&tenant, "p", 1), json!([]));
    let delayed = blocker(&tenant);
    send(&tenant, "retry", &delayed).expect(200);
    let second = pop(&tenant, "p", 1)[0].take();
    assert_eq!(send(&tenant, "retry", &delayed).expect(409)["code"], "lease_changed");

    let leased = with(delayed, json!({"leaseId": second["leaseId"]}));
    send(&tenant, "retry", &leased).expect(200);
    let third = pop(&tenant, "p", 1)[0].take();
    send(&tenant, "retry", &leased).expect(409);
    assert!(!ack(&tenant, &second, "completed"));
    assert!(ack(&tenant, &third, "completed"));
}

#[test]
fn invalid_requests_are_rejected() {
    let tenant = Tenant::new();
    for body in [
        json!({}),
        json!({"partitionId": "Default", "offset": 0}),
        json!({"partitionId": "1", "offset": -1}),
        json!({"partitionId": "1", "offset": 0, "leaseId": "x"}),
    ] {
        for operation in ["skip", "retry"] {
            assert_eq!(send(&tenant, operation, &body).expect(400)["code"], "bad_request");
        }
    }
    tenant.request("GET", &format!("{GROUP}/seek-preview"), "").expect(400);
    tenant.request("GET", "consumer-groups?sort=lag", "").expect(400);
}

#[test]
fn seek_preview_counts_both_directions() {
    let tenant = Tenant::new();
    push_to(&tenant, "done", &["a", "b", "c"]);
    assert!(ack(&tenant, &pop(&tenant, "done", 3)[2], "completed"));
    push_to(&tenant, "new", &["d", "e"]);
    for (query, repeated, skipped) in [
        ("offset=0", 3, 0),
        ("offset=1", 2, 1),
        ("offset=1&partition=new", 0, 1),
        ("toEnd=true", 0, 2),
        ("timestamp=2000-01-01T00:00:00Z", 3, 0),
        ("timestamp=2999-01-01T00:00:00Z", 0, 2),
    ] {
        let preview = tenant.get(&format!("{GROUP}/seek-preview?{query}"));
        assert_eq!(preview, json!({"repeated": repeated, "skipped": skipped}), "{query}");
    }
    pop(&tenant, "new", 1);
    let preview = tenant.get(&format!("{GROUP}/seek-preview?offset=0"));
    assert_eq!(preview, json!({"repeated": 4, "skipped": 0}), "the leased message is repeated");
}

#[test]
fn conditional_seek_creates_no_group() {
    let tenant = Tenant::new();
    push_to(&tenant, "p", &["a"]);
    let seek = json!({"offset": 0, "mustExist": true});
    assert_eq!(send(&tenant, "seek", &seek).expect(404)["code"], "not_found");
    tenant.request("GET", &format!("{GROUP}/blockers"), "").expect(404);
    send(&tenant, "seek", &json!({"toEnd": true})).expect(200);
    send(&tenant, "seek", &seek).expect(200);
    assert_eq!(column(&pop(&tenant, "p", 1), "data"), ["a"]);
}

#[test]
fn groups_are_sorted_by_state_and_searched_across_pages() {
    let fixture = start(&[("QUEEN_STALL_MS", "1000")]);
    let tenant = Tenant::on(&fixture.broker);
    push_to(&tenant, "p", &["a"]);
    for group in ["a", "b", "Cc"] {
        tenant.pop("q", &format!("consumerGroup={group}&subscriptionMode=all&autoAck=true"));
    }
    assert!(ack(&tenant, &pop(&tenant, "p", 1)[0], "failed"));
    let names = |query: &str| column(&tenant.get(&format!("consumer-groups?{query}")), "name");
    eventually_within(WAIT_TIMEOUT, "the stuck group is first", || {
        tenant.get("consumer-groups?sort=state&limit=1")[0]["state"] == "Stuck"
    });
    assert_eq!(names("sort=state&limit=2&offset=2"), ["a", "b"]);
    assert_eq!(names("search=cC&limit=1"), ["Cc"]);
    assert_eq!(names("search=Q").len(), 4);
    assert!(names("search=%25").is_empty());
}
