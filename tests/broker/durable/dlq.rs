//! Replay and deletion of dead letters.

use serde_json::{Value, json};

use crate::durable::fixture::{Queue, WAIT_TIMEOUT, address};
use crate::support::{encode, eventually_within};
use crate::tenant::{OMITTED, Tenant, assert_fields, column, numbered, push};

/// Creates a queue in which group `g` has dead-lettered these messages.
fn queue_with_dead_letters(numbers: &[u64]) -> (Queue, Vec<Value>) {
    let queue = Queue::configured(json!({}));
    queue.push("p", numbers);
    let dead_letters = queue.dead_letter_all("g");
    assert_eq!(dead_letters.len(), numbers.len());
    (queue, dead_letters)
}

#[test]
fn replay_appends_to_the_original_partition() {
    let (queue, dead_letters) = queue_with_dead_letters(&[7, 8]);
    let path = format!("messages/{}/retry", address(&dead_letters[0]));
    let response = queue.post_raw(&path, "").expect(200);
    assert_eq!((&response["success"], &response["result"]), (&json!(true), &json!("moved")));
    assert_eq!((&response["queue"], &response["partition"]), (&json!(queue.name), &json!("p")));
    assert_eq!(response["consumerGroup"], "g");
    assert_eq!(response["originalTransactionId"], "7");
    assert_eq!(response["dlqRowRemoved"], true);
    let id = response["dlqId"].as_str().unwrap().to_owned();
    let replayed = &response["replayedAs"];
    assert_eq!(replayed["transaction_id"], format!("dlq:{id}"));
    assert_eq!((&replayed["status"], &replayed["offset"]), (&json!("queued"), &json!(2)));
    let messages = queue.pop("g", "batch=10");
    assert_eq!((messages.len(), &messages[0]["data"]), (1, &json!(7)));
    assert_eq!(messages[0]["id"], replayed["message_id"]);
    assert_eq!(messages[0]["transactionId"], replayed["transaction_id"]);
    // The replay removed the dead letter.
    let again = queue.post_raw(&path, "").expect(404);
    assert_eq!((&again["error"], &again["success"]), (&json!("Message not found"), &json!(false)));
    assert_eq!(again["transactionId"], "7");
    let by_id = queue.post(&format!("dlq/{id}/replay"), &json!({})).expect(404);
    assert_eq!((&by_id["result"], &by_id["dlqId"]), (&json!("gone"), &json!(id)));
}

#[test]
fn replay_can_target_another_queue() {
    let (queue, dead_letters) = queue_with_dead_letters(&[7]);
    let other = Queue::configured(json!({}));
    let listed = queue.get(&format!("dlq?queue={}", encode(&queue.name)));
    let listed = listed.expect(200)["messages"][0].clone();
    assert_eq!(listed["transactionId"], dead_letters[0]["transactionId"]);
    let id = listed["id"].as_str().unwrap();
    let body = json!({"queue": other.name, "partition": "q/1"});
    let response = queue.post(&format!("dlq/{id}/replay"), &body).expect(200);
    assert_eq!((&response["queue"], &response["partition"]), (&json!(other.name), &json!("q/1")));
    let messages = other.pop("h", "batch=10");
    assert_eq!((messages.len(), &messages[0]["partition"]), (1, &json!("q/1")));
}

#[test]
fn unknown_dead_letter_is_not_found() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &[1]);
    let live = queue.pop("g", "batch=1");
    let unknown = "00000000-0000-0000-0000-000000000000/1".to_owned();
    for address in [address(&live[0]), unknown, "99999999999999999999/1".to_owned()] {
        let response = queue.delete(&format!("messages/{address}")).expect(404);
        assert_eq!(
            (&response["error"], &response["code"]),
            (&json!("Message not found"), &json!("not_found"))
        );
        queue.post_raw(&format!("messages/{address}/retry"), "").expect(404);
    }
    for id in ["0", "x", "-1", "9223372036854775807", "9223372036854775808"] {
        queue.post(&format!("dlq/{id}/replay"), &json!({})).expect(404);
    }
    queue.ack("g", &live, "completed");
}

#[test]
fn delete_removes_the_dead_letter() {
    let (queue, dead_letters) = queue_with_dead_letters(&[7]);
    let path = format!("messages/{}", address(&dead_letters[0]));
    let response = queue.delete(&path).expect(200);
    assert_eq!((&response["success"], &response["transactionId"]), (&json!(true), &json!("7")));
    assert_eq!(response["partitionId"], dead_letters[0]["partitionId"]);
    queue.delete(&path).expect(404);
    queue.post_raw(&format!("{path}/retry"), "").expect(404);
}

