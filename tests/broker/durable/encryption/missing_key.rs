//! A broker without a key stores no plain text in a queue that has `encryptionEnabled`.

use super::*;
use crate::tenant::{column, payload, schedule, with};

#[track_caller]
fn assert_needs_key(response: &Response) {
    assert_eq!(response.status, 503, "{response:?}");
    assert!(response.text().contains("QUEEN_ENCRYPTION_KEY"), "{response:?}");
}

fn items(queue: &str, id: &str) -> Value {
    json!({"items": [{"queue": queue, "payload": secret_payload(id), "transactionId": id}]})
}

impl Deployment {
    #[track_caller]
    fn configure_other(&self, queue: &str, options: Value) {
        self.post("configure", &json!({"queue": queue, "options": options})).expect(200);
    }

    fn count(&self, table: &str) -> i64 {
        let query = format!("SELECT count(*) FROM queen.{table}");
        self.database.client().query_one(&query, &[]).unwrap().get(0)
    }

    /// Waits for messages, and returns their payloads.
    #[track_caller]
    fn take(&self, queue: &str) -> Vec<Value> {
        let path = format!("pop/queue/{queue}?wait=true&timeout=20000&autoAck=true&batch=9");
        column(&self.get(&path).expect(200)["messages"], "data")
    }

    fn queue_has_plaintext(&self) -> bool {
        let query = format!(
            "SELECT FROM queen.durable_segment AS s
             JOIN queen.durable_partition AS p ON p.id = s.partition_id
             JOIN queen.durable_queue AS q ON q.id = p.queue_id
             WHERE q.name = $1 AND position('{SECRET}'::bytea IN s.payload) > 0"
        );
        !self.database.client().query(&query, &[&self.queue]).unwrap().is_empty()
    }
}

#[test]
fn configure_rejects_the_option() {
    let env = Deployment::start("");
    let body = json!({"queue": env.queue, "options": {"encryptionEnabled": true}});
    let response = env.post("configure", &body);
    response.assert_error(400, "bad_request");
    assert!(response.text().contains("QUEEN_ENCRYPTION_KEY"), "{response:?}");
    assert_eq!(env.count("durable_queue"), 0);
}

#[test]
fn writes_fail_until_the_option_is_turned_off() {
    let mut env = Deployment::with_encrypted_queue();
    env.restart_without_key();
    let follower = durable_broker(&env.database).start();
    wait_for_missing_key(&follower);
    let mut push = items(&env.queue, "a");
    push["items"].as_array_mut().unwrap().insert(0, json!({"queue": "plain", "payload": 1}));
    let timer = |delay_ms| with(schedule("t", delay_ms), json!({"queue": env.queue}));
    for broker in [&env.broker, &follower] {
        for (path, body) in [
            ("push", push.clone()),
            ("transaction", json!({"operations": [with(push.clone(), json!({"type": "push"}))]})),
            ("transaction", json!({"operations": [], "timers": [timer(60_000)]})),
            ("timers", json!([timer(60_000)])),
            ("timers", json!([timer(0)])),
        ] {
            assert_needs_key(&broker.plain_client().post(&format!("/api/v1/{path}"), &body));
        }
    }
    assert_eq!((env.count("durable_segment"), env.count("timer")), (0, 0));

    env.configure(json!({"leaseTime": 7}));
    env.configure(json!({"encryptionEnabled": false}));
    assert_eq!(env.push("a"), "queued");
    [&env.broker, &follower].into_iter().for_each(wait_until_drained);
}

#[test]
fn pushes_are_not_spooled_in_a_pause_or_an_outage() {
    let mut env = Deployment::start_on(Server::start().database(), KEY);
    env.configure(json!({"encryptionEnabled": true}));
    env.post("system/maintenance", &json!({"enabled": true})).expect(200);
    env.restart_without_key();
    let assert_only_plain_is_spooled = || {
        assert_needs_key(&env.post("push", &items(&env.queue, "a")));
        let plain = env.post("push", &json!({"items": [{"queue": "plain", "payload": 1}]}));
        assert_eq!(plain.expect(201)[0]["status"], "buffered");
        assert!(!env.spool_has_plaintext());
    };
    assert_only_plain_is_spooled();
    env.post("system/maintenance", &json!({"enabled": false})).expect(200);
    env.database.server().stop_immediately();
    wait_until_disconnected(&env.broker);
    assert_only_plain_is_spooled();
}

