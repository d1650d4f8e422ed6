//! Consumer group administration: delete, seek and subscription time.

use std::thread;

use serde_json::{Value, json};

use crate::durable::fixture::{Fixture, Queue};
use crate::support::{encode, eventually, unique};

#[test]
fn long_polls_are_counted_and_startup_is_not_degraded() {
    let queue = Queue::configured(json!({}));
    let path = format!("/api/v1/pop/queue/{}?wait=true&timeout=30000", encode(&queue.name));
    let mut client = queue.client();
    client.send("GET", &path, None);
    let broker = &Fixture::shared().broker;
    let waiting = || broker.sample("queen_parked_long_polls{queue=\"*\"}");
    eventually("the pop is parked", || waiting() >= 1.0);
    queue.push("p", &[1]);
    assert_eq!(client.read().expect(200)["messages"][0]["data"], 1);
    let output = broker.output();
    assert!(!output.contains("degraded"), "{output}");
}

#[test]
fn deleted_group_starts_over() {
    for delete_metadata in [true, false] {
        let queue = Queue::configured(json!({}));
        let group = unique("g/1");
        queue.push("a", &[1, 2]);
        queue.push("b", &[3]);
        assert_eq!(queue.ack_all(&group), 3);
        assert!(queue.pop_numbers(&group).is_empty());
        let path = format!("{}?deleteMetadata={delete_metadata}", queue.group_path(&group));
        let response = queue.delete(&path).expect(200);
        assert_eq!(
            response,
            json!({
                "success": true, "consumerGroup": group, "queueName": queue.name,
                "deletedPartitions": 2, "metadataDeleted": delete_metadata,
                "deleted": delete_metadata,
            })
        );
        assert_eq!(queue.pop_numbers(&group), [1, 2, 3]);
    }
}

#[test]
fn group_is_deleted_from_all_queues() {
    let (one, other) = (Queue::configured(json!({})), Queue::configured(json!({})));
    let group = unique("everywhere");
    for queue in [&one, &other] {
        queue.push("a", &[1]);
        assert_eq!(queue.ack_all(&group), 1);
    }
    let path = format!("consumer-groups/{}", encode(&group));
    let response = one.delete(&path).expect(200);
    assert_eq!(
        (&response["deletedPartitions"], &response["metadataDeleted"]),
        (&json!(2), &json!(true))
    );
    assert_eq!(one.pop_numbers(&group), [1]);
    assert_eq!(other.pop_numbers(&group), [1]);
    let unknown = one.delete(&format!("consumer-groups/{}", unique("unknown"))).expect(200);
    assert_eq!((&unknown["success"], &unknown["deletedPartitions"]), (&json!(true), &json!(0)));
}

#[track_caller]
fn seek(queue: &Queue, group: &str, body: &Value) -> Value {
    let path = format!("{}/seek", queue.group_path(group));
    queue.post(&path, body).expect(200)
}

#[test]
fn seek_by_timestamp_offset_and_end() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &[0, 1, 2, 3]);
    assert_eq!(queue.ack_all("g"), 4);
    let response = seek(&queue, "g", &json!({"timestamp": "1970-01-01T00:00:00Z"}));
    assert_eq!(
        response,
        json!({
            "success": true, "consumerGroup": "g", "queueName": queue.name, "seekToEnd": false,
            "targetTimestamp": "1970-01-01T00:00:00Z", "partitionsUpdated": 1,
        })
    );
    // This pop takes a lease, which the next seek releases.
    assert_eq!(queue.pop_numbers("g"), [0, 1, 2, 3]);
    assert!(queue.pop_numbers("g").is_empty());
    seek(&queue, "g", &json!({"offset": 2}));
    assert_eq!(queue.pop_numbers("g"), [2, 3]);
    seek(&queue, "g", &json!({"offset": 99}));
    assert!(queue.pop_numbers("g").is_empty());
    let response = seek(&queue, "g", &json!({"toEnd": true}));
    assert_eq!(
        (&response["seekToEnd"], &response["targetTimestamp"]),
        (&json!(true), &Value::Null)
    );
    assert!(queue.pop_numbers("g").is_empty());
    queue.push("p", &[4]);
    assert_eq!(queue.pop_numbers("g"), [4]);
    // Seeking registers an unknown group.
    seek(&queue, "new", &json!({"offset": 3}));
    assert_eq!(queue.pop_numbers("new"), [3, 4]);
}