#[test]
fn bulk_replay_and_delete_apply_filters() {
    let (queue, _) = queue_with_dead_letters(&[1, 2, 3, 4]);
    queue.push("p", &[5]);
    assert_eq!(queue.dead_letter_all("other").len(), 5);
    let body = json!({"queue": queue.name, "consumerGroup": "g", "to": "1970-01-01"});
    let none = queue.post("dlq/replay", &body).expect(200);
    assert_eq!(
        none,
        json!({
            "success": true, "replayed": 0, "moved": 0, "duplicates": 0, "unreadable": 0,
            "orphaned": 0, "more": false,
        })
    );
    let body =
        json!({"queue": queue.name, "consumerGroup": "g", "from": "1970-01-01", "partition": "p"});
    let all = queue.post("dlq/replay", &body).expect(200);
    assert_eq!((&all["moved"], &all["more"]), (&json!(4), &json!(false)));
    assert_eq!(queue.pop_numbers("g"), [1, 2, 3, 4, 5]);
    let path = format!("dlq?queue={}", encode(&queue.name));
    let deleted = queue.delete(&path).expect(200);
    assert_eq!(deleted, json!({"success": true, "deleted": 5, "more": false}));
    let deleted = queue.delete(&path).expect(200);
    assert_eq!(deleted["deleted"], 0);
}

#[test]
fn empty_or_invalid_filters_are_rejected() {
    let (queue, dead_letters) = queue_with_dead_letters(&[1]);
    for query in ["", "?queue=", "?all=no", "?from=yesterday", "?queue=%01", "?all=maybe"] {
        queue.delete(&format!("dlq{query}")).assert_error(400, "bad_request");
    }
    for body in ["", "[]", "{}", "{\"all\":false}", "{\"queue\":5}", "{\"to\":\"soon\"}"] {
        queue.post_raw("dlq/replay", body).assert_error(400, "bad_request");
    }
    for body in ["[]", "{\"queue\":\"\"}", "{\"queue\":5}", "{\"partition\":\"\\u0001\"}"] {
        queue.post_raw("dlq/0/replay", body).assert_error(400, "bad_request");
    }
    queue.delete(&format!("messages/{}", address(&dead_letters[0]))).expect(200);
}

#[test]
fn ack_batch_dead_letters_several_messages() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &[1, 2, 3, 4]);
    let leased = queue.pop("g", "batch=10");
    let acks: Vec<Value> = [("dlq", 0), ("completed", 1), ("dlq", 2)]
        .iter()
        .map(|&(status, index)| {
            json!({
                "transactionId": leased[index]["transactionId"], "status": status,
                "partitionId": leased[index]["partitionId"], "leaseId": leased[index]["leaseId"],
            })
        })
        .collect();
    let body = json!({"acknowledgments": acks, "consumerGroup": "g"});
    let outcomes = queue.post("ack/batch", &body).expect(200);
    for (index, dead) in [(0, true), (1, false), (2, true)] {
        let outcome = &outcomes[index];
        assert_eq!((&outcome["success"], &outcome["dlq"]), (&json!(true), &json!(dead)));
    }
    let dead_letters = queue.get(&format!("dlq?queue={}", encode(&queue.name))).expect(200);
    assert_eq!(dead_letters["total"], 2);
    assert_eq!(queue.pop_numbers("g"), [4]);
}

#[test]
fn queue_deletion_removes_dead_letters() {
    let (queue, dead_letters) = queue_with_dead_letters(&[1]);
    queue.delete(&format!("resources/queues/{}", encode(&queue.name))).expect(200);
    queue.post_raw(&format!("messages/{}/retry", address(&dead_letters[0])), "").expect(404);
}

