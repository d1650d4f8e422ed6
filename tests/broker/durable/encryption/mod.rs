//! Encryption at rest. Plaintext reaches neither PostgreSQL nor the spool, and a message that
//! cannot be decrypted causes an error without being consumed.

mod cluster_key;
mod copies;

use serde_json::{Value, json};

use crate::durable::fixture::{
    WAIT_TIMEOUT, address, durable_broker, wait_until_disconnected, wait_until_drained,
};
use crate::support::broker::free_port;
use crate::support::data_dir::DataDir;
use crate::support::{
    Broker, BrokerBuilder, Database, Response, Server, eventually_within, unique,
};

const KEY: &str = "00112233445566778899aabbccddeeff0123456789abcdef0123456789ABCDEF";
const OTHER_KEY: &str = "ff112233445566778899aabbccddeeff0123456789abcdef0123456789abcdef";

/// Appears in every payload, so that tests can search for plaintext.
const SECRET: &str = "swordfish";

struct Deployment {
    database: Database,
    data_dir: DataDir,
    broker: Broker,
    queue: String,
}

impl Deployment {
    fn start(key: &str) -> Deployment {
        Deployment::start_on(Database::create(), key)
    }

    fn start_on(database: Database, key: &str) -> Deployment {
        let data_dir = DataDir::empty();
        let env = Deployment {
            broker: builder(&database, &data_dir, key).start(),
            database,
            data_dir,
            queue: unique("encrypted"),
        };
        wait_until_drained(&env.broker);
        env
    }

    /// Kills the broker and starts one with `key`. An empty key means none.
    fn restart(&mut self, key: &str) {
        self.broker.kill();
        self.broker = builder(&self.database, &self.data_dir, key).start();
    }

    fn restart_and_wait(&mut self, key: &str) {
        self.restart(key);
        wait_until_drained(&self.broker);
    }

    /// Like `restart`, and declares the cluster's key lost, so that its payloads are unreadable.
    fn switch_key(&mut self, key: &str) {
        self.broker.kill();
        let lost = stored_fingerprint(&self.database);
        let builder = builder(&self.database, &self.data_dir, key);
        self.broker = builder.set("QUEEN_OLD_ENCRYPTION_KEYS", lost).start();
    }

    fn switch_key_and_wait(&mut self, key: &str) {
        self.switch_key(key);
        wait_until_drained(&self.broker);
    }

    fn post(&self, path: &str, body: &Value) -> Response {
        let path = format!("/api/v1/{path}");
        self.broker.plain_client().post(&path, body)
    }

    fn get(&self, path: &str) -> Response {
        self.broker.plain_client().get(&format!("/api/v1/{path}"))
    }

    #[track_caller]
    fn configure(&self, options: Value) -> Value {
        let body = json!({"queue": self.queue, "options": options});
        self.post("configure", &body).expect(200)
    }

    /// Pushes one message and returns its status.
    #[track_caller]
    fn push(&self, id: &str) -> String {
        let item = json!({
            "queue": self.queue, "partition": "p", "payload": secret_payload(id), "transactionId": id,
        });
        let response = self.post("push", &json!({"items": [item]})).expect(201);
        response[0]["status"].as_str().unwrap().to_owned()
    }

    fn pop(&self, group: &str, query: &str) -> Response {
        self.get(&format!(
            "pop/queue/{}?consumerGroup={group}&subscriptionMode=all&{query}",
            self.queue
        ))
    }

    /// Pops messages, verifies their payloads and returns their transaction ids.
    #[track_caller]
    fn pop_ids(&self, group: &str, query: &str) -> Vec<String> {
        let response = self.pop(group, query).expect(200);
        let messages = response["messages"].as_array().unwrap();
        let id_of = |message: &Value| {
            let id = message["transactionId"].as_str().unwrap().to_owned();
            assert_eq!(message["data"], secret_payload(&id), "{message}");
            id
        };
        messages.iter().map(id_of).collect()
    }

