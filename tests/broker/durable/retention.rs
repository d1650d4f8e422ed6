//! Message expiry (`maxWaitTimeSeconds`) and retention of consumed messages.

use serde_json::{Value, json};

use crate::durable::fixture::{Queue, WAIT_TIMEOUT, durable_broker, wait_until_connected};
use crate::support::{Database, Server, encode, eventually_within};

/// Returns the sorted `(transaction id, error)` pairs in the queue's DLQ.
fn dead_letters(queue: &Queue) -> Vec<(String, String)> {
    let listed = queue.get(&format!("dlq?queue={}", encode(&queue.name))).expect(200);
    let messages = listed["messages"].as_array().unwrap();
    let text = |message: &Value, key: &str| message[key].as_str().unwrap().to_owned();
    let mut dead_letters: Vec<(String, String)> = messages
        .iter()
        .map(|message| (text(message, "transactionId"), text(message, "errorMessage")))
        .collect();
    dead_letters.sort();
    dead_letters
}

/// Returns the sorted transaction ids of the stored messages.
fn listed(queue: &Queue) -> Vec<String> {
    let listed =
        queue.get(&format!("messages?queue={}&limit=100", encode(&queue.name))).expect(200);
    let messages = listed["messages"].as_array().unwrap();
    let id = |message: &Value| message["transactionId"].as_str().unwrap().to_owned();
    let mut ids: Vec<String> = messages.iter().map(id).collect();
    ids.sort();
    ids
}

fn set_max_wait(queue: &Queue, seconds: u32) {
    let body = json!({"queue": queue.name, "options": {"maxWaitTimeSeconds": seconds}});
    queue.post("configure", &body).expect(200);
}

#[test]
fn pop_skips_any_number_of_expired_messages() {
    let queue = Queue::configured(json!({"maxWaitTimeSeconds": 1}));
    assert!(queue.pop("first", "").is_empty());
    queue.push("p", &Vec::from_iter(0..2_500));
    let is_expired_for = |group: &str| {
        let path = format!("dlq?queue={}&consumerGroup={group}", encode(&queue.name));
        queue.get(&path).expect(200)["total"] == 2_500
    };
    eventually_within(WAIT_TIMEOUT, "all messages expire", || is_expired_for("first"));
    assert!(queue.pop("late", "").is_empty());
    assert_eq!(
        queue.get(&format!("dlq?queue={}", encode(&queue.name))).expect(200)["total"],
        2_500
    );
}

#[test]
fn leased_messages_expire_when_the_lease_ends() {
    let queue = Queue::configured(json!({"leaseTime": 2}));
    queue.push("p", &[1, 2]);
    queue.push("q", &[3]);
    let leased = queue.pop("g", "batch=100");
    assert_eq!(leased.len(), 3);
    set_max_wait(&queue, 1);
    eventually_within(WAIT_TIMEOUT, "all messages are dead-lettered", || {
        dead_letters(&queue).len() == 3
    });
    let expired = |id: &str| (id.to_owned(), "expired".to_owned());
    let expected = [expired("1"), expired("2"), expired("3")];
    assert_eq!(dead_letters(&queue), expected);
    assert!(queue.pop("g", "batch=100").is_empty());
    // Disable expiry so that the next message survives even if the test runs slowly.
    set_max_wait(&queue, 0);
    queue.push("p", &[4]);
    assert_eq!(queue.pop_numbers("g"), [4]);
}

#[test]
fn retention_removes_only_consumed_messages() {
    let queue = Queue::configured(json!({
        "retentionEnabled": true, "retentionSeconds": 1, "dedupWindowSeconds": 1,
    }));
    // Retention may not yet wait for a group that appears after `slow` has acked.
    assert!(queue.pop("fast", "").is_empty());
    for number in 1..=4 {
        queue.push("p", &[number]);
    }
    queue.push("q", &[5]);
    queue.push("q", &[6]);
    let first = queue.pop("slow", "batch=2");
    queue.ack("slow", &first, "completed");
    assert_eq!(first.len(), 2);
    let partition = &first[0]["partition"];
    assert!(first.iter().all(|message| &message["partition"] == partition));
    queue.ack_all("fast");
    let consumed = |message: &Value| message["transactionId"].as_str().unwrap().to_owned();
    let consumed: Vec<String> = first.iter().map(consumed).collect();
    let all = ["1", "2", "3", "4", "5", "6"];
    let kept: Vec<&str> =
        all.into_iter().filter(|id| !consumed.iter().any(|other| other == id)).collect();
    eventually_within(WAIT_TIMEOUT, "consumed messages are removed", || listed(&queue) == kept);
    // Both new and existing groups continue with the retained messages.
    let retained: Vec<u64> = kept.iter().map(|id| id.parse().unwrap()).collect();
    assert_eq!(queue.pop_numbers("late"), retained);
    let remaining = queue.pop_numbers("slow");
    assert!(!remaining.is_empty() && remaining.iter().all(|number| retained.contains(number)));
}

