//! Cleanup of idle partitions (`PARTITION_CLEANUP_DAYS`).

use serde_json::{Value, json};

use crate::durable::fixture::{WAIT_TIMEOUT, durable_broker, wait_until_connected};
use crate::support::{Broker, Client, Database, eventually_within, unique};

fn start(database: &Database) -> Broker {
    let builder = durable_broker(database).set("RETENTION_INTERVAL", 100);
    let broker = builder.set("PARTITION_CLEANUP_DAYS", 1).start();
    wait_until_connected(&broker);
    broker
}

#[track_caller]
fn push(client: &mut Client, queue: &str, partition: &str) -> Value {
    let item = json!({"queue": queue, "partition": partition, "payload": partition});
    let response = client.post("/api/v1/push", &json!({"items": [item]}));
    response.expect(201)[0]["offset"].clone()
}

/// Consumes all messages and returns their payloads, which are their partition names.
#[track_caller]
fn consume(client: &mut Client, queue: &str) -> Vec<Value> {
    let path = format!(
        "/api/v1/pop/queue/{queue}?consumerGroup=g&subscriptionMode=all&autoAck=true&partitions=9"
    );
    let response = client.get(&path).expect(200);
    let messages = response["messages"].as_array().unwrap().iter();
    messages.map(|message| message["data"].clone()).collect()
}

#[test]
fn idle_partition_is_removed_and_recreated() {
    let database = Database::create();
    let queue = unique("idle");
    let broker = start(&database);
    let mut client = broker.plain_client();
    let options = json!({"retentionEnabled": true, "retentionSeconds": 1});
    let body = json!({"queue": queue, "options": options});
    client.post("/api/v1/configure", &body).expect(200);
    for partition in ["old", "new"] {
        push(&mut client, &queue, partition);
    }
    assert_eq!(consume(&mut client, &queue).len(), 2);
    broker.kill();
    let two_days_us = 2 * 24 * 60 * 60 * 1_000_000_i64;
    database.execute(&format!(
        "UPDATE queen.durable_segment AS aged SET created_us = aged.created_us - {two_days_us}
           FROM queen.durable_partition AS part
           WHERE part.id = aged.partition_id AND part.name = 'old';
         UPDATE queen.durable_cursor SET settled_us = settled_us - {two_days_us}"
    ));
    let broker = start(&database);
    let mut client = broker.plain_client();
    let path = format!("/api/v1/resources/queues/{queue}");
    eventually_within(WAIT_TIMEOUT, "the idle partition is removed", || {
        let detail = client.get(&path).expect(200);
        let partitions = detail["partitions"].as_array().unwrap();
        partitions.len() == 1 && partitions[0]["name"] == "new"
    });
    assert_eq!(push(&mut client, &queue, "old"), 0);
    assert_eq!(push(&mut client, &queue, "new"), 1);
    let mut leased = consume(&mut client, &queue);
    leased.sort_by_key(ToString::to_string);
    assert_eq!(leased, ["new", "old"]);
}