    #[track_caller]
    fn fetch(&self, offset: i64) -> Value {
        let entry = json!({"queue": self.queue, "partition": "p", "offset": offset});
        let response = self.post("fetch", &json!({"entries": [entry]})).expect(200);
        response["entries"][0].clone()
    }

    fn database_has_plaintext(&self) -> bool {
        let query = format!(
            "SELECT EXISTS (
               SELECT FROM queen.durable_segment WHERE position('{SECRET}'::bytea IN payload) > 0
             ) OR EXISTS (
               SELECT FROM queen.dead_letter WHERE position('{SECRET}'::bytea IN record) > 0
             )"
        );
        let row = self.database.client().query_one(&query, &[]);
        row.unwrap().get(0)
    }

    fn spool_has_plaintext(&self) -> bool {
        let files = std::fs::read_dir(self.data_dir.data().join("spool")).unwrap();
        let mut bytes = files.map(|file| std::fs::read(file.unwrap().path()).unwrap());
        bytes.any(|bytes| bytes.windows(SECRET.len()).any(|fragment| fragment == SECRET.as_bytes()))
    }
}

fn builder(database: &Database, data_dir: &DataDir, key: &str) -> BrokerBuilder {
    durable_broker(database)
        .set("QUEEN_DATA_DIR", data_dir.data().display())
        .set("QUEEN_ENCRYPTION_KEY", key)
}

/// Empty if the cluster has no key, or no schema yet.
pub(crate) fn stored_fingerprint(database: &Database) -> String {
    let row = database.client().query_one("SELECT fingerprint FROM queen.encryption_key", &[]);
    row.ok().and_then(|row| row.get(0)).unwrap_or_default()
}

fn secret_payload(id: &str) -> Value {
    json!({"word": format!("{SECRET} {id}")})
}

#[track_caller]
fn assert_unreadable(response: &Response, code: &str, fragment: &str) {
    let body = response.json();
    assert_eq!((response.status, &body["code"]), (500, &json!(code)), "{body}");
    let text = body["error"].as_str().unwrap();
    assert!(text.contains(fragment), "{text}");
}

#[test]
fn payloads_are_encrypted_and_readable_on_every_route() {
    let mut env = Deployment::start(KEY);
    let response = env.configure(json!({"encryptionEnabled": true}));
    assert_eq!(response["options"]["encryptionEnabled"], true);
    for id in ["a", "b", "c"] {
        assert_eq!(env.push(id), "queued");
    }
    assert_eq!(env.push("b"), "duplicate");
    let item = json!({
        "queue": env.queue, "partition": "p", "payload": secret_payload("d"), "transactionId": "d",
    });
    let transaction = json!({"operations": [{"type": "push", "items": [item]}]});
    assert_eq!(env.post("transaction", &transaction).expect(200)["success"], true);
    assert_eq!(env.pop_ids("early", "batch=2&autoAck=true"), ["a", "b"]);
    assert!(!env.database_has_plaintext());

    env.restart_and_wait(KEY);
    assert_eq!(env.push("c"), "duplicate");
    assert_eq!(env.pop_ids("early", "batch=9&autoAck=true"), ["c", "d"]);
    let popped = env.pop("g", "batch=4").expect(200);
    let message = &popped["messages"][0];
    assert_eq!(message["data"], secret_payload("a"));
    let detail = env.get(&format!("messages/{}", address(message))).expect(200);
    assert_eq!((&detail["isEncrypted"], &detail["data"]), (&json!(true), &secret_payload("a")));
    let listing = env.get(&format!("messages?queue={}", env.queue)).expect(200);
    for row in listing["messages"].as_array().unwrap() {
        let id = row["transactionId"].as_str().unwrap();
        assert_eq!(
            (&row["payload"], &row["payloadAvailable"]),
            (&secret_payload(id), &json!(true))
        );
    }
    assert_eq!(env.fetch(1)["records"][0]["payload"], secret_payload("b"));
    let trace = json!({
        "transactionId": "a", "partitionId": message["partitionId"], "data": 1, "traceNames": ["t"],
        "consumerGroup": "g",
    });
    env.post("traces", &trace).expect(201);
    let traces = env.get("traces/by-name/t").expect(200);
    assert_eq!(traces["traces"][0]["message_payload"], secret_payload("a"));

    let ack = json!({
        "transactionId": "a", "partitionId": message["partitionId"], "status": "dlq",
        "consumerGroup": "g", "leaseId": message["leaseId"],
    });
    assert_eq!(env.post("ack", &ack).expect(200)[0]["dlq"], true);
    assert!(!env.database_has_plaintext());
    let dead_letters = env.get(&format!("dlq?queue={}", env.queue)).expect(200);
    assert_eq!(dead_letters["messages"][0]["data"], secret_payload("a"));
    assert_eq!(dead_letters["messages"][0]["payloadAvailable"], true);
    let retry = format!("messages/{}/retry", address(message));
    assert_eq!(env.post(&retry, &json!({})).expect(200)["result"], "moved");
    let replayed = env.pop("g", "batch=9&autoAck=true").expect(200);
    assert_eq!(replayed["messages"][3]["data"], secret_payload("a"));
    assert!(!env.database_has_plaintext());
}