#[test]
fn partition_seek_leaves_other_partitions() {
    let queue = Queue::configured(json!({}));
    queue.push("a/1", &[1, 2]);
    queue.push("b", &[3, 4]);
    assert_eq!(queue.ack_all("g"), 4);
    let path = format!("{}/partitions/a%2F1/seek", queue.group_path("g"));
    let response = queue.post(&path, &json!({"offset": 0})).expect(200);
    assert_eq!((&response["partitionName"], &response["updated"]), (&json!("a/1"), &json!(true)));
    assert_eq!(queue.pop_numbers("g"), [1, 2]);
    for body in ["", "{}"] {
        assert_eq!(queue.post_raw(&path, body).expect(400)["code"], "bad_request");
    }
    assert_eq!(queue.post(&path, &json!({"toEnd": true})).expect(200)["seekToEnd"], true);
    assert!(queue.pop_numbers("g").is_empty());
    let missing = queue.group_path("g") + "/partitions/x/seek";
    let response = queue.post(&missing, &json!({"toEnd": true})).expect(404);
    assert_eq!((&response["success"], &response["updated"]), (&json!(false), &json!(false)));
}

#[test]
fn seek_wakes_a_long_poll() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &[1]);
    assert_eq!(queue.ack_all("g"), 1);
    thread::scope(|scope| {
        // This timeout is longer than the client's.
        let waiting = scope.spawn(|| queue.pop("g", "batch=1&wait=true&timeout=60000"));
        // The pop must get the message whether or not it has parked yet.
        seek(&queue, "g", &json!({"offset": 0}));
        assert_eq!(waiting.join().unwrap().len(), 1);
    });
}

#[test]
fn invalid_seeks_change_nothing() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &[1]);
    assert_eq!(queue.ack_all("g"), 1);
    let path = format!("{}/seek", queue.group_path("g"));
    for body in [
        "",
        "{}",
        "[]",
        "{\"position\":\"earliest\"}",
        "{\"toEnd\":false}",
        "{\"toEnd\":\"yes\"}",
        "{\"offset\":-1}",
        "{\"offset\":0,\"toEnd\":true}",
        "{\"timestamp\":\"yesterday\"}",
        "{\"timestamp\":0}",
    ] {
        queue.post_raw(&path, body).assert_error(400, "bad_request");
    }
    assert!(queue.pop_numbers("g").is_empty());
    let empty = Queue::configured(json!({}));
    for name in [&*empty.name, "no such queue"] {
        let path = format!("consumer-groups/g/queues/{}/seek", encode(name));
        let response = queue.post(&path, &json!({"toEnd": true})).expect(404);
        assert_eq!(response["error"], "Queue not found or has no partitions");
        assert_eq!((&response["success"], &response["queueName"]), (&json!(false), &json!(name)));
    }
    let long = format!("consumer-groups/{}/queues/q/seek", "x".repeat(513));
    queue.post(&long, &json!({"toEnd": true})).assert_error(400, "name_too_long");
    let path = format!("{}?deleteMetadata=maybe", queue.group_path("g"));
    queue.delete(&path).assert_error(400, "bad_request");
}

#[test]
fn subscription_update_keeps_the_cursors() {
    let queue = Queue::configured(json!({}));
    let group = unique("subscribed");
    queue.push("p", &[1]);
    assert_eq!(queue.ack_all(&group), 1);
    let path = format!("consumer-groups/{}/subscription", encode(&group));
    let time = "2026-01-31T12:00:00.123456+01:00";
    let response = queue.post(&path, &json!({"subscriptionTimestamp": time})).expect(200);
    assert_eq!(
        response,
        json!({"success": true, "consumerGroup": group, "newTimestamp": time, "rowsUpdated": 1})
    );
    assert!(queue.pop_numbers(&group).is_empty());
    for body in ["", "{}", "{\"subscriptionTimestamp\":5}", "{\"subscriptionTimestamp\":\"soon\"}"]
    {
        queue.post_raw(&path, body).assert_error(400, "bad_request");
    }
}