/// A broker that starts during an outage cannot know the queue's options.
#[test]
fn plain_spool_waits_for_the_key() {
    let mut env = Deployment::start_on(Server::start().database(), KEY);
    env.configure(json!({"encryptionEnabled": true}));
    env.database.server().stop_immediately();
    env.restart("");
    env.post("push", &json!({"items": [{"queue": "plain", "payload": 1}]})).expect(201);
    assert_eq!(env.push("a"), "buffered");
    env.database.server().restart();
    wait_for_missing_key(&env.broker);
    assert_eq!(env.take("plain"), [1]);
    eventually_within(WAIT_TIMEOUT, "/health names the spool and the queue", || {
        let reason = env.broker.plain_client().get("/health").json()["reason"].to_string();
        reason.contains("spool") && reason.contains(&env.queue)
    });
    assert_eq!(env.count("dead_letter"), 0);
    assert!(!env.database_has_plaintext());

    env.restart_and_wait(KEY);
    env.assert_encrypted_copy(&env.queue, "a");
}

#[test]
fn earlier_timer_waits_for_the_key() {
    let mut env = Deployment::start(KEY);
    env.pause_timers(true);
    env.schedule("a");
    env.configure(json!({"encryptionEnabled": true}));
    env.restart_without_key();
    let other = with(with(schedule("other", 1), payload("1")), json!({"queue": "plain"}));
    env.post("timers", &json!([other])).expect(200);
    env.pause_timers(false);
    assert_eq!(env.take("plain"), [1]);
    let timer = env.get(&format!("timers/{}", env.queue)).expect(200)["rows"][0].take();
    assert_eq!(timer["attempts"], 0);
    assert!(!env.database_has_plaintext());

    env.restart_and_wait(KEY);
    env.assert_encrypted_copy(&env.queue, "a");
}

#[test]
fn forwards_wait_for_the_key() {
    let mut env = Deployment::with_encrypted_queue();
    env.configure_other("secret", json!({"encryptionEnabled": true}));
    env.post("push", &items("secret", "from-secret")).expect(201);
    env.restart_without_key();
    let forward = |options, target: &str| {
        with(options, json!({"onExpired": "forward", "expiredQueue": target}))
    };
    env.configure_other("secret", forward(json!({"ttlMs": 1}), "copies"));
    env.configure_other("ttl", forward(json!({"ttlMs": 1, "maxSize": 1}), &env.queue));
    let overflow = json!({"maxSize": 1, "overflow": "dropOldest"});
    env.configure_other("overflow", forward(overflow, &env.queue));
    env.configure_other("other", forward(json!({"ttlMs": 1}), "late"));
    for (queue, id) in [("ttl", "a"), ("overflow", "b"), ("overflow", "c"), ("other", "d")] {
        env.post("push", &items(queue, id)).expect(201);
    }
    assert_eq!(env.take("late"), [secret_payload("d")]);
    // Requests that would expire these messages do not wait for them.
    assert_eq!(env.get("pop/queue/ttl").status, 204);
    env.post("push", &items("ttl", "e")).assert_error(429, "queue_full");
    assert_eq!(env.count("dead_letter"), 0);
    assert!(!env.queue_has_plaintext());

    env.restart_and_wait(KEY);
    assert_eq!(env.take("copies"), [secret_payload("from-secret")]);
    let mut forwarded = Vec::new();
    while forwarded.len() < 2 {
        forwarded.extend(env.take(&env.queue));
    }
    forwarded.sort_by_key(Value::to_string);
    assert_eq!(forwarded, ["a", "b"].map(secret_payload));
    assert!(!env.queue_has_plaintext());
}

#[test]
fn dead_letters_and_stream_output_are_not_stored() {
    let mut env = Deployment::start(KEY);
    for queue in [env.queue.as_str(), "plain"] {
        env.configure_other(queue, json!({"ttlMs": 1}));
        env.post("push", &items(queue, "dead")).expect(201);
    }
    eventually_within(WAIT_TIMEOUT, "both expire", || env.count("dead_letter") == 2);
    env.configure_other("plain", json!({"ttlMs": null}));
    env.configure(json!({"ttlMs": null}));
    env.push("a");
    env.configure(json!({"encryptionEnabled": true}));
    env.restart_without_key();

    let id = env.get("dlq?queue=plain").expect(200)["messages"][0]["id"].take();
    let path = format!("dlq/{}/replay", id.as_str().unwrap());
    assert_needs_key(&env.post(&path, &json!({"queue": env.queue})));
    env.post("dlq/replay", &json!({"all": true})).expect(200);
    assert_eq!(env.take("plain"), [secret_payload("dead")]);
    assert_needs_key(&env.post("dlq/replay", &json!({"all": true})));
    assert_eq!(env.count("dead_letter"), 1);

    let mut client = env.broker.plain_client();
    let query = json!({"name": "s", "source_queue": env.queue, "config_hash": "1"});
    let query = client.post("/streams/v1/queries", &query).expect(200);
    let popped = env.get(&format!("pop/queue/{}/partition/p", env.queue)).expect(200);
    let cycle = json!({
        "query_id": query["query_id"], "partition_id": popped["messages"][0]["partitionId"],
        "push_items": [{"queue": "sink", "payload": secret_payload("a")}],
    });
    assert_needs_key(&client.post("/streams/v1/cycle", &cycle));
}