#[test]
fn truncated_diagnostic_text_is_accepted() {
    let queue = Queue::configured(json!({}));
    let item = json!({"queue": queue.name, "transactionId": "t", "payload": 1});
    queue.post("push", &json!({"items": [item]})).expect(201);
    let get = |path: &str| queue.client().get(&format!("/api/v1/{path}{}", queue.name)).expect(200);
    let message =
        format!(r#""transactionId":"t","partitionId":{}"#, get("pop/queue/")["partitionId"]);
    let text = r#""\ude00 \ud83d\ude00 \ud83d\n cut \ud83d""#;
    queue.post_raw("traces", &format!(r#"{{{message},"data":{text}}}"#)).expect(201);
    let acks = format!(r#"{{"acknowledgments":[{{{message},"status":"dlq","error":{text}}}]}}"#);
    queue.post_raw("ack/batch", &acks).expect(200);
    assert_eq!(
        get("dlq?queue=")["messages"][0]["errorMessage"],
        "\u{fffd} \u{1f600} \u{fffd}\n cut \u{fffd}"
    );
}

#[test]
fn bulk_replay_delivers_each_message_once_to_each_group() {
    let queue = Queue::configured(json!({"dedupWindowSeconds": 0}));
    let groups = ["a", "b", "c"];
    for group in groups {
        queue.pop(group, "");
    }
    // Their dead letters need two requests, and the first ends among those of one message.
    let item = |number| json!({"queue": queue.name, "transactionId": "same", "payload": number, "ttlMs": 1});
    queue.post("push", &json!({"items": Vec::from_iter((0..340).map(item))})).expect(201);
    let total =
        || queue.get(&format!("dlq?queue={}", encode(&queue.name))).expect(200)["total"].take();
    eventually_within(WAIT_TIMEOUT, "all messages expire", || total() == 1_020);
    for (moved, more) in [(1_000, true), (20, false)] {
        let response = queue.post("dlq/replay", &json!({"queue": queue.name})).expect(200);
        let expected = json!({
            "success": true, "replayed": moved, "moved": moved, "duplicates": 0,
            "unreadable": 0, "orphaned": 0, "more": more,
        });
        assert_eq!(response, expected);
    }
    assert_eq!(total(), 0);
    for group in groups {
        let messages = [(); 3].map(|()| queue.pop(group, "batch=2000&autoAck=true")).concat();
        let numbers = Vec::from_iter(messages.iter().map(|message| message["data"].clone()));
        assert_eq!(numbers, Vec::from_iter(0..340));
    }
}

/// Gives a queue `count` dead letters, and then the options.
fn fill_with_dead_letters(tenant: &Tenant, queue: &str, count: usize, options: Value) {
    let item = |id: &str| json!({"queue": queue, "payload": id, "transactionId": id});
    tenant.post("push", json!({"items": numbered(count, item)})).expect(201);
    let messages = tenant.pop(queue, "batch=10000");
    let acks = messages.as_array().unwrap().iter().map(|message| {
        let (id, partition_id) = (&message["transactionId"], &message["partitionId"]);
        json!({"transactionId": id, "partitionId": partition_id, "status": "dlq"})
    });
    tenant.post("ack/batch", json!({"acknowledgments": Value::from_iter(acks)})).expect(200);
    tenant.post("configure", json!({"queue": queue, "options": options})).expect(200);
}

#[track_caller]
fn assert_nothing_fits(tenant: &Tenant, filter: &Value) {
    let response = tenant.post("dlq/replay", filter).expect(429);
    assert_fields(&response, json!({"code": "queue_full", "permanent": OMITTED}));
}

#[test]
fn bulk_replay_moves_what_fits_and_evicts_nothing() {
    for overflow in ["reject", "dropOldest"] {
        let tenant = Tenant::new();
        fill_with_dead_letters(&tenant, "q", 6, json!({"maxSize": 5, "overflow": overflow}));
        let filter = json!({"queue": "q"});
        let replay = || tenant.post("dlq/replay", &filter).expect(200);
        let consume = || column(&tenant.pop("q", "autoAck=true&batch=10"), "data");
        assert_fields(&replay(), json!({"replayed": 5, "more": true}));
        assert_nothing_fits(&tenant, &filter);
        assert_eq!(consume(), ["k00000", "k00001", "k00002", "k00003", "k00004"]);
        assert_fields(&replay(), json!({"replayed": 1, "more": false}));
        assert_eq!(consume(), ["k00005"]);
    }
}

#[test]
fn full_queue_does_not_block_the_replay_of_others() {
    let tenant = Tenant::new();
    // The oldest dead letters fill more than a page.
    fill_with_dead_letters(&tenant, "large", 1_100, json!({"maxSize": 1}));
    fill_with_dead_letters(&tenant, "small", 2, json!({"maxSize": 1}));
    fill_with_dead_letters(&tenant, "unlimited", 3, json!({}));
    for queue in ["large", "small"] {
        tenant.post("push", push(queue, "fills it")).expect(201);
    }
    let all = json!({"all": true});
    let response = tenant.post("dlq/replay", &all).expect(200);
    assert_fields(&response, json!({"replayed": 3, "more": true}));
    assert_nothing_fits(&tenant, &all);
    assert_eq!(tenant.get("dlq?limit=1")["total"], 1_102);
}