#[test]
fn wrong_or_missing_key_consumes_nothing() {
    let mut env = Deployment::start(KEY);
    env.configure(json!({"encryptionEnabled": true}));
    for id in ["a", "b"] {
        env.push(id);
    }
    let popped = env.pop("failing", "batch=1").expect(200);
    let message = &popped["messages"][0];
    let ack = json!({
        "transactionId": "a", "partitionId": message["partitionId"], "status": "dlq",
        "consumerGroup": "failing", "leaseId": message["leaseId"],
    });
    env.post("ack", &ack).expect(200);
    env.configure(json!({"encryptionEnabled": false}));
    for key in [OTHER_KEY, ""] {
        env.switch_key_and_wait(key);
        let (code, fragment) = ("wrong_encryption_key", "another key");
        for query in ["batch=1", "autoAck=true", "wait=true&timeout=60000", "batch=1&partitions=9"]
        {
            let response = env.pop("g", query);
            assert_unreadable(&response, code, fragment);
            assert_eq!(response.json()["messages"], json!([]));
        }
        let detail = env.get(&format!("messages/{}", address(message)));
        assert_unreadable(&detail, code, fragment);
        let retry = format!("messages/{}/retry", address(message));
        assert_unreadable(&env.post(&retry, &json!({})), code, fragment);
        let all = json!({"queue": env.queue});
        assert_unreadable(&env.post("dlq/replay", &all), code, fragment);
        let fetched = env.fetch(0);
        assert_eq!(
            (&fetched["error"], &fetched["records"]),
            (&json!("WRONG_ENCRYPTION_KEY"), &json!([]))
        );
        for path in ["messages", "dlq"] {
            let listing = env.get(&format!("{path}?queue={}", env.queue)).expect(200);
            let row = &listing["messages"][0];
            assert_eq!((&row["data"], &row["payloadAvailable"]), (&Value::Null, &json!(false)));
        }
        // Unencrypted queues are unaffected.
        let plain = unique("plain");
        let item = json!({"queue": plain, "payload": 7});
        env.post("push", &json!({"items": [item]})).expect(201);
        let popped = env.get(&format!("pop/queue/{plain}")).expect(200);
        assert_eq!(popped["messages"][0]["data"], 7);
    }
    env.restart_and_wait(KEY);
    let popped = env.pop("g", "batch=9").expect(200);
    assert_eq!(popped["messages"].as_array().map(Vec::len), Some(2));
    assert_eq!(popped["messages"][0]["deliveryAttempt"], 1);
    let dead_letters = env.get(&format!("dlq?queue={}", env.queue)).expect(200);
    assert_eq!(
        (&dead_letters["total"], &dead_letters["messages"][0]["data"]),
        (&json!(1), &secret_payload("a"))
    );
}

