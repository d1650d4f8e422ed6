//! Purging a durable queue.

use serde_json::{Value, json};

use crate::durable::fixture::{Fixture, Queue};
use crate::support::eventually;
use crate::tenant::{assert_fields, column};

#[track_caller]
fn purge(queue: &Queue) -> u64 {
    let response = queue.post_raw(&format!("resources/queues/{}/purge", queue.name), "");
    response.expect(200)["purged"].as_u64().unwrap()
}

#[test]
fn no_group_receives_purged_messages() {
    let queue = Queue::configured(json!({"maxSize": 5, "retryLimit": 7}));
    let bystander = Queue::configured(json!({}));
    bystander.push("a", &[1]);
    queue.push("a", &[0]);
    queue.dead_letter_all("done");
    queue.push("a", &[1, 2]);
    queue.push("b", &[3, 4]);
    assert_eq!(queue.ack_all("done"), 4);
    let leased = queue.pop("leasing", "batch=100");
    assert_eq!(purge(&queue), 5);
    assert_eq!(purge(&queue), 0);

    let message = &leased[1];
    let ack = json!({
        "transactionId": message["transactionId"], "partitionId": message["partitionId"],
        "leaseId": message["leaseId"], "status": "failed", "consumerGroup": "leasing",
    });
    assert_eq!(queue.post("ack", &ack).expect(200)[0]["success"], false);
    queue.post(&format!("{}/seek", queue.group_path("done")), &json!({"offset": 0})).expect(200);
    assert_eq!(queue.pop("conflating", "conflation=true"), [Value::Null; 0]);
    // These fit only if the purge has freed the space.
    queue.push("a", &[5, 6, 7, 8]);
    for group in ["done", "leasing", "new"] {
        assert_eq!(queue.pop_numbers(group), [5, 6, 7, 8], "{group}");
    }
    assert_eq!(bystander.pop_numbers("done"), [1]);
    let dead_letters = queue.get(&format!("dlq?queue={}", queue.name)).expect(200);
    assert_eq!(dead_letters["messages"].as_array().unwrap().len(), 1);
    let configured = queue.post("configure", &json!({"queue": queue.name})).expect(200);
    assert_eq!(configured["options"]["retryLimit"], 7);
}

fn listed(queue: &Queue, filter: &str) -> Vec<Value> {
    let listing = queue.get(&format!("messages?queue={}&{filter}", queue.name)).expect(200);
    listing["messages"].as_array().unwrap().clone()
}

fn statuses(queue: &Queue) -> Vec<Value> {
    listed(queue, "").iter().map(|message| message["status"].clone()).collect()
}

fn detail_path(message: &Value) -> String {
    let [partition, id] = ["partitionId", "transactionId"].map(|it| message[it].as_str().unwrap());
    format!("messages/{partition}/{id}")
}

/// Waits for the total, pending, settled and purged messages of a queue with one partition.
#[track_caller]
fn expect_counts(queue: &Queue, expected: [u64; 4]) {
    eventually(&format!("the counts are {expected:?}"), || {
        let detail = queue.get(&format!("resources/queues/{}", queue.name)).expect(200);
        let listing = queue.get(&format!("resources/queues?prefix={}", queue.name)).expect(200);
        [&detail["totals"], &detail["partitions"][0]["stats"], &listing["queues"][0]["messages"]]
            .map(|it| ["total", "pending", "settled", "purged"].map(|state| it[state].as_u64()))
            == [expected.map(Some); 3]
    });
}

#[test]
fn purged_messages_are_neither_listed_nor_settled() {
    let queue = Queue::configured(json!({}));
    queue.push("a", &[0]);
    queue.dead_letter_all("g");
    queue.push("a", &[1]);
    assert_eq!(queue.ack_all("g"), 1);
    queue.push("a", &[2, 3]);
    assert_eq!(statuses(&queue), ["pending", "pending", "settled", "dead_letter"]);
    let before = listed(&queue, "");
    assert_eq!(purge(&queue), 2);

    for filter in ["", "status=settled", "status=expired", "to=2999-01-01T00:00:00Z"] {
        assert_eq!(listed(&queue, filter), [Value::Null; 0], "{filter}");
    }
    for message in &before[..3] {
        queue.get(&detail_path(message)).assert_error(404, "not_found");
    }
    let dead_letter = queue.get(&detail_path(&before[3])).expect(200);
    assert_eq!(dead_letter["status"], "dead_letter");
    assert_eq!(dead_letter["payload"], before[3]["payload"]);
    assert_eq!(dead_letter["consumerGroups"], json!([]));
    expect_counts(&queue, [4, 0, 0, 4]);

    queue.push("a", &[4, 5]);
    queue.post(&format!("{}/seek", queue.group_path("g")), &json!({"offset": 0})).expect(200);
    assert_eq!(statuses(&queue), ["pending", "pending"]);
    expect_counts(&queue, [6, 2, 0, 4]);
    assert_eq!([queue.ack_all("g"), queue.ack_all("new")], [2, 2]);
    assert_eq!(statuses(&queue), ["settled", "settled"]);
    expect_counts(&queue, [6, 0, 2, 4]);

    assert_eq!(purge(&queue), 0);
    assert_eq!(statuses(&queue), [Value::Null; 0]);
    expect_counts(&queue, [6, 0, 0, 6]);
}

#[test]
fn later_expiry_is_distinct_from_a_purge() {
    let queue = Queue::configured(json!({"onExpired": "drop"}));
    queue.push("a", &[0, 1]);
    assert_eq!(purge(&queue), 2);
    let item =
        |ttl_ms| json!({"queue": queue.name, "partition": "a", "payload": 1, "ttlMs": ttl_ms});
    queue.post("push", &json!({"items": [item(3_600_000), item(1), item(3_600_000)]})).expect(201);
    eventually("one message expires", || statuses(&queue) == ["pending", "expired", "pending"]);
    expect_counts(&queue, [5, 2, 1, 2]);
}