#[test]
fn last_push_is_removed_and_offsets_continue_after_a_restart() {
    let database = Database::create();
    for round in 0..2 {
        let broker = durable_broker(&database).set("RETENTION_INTERVAL", 100).start();
        wait_until_connected(&broker);
        let get = |path: &str| broker.plain_client().get(&format!("/api/v1/{path}"));
        let post = |path: &str, body| broker.plain_client().post(&format!("/api/v1/{path}"), &body);
        let pop = |group: &str| {
            get(&format!(
                "pop/queue/q?consumerGroup={group}&subscriptionMode=all&batch=9&autoAck=true"
            ))
        };
        let options =
            json!({"retentionEnabled": true, "retentionSeconds": 1, "dedupWindowSeconds": 0});
        post("configure", json!({"queue": "q", "options": options})).expect(200);
        let groups = &["first", "late"][..=round];
        groups.iter().for_each(|group| assert_eq!(pop(group).status, 204));

        let item = json!({"queue": "q", "partition": "order", "payload": "secret"});
        let pushed = post("push", json!({"items": [item, item]})).expect(201);
        assert_eq!(pushed[0]["offset"], 2 * round);
        for group in groups {
            assert_eq!(pop(group).expect(200)["messages"].as_array().unwrap().len(), 2);
        }
        eventually_within(WAIT_TIMEOUT, "the payloads are removed", || {
            let stored = "SELECT FROM queen.durable_segment WHERE payload <> ''";
            database.client().query(stored, &[]).unwrap().is_empty()
        });
        assert_eq!(get("messages?queue=q").expect(200)["messages"], json!([]));
        let entry = json!({"queue": "q", "partition": "order", "offset": 0});
        let fetched = post("fetch", json!({"entries": [entry]})).expect(200);
        assert_eq!(fetched["entries"][0]["logStartOffset"], 2 * round + 2, "{fetched}");
        post("consumer-groups/first/queues/q/seek", json!({"timestamp": "2000-01-01T00:00:00Z"}))
            .expect(200);
        assert_eq!(pop("first").status, 204);
        assert_eq!(get("dlq?queue=q").expect(200)["total"], 0);
        broker.terminate();
    }
}

#[test]
#[ignore = "slow"]
fn retention_that_cannot_log_in_degrades_the_broker_until_it_can() {
    let database = Server::start().database();
    let other = database.server().database();
    let broker = durable_broker(&database).set("RETENTION_INTERVAL", 200).start();
    wait_until_connected(&broker);
    broker.wait_for_brokers(1);
    // The session of retention is the one that waits for this table.
    let mut session = database.client();
    let mut blocker = session.transaction().unwrap();
    blocker.batch_execute("LOCK queen.expired_queue").unwrap();
    let mut observer = other.client();
    let waiting =
        "FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE '%continue_after%'";
    eventually_within(WAIT_TIMEOUT, "retention waits", || {
        !observer.query(&format!("SELECT {waiting}"), &[]).unwrap().is_empty()
    });
    let allow_logins = |is_allowed: bool| {
        other
            .execute(&format!("ALTER DATABASE {} ALLOW_CONNECTIONS {is_allowed}", database.name()));
    };
    allow_logins(false);
    other.execute(&format!("SELECT pg_terminate_backend(pid) {waiting}"));
    drop(blocker);
    eventually_within(2 * WAIT_TIMEOUT, "health names retention", || {
        let health = broker.plain_client().get("/health").json();
        health["status"] == "degraded" && health["reason"].to_string().contains("retention failed")
    });
    assert_eq!(broker.sample("queen_degraded"), 1.0);
    allow_logins(true);
    wait_until_connected(&broker);
}
