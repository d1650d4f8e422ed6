//! A payload that was encrypted stays encrypted in a queue that does not have `encryptionEnabled`.

use super::*;
use crate::tenant::{column, payload, schedule, with};

impl Deployment {
    pub(super) fn with_encrypted_queue() -> Deployment {
        let env = Deployment::start(KEY);
        env.configure(json!({"encryptionEnabled": true}));
        env
    }

    /// Waits for the one message of `queue`, and checks that it is stored encrypted.
    #[track_caller]
    pub(super) fn assert_encrypted_copy(&self, queue: &str, id: &str) {
        let query = "wait=true&timeout=20000&autoAck=true&batch=1";
        let popped = self.get(&format!("pop/queue/{queue}?{query}")).expect(200);
        assert_eq!(column(&popped["messages"], "data"), [secret_payload(id)]);
        assert!(!self.database_has_plaintext());
    }

    pub(super) fn wait_for_dead_letter(&self) -> Value {
        eventually_within(WAIT_TIMEOUT, "there is a dead letter", || {
            self.get("dlq").expect(200)["total"] == 1
        });
        self.get("dlq").expect(200)["messages"][0].take()
    }

    pub(super) fn pause_timers(&self, paused: bool) {
        self.post("system/kv-timers", &json!({"timersFireEnabled": !paused})).expect(200);
    }

    pub(super) fn schedule(&self, id: &str) {
        let timer = with(schedule(id, 1), payload(secret_payload(id).to_string()));
        self.post("timers", &json!([with(timer, json!({"queue": self.queue}))])).expect(200);
    }
}

#[test]
fn forwarded_messages_stay_encrypted() {
    let mut env = Deployment::with_encrypted_queue();
    env.configure(json!({"ttlMs": 1, "onExpired": "forward", "expiredQueue": "expired"}));
    env.push("a");
    env.assert_encrypted_copy("expired", "a");

    // An overflow, through a second queue.
    let options = json!({"ttlMs": 1, "onExpired": "forward", "expiredQueue": "last"});
    env.post("configure", &json!({"queue": "second", "options": options})).expect(200);
    env.configure(json!({
        "ttlMs": null, "maxSize": 1, "overflow": "dropOldest", "onExpired": "forward",
        "expiredQueue": "second",
    }));
    env.push("b");
    env.push("c");
    env.assert_encrypted_copy("last", "b");

    // The target's own messages are not encrypted, so they stay readable.
    env.post("push", &json!({"items": [{"queue": "last", "partition": "p", "payload": 1}]}))
        .expect(201);
    env.switch_key_and_wait(OTHER_KEY);
    assert_eq!(env.get("pop/queue/last").expect(200)["messages"][0]["data"], 1);
}

#[test]
fn replayed_dead_letters_stay_encrypted() {
    let env = Deployment::with_encrypted_queue();
    env.configure(json!({"ttlMs": 1}));
    env.push("a");
    let id = env.wait_for_dead_letter()["id"].take();
    let path = format!("dlq/{}/replay", id.as_str().unwrap());
    env.post(&path, &json!({"queue": "other"})).expect(200);
    env.assert_encrypted_copy("other", "a");

    env.push("b");
    let dead_letter = env.wait_for_dead_letter();
    env.configure(json!({"encryptionEnabled": false}));
    env.post(&format!("messages/{}/retry", address(&dead_letter)), &json!({})).expect(200);
    env.wait_for_dead_letter();
    env.configure(json!({"ttlMs": null}));
    env.post("dlq/replay", &json!({"all": true})).expect(200);
    env.assert_encrypted_copy(&env.queue, "b");
}

#[test]
fn timers_stay_encrypted() {
    let env = Deployment::with_encrypted_queue();
    env.pause_timers(true);
    env.schedule("fired");
    env.schedule("dead");
    env.database.execute("UPDATE queen.timer SET attempts = 5 WHERE key = 'dead'");
    let path = format!("/api/v1/resources/queues/{}", env.queue);
    env.broker.plain_client().delete(&path).expect(200);
    env.pause_timers(false);
    assert_eq!(env.wait_for_dead_letter()["data"], secret_payload("dead"));
    env.assert_encrypted_copy(&env.queue, "fired");
}

#[test]
fn spooled_messages_stay_encrypted() {
    let env = Deployment::with_encrypted_queue();
    env.post("system/maintenance", &json!({"enabled": true})).expect(200);
    assert_eq!(env.push("a"), "buffered");
    let path = format!("/api/v1/resources/queues/{}", env.queue);
    env.broker.plain_client().delete(&path).expect(200);
    env.post("system/maintenance", &json!({"enabled": false})).expect(200);
    env.assert_encrypted_copy(&env.queue, "a");
}

#[test]
fn stream_output_is_encrypted_like_its_source() {
    let env = Deployment::with_encrypted_queue();
    env.push("a");
    let mut client = env.broker.plain_client();
    let query = json!({"name": "s", "source_queue": env.queue, "config_hash": "1"});
    let query = client.post("/streams/v1/queries", &query).expect(200);
    let message = env.pop("streams.s", "batch=1").expect(200)["messages"][0].take();
    let cycle = json!({
        "query_id": query["query_id"], "partition_id": message["partitionId"],
        "push_items": [{"queue": "sink", "payload": message["data"]}],
        "ack": {"transactionId": "a", "leaseId": message["leaseId"], "count": 1},
    });
    assert_eq!(client.post("/streams/v1/cycle", &cycle).expect(200)["success"], true);
    env.assert_encrypted_copy("sink", "a");
}