#[test]
fn no_read_returns_a_purged_payload() {
    let queue = Queue::configured(json!({}));
    queue.push("a", &[0, 1]);
    let message = &queue.pop("g", "batch=1")[0];
    let trace = json!({
        "transactionId": message["transactionId"], "partitionId": message["partitionId"],
        "consumerGroup": "g", "traceNames": [queue.name], "data": {},
    });
    queue.post("traces", &trace).expect(201);
    let traced = || {
        let found = queue.get(&format!("traces/by-name/{}", queue.name)).expect(200);
        found["traces"][0]["message_payload"].clone()
    };
    assert_eq!(traced(), 0);
    purge(&queue);
    queue.push("a", &[2]);

    let read = |path, entry: Value| {
        queue.post(path, &json!({"entries": [entry]})).expect(200)["entries"][0].take()
    };
    let fetch =
        |offset| read("fetch", json!({"queue": queue.name, "partition": "a", "offset": offset}));
    for offset in [0, 1] {
        let expected = json!({"records": [], "logStartOffset": 2, "error": "OFFSET_OUT_OF_RANGE"});
        assert_fields(&fetch(offset), expected);
    }
    assert_fields(&fetch(2), json!({"records": [{"payload": 2}]}));
    let changed = read("partitions/changed", json!({"queue": queue.name}));
    assert_fields(&changed, json!({"partitions": [{"logStart": 2, "lastOffset": 2}]}));
    assert_eq!(traced(), Value::Null);
}

#[test]
fn rewound_group_cannot_show_or_dead_letter_a_purged_message() {
    let queue = Queue::configured(json!({}));
    queue.push("a", &[0, 1]);
    let leased = queue.pop("g", "batch=2");
    purge(&queue);
    queue.push("a", &[2]);
    let group = queue.group_path("g");
    queue.post(&format!("{group}/seek"), &json!({"offset": 0})).expect(200);
    assert_eq!(queue.get(&group).expect(200)["blocking"]["data"], 2);
    let ack = json!({
        "transactionId": "0", "partitionId": leased[0]["partitionId"], "consumerGroup": "g",
        "status": "dlq",
    });
    queue.post("ack", &ack).expect(200);
    queue
        .post(
            &format!("{group}/skip"),
            &json!({"partitionId": leased[0]["partitionId"], "offset": 0}),
        )
        .expect(409);
    queue.post("configure", &json!({"queue": queue.name, "options": {"ttlMs": 1}})).expect(200);
    let dead_letters = || {
        let listing = queue.get(&format!("dlq?queue={}", queue.name)).expect(200);
        column(&listing["messages"], "data")
    };
    eventually("the new message expires", || !dead_letters().is_empty());
    assert_eq!(dead_letters(), [2]);
}

#[test]
fn purged_messages_are_deleted_after_the_dedup_window() {
    let fixture = Fixture::shared();
    let queue = Queue::on(fixture.clone(), json!({}));
    let push = |id: &str| {
        let item =
            json!({"queue": queue.name, "partition": "a", "payload": 9, "transactionId": id});
        queue.post("push", &json!({"items": [item]})).expect(201)[0].take()
    };
    let sql = format!(
        "SELECT count(*) FROM queen.durable_segment JOIN queen.durable_partition AS part ON part.id = partition_id
         JOIN queen.durable_queue AS owner ON owner.id = queue_id WHERE owner.name = '{}'
         AND payload <> ''",
        queue.name
    );
    let payloads = || fixture.database.client().query_one(&sql, &[]).unwrap().get::<_, i64>(0);
    queue.push("a", &[0]);
    queue.push("a", &[1]);
    assert_eq!(purge(&queue), 2);
    assert_eq!(push("0")["status"], "duplicate");
    assert_eq!(payloads(), 2);

    let options = json!({"dedupWindowSeconds": 0});
    queue.post("configure", &json!({"queue": queue.name, "options": options})).expect(200);
    eventually("the payloads are deleted", || payloads() == 0);
    expect_counts(&queue, [0, 0, 0, 0]);
    assert_fields(&push("0"), json!({"status": "queued", "offset": 2}));
    assert_eq!(queue.pop_numbers("late"), [9]);
    let detail = queue.get(&format!("resources/queues/{}", queue.name)).expect(200);
    assert!(detail["partitions"][0]["oldestMessage"].is_string(), "{detail}");
}

#[test]
fn concurrent_pushes_are_either_purged_or_delivered() {
    let queue = Queue::configured(json!({}));
    let mut purged = 0;
    std::thread::scope(|scope| {
        let producer = scope.spawn(|| {
            (0..40).for_each(|number| queue.push(&(number % 5).to_string(), &[number]));
        });
        while !producer.is_finished() && purged < 20 {
            purged += purge(&queue);
        }
    });
    assert_eq!(queue.pop_numbers("late"), Vec::from_iter(purged..40));
}

#[test]
fn rejects_filters_and_unknown_queues() {
    let queue = Queue::configured(json!({}));
    queue.push("a", &[1]);
    let path = format!("resources/queues/{}/purge", queue.name);
    queue.post(&path, &json!({"partition": "b"})).expect(400);
    queue.post(&format!("{path}?partition=b"), &json!({})).expect(400);
    queue.post("resources/queues/missing/purge", &json!({})).assert_error(404, "not_found");
    assert_eq!(queue.post(&path, &json!({})).expect(200)["purged"], 1);
}