#[test]
fn pop_stops_before_an_unreadable_message() {
    let mut env = Deployment::start(KEY);
    env.configure(json!({"encryptionEnabled": true}));
    env.push("a");
    env.switch_key_and_wait(OTHER_KEY);
    env.push("b");
    assert_unreadable(&env.pop("g", "batch=9"), "wrong_encryption_key", "offset 0");
    env.switch_key_and_wait(KEY);
    assert_eq!(env.pop_ids("g", "batch=9&autoAck=true"), ["a"]);
    assert_unreadable(&env.pop("g", "batch=9&autoAck=true"), "wrong_encryption_key", "offset 1");
    assert_eq!(env.fetch(0)["records"].as_array().map(Vec::len), Some(1));
    assert_eq!(env.fetch(1)["error"], "WRONG_ENCRYPTION_KEY");
    env.switch_key_and_wait(OTHER_KEY);
    assert_eq!(env.pop_ids("g", "batch=9&autoAck=true"), ["b"]);
}

#[test]
fn swapped_ciphertexts_are_rejected() {
    let mut env = Deployment::start(KEY);
    env.configure(json!({"encryptionEnabled": true}));
    // One segment each.
    for id in ["a", "b"] {
        env.push(id);
    }
    let swap =
        "UPDATE queen.durable_segment AS one SET payload = other.payload, hashes = other.hashes
      FROM queen.durable_segment AS other
      WHERE other.partition_id = one.partition_id AND other.base_offset = 1 - one.base_offset";
    env.database.execute(swap);
    env.restart_and_wait(KEY);
    assert_unreadable(&env.pop("g", "autoAck=true"), "message_damaged", "offset 0");
    assert_eq!(env.fetch(0)["error"], "MESSAGE_DAMAGED");
    env.database.execute(swap);
    env.restart_and_wait(KEY);
    assert_eq!(env.pop_ids("g", "autoAck=true"), ["a", "b"]);
}

#[test]
fn truncated_segment_blocks_only_its_partition() {
    for encrypted in [true, false] {
        let mut env = Deployment::start(KEY);
        if encrypted {
            env.configure(json!({"encryptionEnabled": true}));
        }
        for id in ["a", "b"] {
            env.push(id);
        }
        for damage in ["substr(payload, 1, octet_length(payload) - 1)", "''"] {
            env.database.execute(&format!(
                "UPDATE queen.durable_segment SET payload = {damage} WHERE base_offset = 0"
            ));
            env.restart_and_wait(KEY);
            for query in ["batch=9", "batch=9&autoAck=true"] {
                let response = env.pop("g", query);
                assert_unreadable(&response, "message_damaged", "offset 0");
            }
            assert_eq!(env.fetch(0)["error"], "MESSAGE_DAMAGED");
            let other = json!({
                "queue": env.queue, "partition": "q", "payload": secret_payload(damage),
                "transactionId": damage,
            });
            env.post("push", &json!({"items": [other]})).expect(201);
            assert_eq!(env.pop_ids("g", "batch=9&autoAck=true"), [damage]);
        }
    }
}

#[test]
fn cleared_encryption_flag_is_detected() {
    let mut env = Deployment::start(KEY);
    env.configure(json!({"encryptionEnabled": true}));
    env.push("a");
    let flip = "UPDATE queen.durable_segment SET payload = set_byte(payload, 4, \
                get_byte(payload, 4) # 4)";
    env.database.execute(flip);
    env.restart_and_wait(KEY);
    let response = env.pop("g", "autoAck=true");
    assert_unreadable(&response, "message_damaged", "offset 0");
    assert_eq!(env.fetch(0)["error"], "MESSAGE_DAMAGED");
    env.database.execute(flip);
    // Decryption depends on the record's flag, not on the queue's options.
    env.database.execute("UPDATE queen.durable_queue SET options = options - 'encryption'");
    env.restart_and_wait(KEY);
    assert_eq!(env.pop_ids("g", "autoAck=true"), ["a"]);
}

