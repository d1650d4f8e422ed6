//! Pop options (minimum wait, autopilot, start position, namespaces) and size limits.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::durable::fixture::{Queue, durable_broker, wait_until_connected};
use crate::support::{Client, Database, encode, unique};

#[test]
fn long_poll_honours_min_pop_wait_time() {
    let queue = Queue::configured(json!({"minPopWaitTime": 400}));
    queue.push("p", &[1]);
    let started = Instant::now();
    // This timeout is longer than the client's.
    assert_eq!(queue.pop("g", "batch=10&wait=true&timeout=60000").len(), 1);
    assert!(started.elapsed() >= Duration::from_millis(400));
}

#[test]
fn commit_on_delivery_is_an_alias_of_auto_ack() {
    let queue = Queue::configured(json!({}));
    queue.push("p", &[1, 2]);
    for number in [1, 2] {
        let message = &queue.pop("g", "batch=1&commitOnDelivery=true")[0];
        assert_eq!((&message["data"], &message["leaseId"]), (&json!(number), &json!("")));
    }
}

#[test]
fn autopilot_reports_its_limits() {
    let queue = Queue::configured(json!({}));
    let chosen = |number: u64, query: &str| {
        queue.push("p", &[number]);
        let path = format!("pop/queue/{}?autoAck=true{query}", encode(&queue.name));
        queue.get(&path).expect(200).get("autopilot").cloned()
    };
    for (number, query, batch) in [(1, "", 200), (2, "&batch=7", 7)] {
        let expected = json!({"partitions": 64, "batch": batch});
        let query = format!("&autopilot=true{query}");
        assert_eq!(chosen(number, &query), Some(expected));
    }
    assert_eq!(chosen(3, ""), None);
}

#[test]
fn new_group_starts_at_the_oldest_message_unless_configured() {
    let database = Database::create();
    let queue = unique("start");
    let pop = |client: &mut Client, query: &str| {
        client.get(&format!("/api/v1/pop/queue/{queue}?consumerGroup={query}")).status
    };
    let broker = durable_broker(&database).set("DEFAULT_SUBSCRIPTION_MODE", "new").start();
    wait_until_connected(&broker);
    let mut client = broker.plain_client();
    client.post("/api/v1/push", &json!({"items": [{"queue": queue, "payload": 1}]})).expect(201);
    assert_eq!(pop(&mut client, "existing"), 204);
    assert_eq!(pop(&mut client, "all&subscriptionMode=all"), 200);
    drop(broker);

    let broker = durable_broker(&database).start();
    wait_until_connected(&broker);
    let mut client = broker.plain_client();
    assert_eq!(pop(&mut client, "default"), 200);
    assert_eq!(pop(&mut client, "new&subscriptionMode=new"), 204);
    assert_eq!(pop(&mut client, "existing"), 204, "a group keeps its cursors");
}

#[test]
fn oversized_push_is_permanent_and_has_no_retry_after() {
    let queue = Queue::configured(json!({"maxSize": 3}));
    let push = |ids: &[&str]| {
        let item = |id: &&str| json!({"queue": queue.name, "transactionId": id, "payload": 1});
        let items: Vec<Value> = ids.iter().map(item).collect();
        queue.post("push", &json!({"items": items}))
    };
    let oversized = push(&["1", "2", "3", "4"]);
    assert_eq!((oversized.status, oversized.header("retry-after")), (429, None));
    let body = oversized.json();
    assert_eq!((&body["code"], &body["permanent"]), (&json!("queue_full"), &json!(true)));
    let text = body["error"].as_str().unwrap();
    assert!(text.contains("it can never fit and must not be retried"), "{text}");
    push(&["1", "2"]).expect(201);
    let full = push(&["3", "4"]);
    assert_eq!((full.status, full.header("retry-after")), (429, Some("1")));
    let text = full.json()["error"].to_string();
    assert!(text.contains("retry after messages are consumed"), "{text}");
    assert_eq!(full.json().get("permanent"), None);

    for (count, permanent) in [(4, json!(true)), (2, Value::Null)] {
        let items = vec![json!({"queue": queue.name, "payload": 1}); count];
        let request = json!({"operations": [{"type": "push", "items": items}]});
        let body = queue.post("transaction", &request).expect(429);
        assert_eq!([&body["code"], &body["reason"]], ["queue_full"; 2]);
        assert_eq!(body["permanent"], permanent);
    }
}

#[test]
fn fetch_rejects_zero_max_bytes() {
    let queue = Queue::configured(json!({}));
    let entry = |bytes: u64| json!({"queue": queue.name, "offset": 0, "maxBytes": bytes});
    for body in
        [json!({"entries": [entry(1), entry(0)]}), json!({"entries": [entry(1)], "maxBytes": 0})]
    {
        let rejected = queue.post("fetch", &body).expect(400);
        assert_eq!(rejected["code"], "bad_request");
        let text = rejected["error"].as_str().unwrap();
        assert!(text.contains("maxBytes must be at least 1"), "{text}");
    }
}

#[test]
fn namespace_pop_sees_new_queues_from_the_start() {
    let queue = Queue::configured(json!({}));
    let namespace = queue.name.replace('.', "-");
    let push = |task: &str| {
        let item = json!({"queue": format!("{namespace}.{task}"), "payload": task});
        queue.post("push", &json!({"items": [item]})).expect(201);
    };
    let path = format!("pop?namespace={namespace}&consumerGroup=g&subscriptionMode=new");
    let pop = || queue.get(&format!("{path}&autoAck=true"));
    push("before");
    assert_eq!(pop().status, 204);
    push("between");
    assert_eq!(pop().expect(200)["messages"][0]["data"], "between");
    // Deleting the group from one queue restarts it at that queue's end and affects no other.
    push("later");
    queue.delete(&format!("consumer-groups/g/queues/{namespace}.between")).expect(200);
    assert_eq!(pop().expect(200)["messages"][0]["data"], "later");
    assert_eq!(pop().status, 204);
}

#[test]
fn transaction_acks_free_capacity_for_its_pushes() {
    let queue = Queue::configured(json!({"maxSize": 2}));
    queue.push("p", &[1, 2]);
    let leased = &queue.pop("g", "batch=1")[0];
    let transaction = |pushes: usize| {
        let ack = json!({
            "type": "ack", "consumerGroup": "g", "transactionId": "1",
            "partitionId": leased["partitionId"], "leaseId": leased["leaseId"],
        });
        let push = json!({"type": "push", "items": vec![json!({"queue": queue.name}); pushes]});
        queue.post("transaction", &json!({"operations": [ack, push]}))
    };
    assert_eq!(transaction(2).expect(429)["code"], "queue_full");
    assert_eq!(transaction(1).expect(200)["success"], true);
    assert_eq!(transaction(1).expect(200)["reason"], "rejected_ack");
}
