//! Consumer group listings, cursors and lag.

use serde_json::{Value, json};

use super::queues::find;
use crate::durable::fixture::Queue;
use crate::support::encode;

#[test]
fn group_listing_reports_lag() {
    let queue = Queue::configured(json!({}));
    let group = format!("{}-group", queue.name);
    queue.push("a", &[1, 2]);
    queue.push("b", &[3]);
    let leased = queue.pop(&group, "batch=1");
    let rows = queue.get("consumer-groups").expect(200);
    let row = find(&rows, "name", &group);
    assert_eq!((&row["queueName"], &row["topics"]), (&json!(queue.name), &json!([queue.name])));
    assert_eq!((&row["members"], &row["totalLag"]), (&json!(1), &json!(3)));
    assert_eq!((&row["partitionsWithLag"], &row["state"]), (&json!(2), &json!("Stable")));
    assert_eq!((&row["subscriptionMode"], &row["conflation"]), (&json!("all"), &json!(false)));
    assert!(row["subscriptionCreatedAt"].is_string() && row["maxTimeLag"].is_i64());
    queue.ack(&group, &leased, "completed");
    queue.ack_all(&group);
    let rows = queue.get("consumer-groups").expect(200);
    let row = find(&rows, "name", &group);
    assert_eq!((&row["members"], &row["totalLag"]), (&json!(0), &json!(0)));
    assert_eq!(row["partitionCursors"], 2);
}

#[test]
fn group_detail_lists_cursors() {
    let queue = Queue::configured(json!({}));
    let group = format!("{}-group", queue.name);
    queue.push("Default", &[1, 2]);
    queue.ack_all(&group);
    queue.push("Default", &[3]);
    let path = format!("consumer-groups/{}", encode(&group));
    let detail = queue.get(&path).expect(200);
    let cursors = &detail[&queue.name]["partitions"];
    assert_eq!(cursors.as_array().map(Vec::len), Some(1), "{detail}");
    let cursor = find(cursors, "partition", "Default");
    assert_eq!((&cursor["totalConsumed"], &cursor["offsetLag"]), (&json!(2), &json!(1)));
    assert_eq!((&cursor["workerId"], &cursor["leaseActive"]), (&Value::Null, &json!(false)));
    assert!(cursor["lastConsumedAt"].is_string() && cursor["timeLagSeconds"].is_i64());
    queue.pop(&group, "batch=1");
    let cursor = queue.get(&path).expect(200)[&queue.name]["partitions"][0].clone();
    assert!(cursor["workerId"].is_string() && cursor["leaseActive"] == true, "{cursor}");
    let unknown = queue.get("consumer-groups/unknown").expect(200);
    assert_eq!(unknown, json!({}));
}

#[test]
fn new_group_has_no_cursors() {
    let queue = Queue::configured(json!({}));
    let group = format!("{}-group", queue.name);
    assert!(queue.pop(&group, "batch=1").is_empty());
    let detail = queue.get(&format!("consumer-groups/{}", encode(&group))).expect(200);
    assert_eq!(detail[&queue.name]["partitions"], json!([]));
}

#[test]
fn lagging_uses_snake_case_keys() {
    let queue = Queue::configured(json!({}));
    let group = format!("{}-group", queue.name);
    queue.push("p", &[1, 2]);
    queue.ack(&group, &queue.pop(&group, "batch=1"), "completed");
    let rows = queue.get("consumer-groups/lagging?minLagSeconds=0").expect(200);
    let row = find(&rows, "consumer_group", &group);
    assert_eq!((&row["queue_name"], &row["partition_name"]), (&json!(queue.name), &json!("p")));
    assert_eq!((&row["offset_lag"], &row["worker_id"]), (&json!(1), &Value::Null));
    assert!(row["time_lag_seconds"].is_i64() && row["lag_hours"].is_number());
    assert!(row["partition_id"].is_string() && row["oldest_unconsumed_at"].is_string());
    assert!(row["last_consumed_at"].is_string());
    let lagging = queue.get("consumer-groups/lagging").expect(200);
    let lagging = lagging.as_array().expect("a bare array");
    assert!(
        lagging.iter().all(|row| row["consumer_group"] != *group),
        "minLagSeconds defaults to one hour"
    );
}

#[test]
fn lagging_exceeds_default_page_size() {
    const PARTITIONS: usize = 1_100;
    let queue = Queue::configured(json!({}));
    let item = |partition: usize| json!({"queue": queue.name, "partition": partition.to_string()});
    let items: Vec<Value> = (0..PARTITIONS).map(item).collect();
    queue.post("push", &json!({"items": items})).expect(201);
    let group = format!("{}-group", queue.name);
    assert_eq!(queue.pop(&group, "batch=1").len(), 1);
    let rows = queue.get("consumer-groups/lagging?minLagSeconds=0").expect(200);
    let rows = rows.as_array().expect("a bare array").iter();
    let matching = rows.filter(|row| row["consumer_group"] == *group);
    assert_eq!(matching.count(), PARTITIONS);
}