#[test]
fn spool_is_encrypted_and_waits_for_its_key() {
    let mut env = Deployment::start_on(Server::start().database(), KEY);
    env.configure(json!({"encryptionEnabled": true}));
    env.push("a");
    env.database.server().stop_immediately();
    wait_until_disconnected(&env.broker);
    for id in ["b", "c"] {
        assert_eq!(env.push(id), "buffered");
    }
    assert!(!env.spool_has_plaintext());
    env.broker.kill();
    env.database.server().restart();
    env.switch_key(OTHER_KEY);
    eventually_within(WAIT_TIMEOUT, "the key mismatch is logged", || {
        env.broker.output().contains("spool entry 0 is encrypted with another key")
    });
    eventually_within(WAIT_TIMEOUT, "health reports the key mismatch", || {
        let health = env.broker.plain_client().get("/health").json();
        let reason = health["reason"].to_string();
        health["status"] == "degraded"
            && reason.contains(env.data_dir.data().to_str().unwrap())
            && reason.contains("QUEEN_OLD_ENCRYPTION_KEYS")
    });
    // New pushes are spooled behind the unreadable entries. The replay drops the retry.
    assert_eq!(env.push("b"), "buffered");
    assert_eq!(env.push("d"), "buffered");
    // A transaction cannot be spooled and must not overtake the spool.
    let item = json!({"queue": env.queue, "partition": "p", "payload": 1});
    let transaction = json!({"operations": [{"type": "push", "items": [item]}]});
    let mut client = env.broker.plain_client();
    let rejected = client.post("/api/v1/transaction", &transaction);
    assert_eq!(rejected.status, 503, "{rejected:?}");
    assert_eq!(rejected.json()["code"], "durable_unavailable");
    assert!(!env.spool_has_plaintext());
    env.switch_key(KEY);
    eventually_within(WAIT_TIMEOUT, "the readable entries are replayed", || {
        env.fetch(0)["highWatermark"] == 3
    });
    env.switch_key_and_wait(OTHER_KEY);
    assert_eq!(env.fetch(3)["records"][0]["transactionId"], "d");
    env.switch_key_and_wait(KEY);
    assert_eq!(env.pop_ids("g", "batch=3&autoAck=true"), ["a", "b", "c"]);
    assert!(!env.database_has_plaintext());
}

#[test]
fn changing_the_option_leaves_messages_readable() {
    let mut env = Deployment::start("");
    env.push("a");
    assert!(env.database_has_plaintext());
    // Plaintext messages stay readable once a key is set.
    env.restart_and_wait(KEY);
    env.configure(json!({"encryptionEnabled": true}));
    env.push("b");
    assert_eq!(env.pop_ids("g", "batch=9&autoAck=true"), ["a", "b"]);
    // Encrypted messages stay readable after the option is disabled.
    env.configure(json!({"encryptionEnabled": false}));
    env.push("c");
    assert_eq!(env.pop_ids("h", "batch=9&autoAck=true"), ["a", "b", "c"]);
}

#[test]
fn malformed_key_fails_startup_without_being_logged() {
    for malformed in ["hunter2", &KEY[1..], &KEY.replace('a', "z")] {
        let builder = BrokerBuilder::any().set("QUEEN_DURABLE", "on");
        let failure =
            builder.set("QUEEN_ENCRYPTION_KEY", malformed).start_expecting_failure(free_port());
        assert_eq!(failure.status.and_then(|status| status.code()), Some(78));
        let text = "QUEEN_ENCRYPTION_KEY must be 64 hexadecimal digits";
        assert!(failure.output.contains(text), "{}", failure.output);
        assert!(!failure.output.contains(malformed));
    }
}

#[test]
fn malformed_old_key_fails_startup_without_being_logged() {
    let builder = BrokerBuilder::any().set("QUEEN_DURABLE", "on");
    let builder = builder.set("QUEEN_OLD_ENCRYPTION_KEYS", format!("{KEY},hunter2"));
    let failure = builder.start_expecting_failure(free_port());
    assert!(failure.output.contains("QUEEN_OLD_ENCRYPTION_KEYS must be"), "{}", failure.output);
    assert!(!failure.output.contains(KEY) && !failure.output.contains("hunter2"));
}
