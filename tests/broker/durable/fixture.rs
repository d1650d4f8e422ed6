//! A shared broker and database for tests that inject no faults, with a separate queue per test.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use serde_json::{Value, json};

use crate::support::{
    Broker, BrokerBuilder, Client, Database, Response, encode, eventually_within, unique,
};

/// Timeout for events that take a second or two on an idle machine.
pub(crate) const WAIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

pub(crate) fn durable_broker(database: &Database) -> BrokerBuilder {
    BrokerBuilder::any().on_database(database)
}

/// Whether a `/health` response is `healthy` or `paused`.
pub(crate) fn has_no_fault(health: &Value) -> bool {
    health["status"] == "healthy" || health["status"] == "paused"
}

/// Waits until the broker is healthy and connected to PostgreSQL.
#[track_caller]
pub(crate) fn wait_until_connected(broker: &Broker) {
    eventually_within(WAIT_TIMEOUT, "the broker connects", || {
        let health = broker.plain_client().get("/health").json();
        has_no_fault(&health) && health["database"] == "connected"
    });
}

/// Waits until `/health` reports that PostgreSQL is unavailable.
#[track_caller]
pub(crate) fn wait_until_disconnected(broker: &Broker) {
    eventually_within(WAIT_TIMEOUT, "the broker detects the outage", || {
        broker.plain_client().get("/health").json()["database"] == "unavailable"
    });
}

/// Waits until the broker is healthy and its spool is empty.
#[track_caller]
pub(crate) fn wait_until_drained(broker: &Broker) {
    eventually_within(WAIT_TIMEOUT, "the spool drains", || {
        let health = broker.plain_client().get("/health").json();
        has_no_fault(&health) && health.get("buffered").is_none()
    });
}

/// A broker on a database.
#[derive(Debug)]
pub(crate) struct Fixture {
    pub(crate) broker: Broker,
    pub(crate) database: Database,
}

impl Fixture {
    /// Starts a dedicated broker on a new database of the shared server.
    pub(crate) fn start() -> Fixture {
        let database = Database::create();
        let broker = durable_broker(&database).set("RETENTION_INTERVAL", 200).start();
        wait_until_connected(&broker);
        Fixture { broker, database }
    }

    /// Returns the instance shared by all running tests.
    pub(crate) fn shared() -> Arc<Fixture> {
        static SHARED: Mutex<Weak<Fixture>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(fixture) = shared.upgrade() {
            return fixture;
        }
        let fixture = Arc::new(Fixture::start());
        *shared = Arc::downgrade(&fixture);
        fixture
    }
}

/// A uniquely named queue on the shared broker.
#[derive(Debug)]
pub(crate) struct Queue {
    fixture: Arc<Fixture>,
    pub(crate) name: String,
}

impl Queue {
    /// Creates the queue with these options.
    #[track_caller]
    pub(crate) fn configured(options: Value) -> Queue {
        Queue::on(Fixture::shared(), options)
    }

    /// Like [`Self::configured`], on any broker.
    #[track_caller]
    pub(crate) fn on(fixture: Arc<Fixture>, options: Value) -> Queue {
        let queue = Queue { fixture, name: unique("durable") };
        let body = json!({"queue": queue.name, "options": options});
        queue.post("configure", &body).expect(200);
        queue
    }

    pub(crate) fn client(&self) -> Client {
        self.fixture.broker.plain_client()
    }

    /// Sends a body to a path below `/api/v1/`.
    #[track_caller]
    pub(crate) fn post(&self, path: &str, body: &Value) -> Response {
        self.client().post(&format!("/api/v1/{path}"), body)
    }

    #[track_caller]
    pub(crate) fn post_raw(&self, path: &str, body: &str) -> Response {
        self.client().post_raw(&format!("/api/v1/{path}"), body.as_bytes())
    }

    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> Response {
        self.client().get(&format!("/api/v1/{path}"))
    }

    #[track_caller]
    pub(crate) fn delete(&self, path: &str) -> Response {
        self.client().delete(&format!("/api/v1/{path}"))
    }

    /// Pushes numbers to a partition; their transaction ids are those numbers.
    #[track_caller]
    pub(crate) fn push(&self, partition: &str, numbers: &[u64]) {
        let item = |number: &u64| {
            json!({
                "queue": self.name, "partition": partition, "payload": number,
                "transactionId": number.to_string(),
            })
        };
        let items: Vec<Value> = numbers.iter().map(item).collect();
        self.post("push", &json!({"items": items})).expect(201);
    }

    /// Pops from up to ten partitions. A new group starts at the oldest message.
    #[track_caller]
    pub(crate) fn pop(&self, group: &str, query: &str) -> Vec<Value> {
        let (queue, group) = (encode(&self.name), encode(group));
        let path = format!(
            "pop/queue/{queue}?consumerGroup={group}&subscriptionMode=all&partitions=10&{query}"
        );
        let response = self.get(&path);
        if response.status == 204 {
            return Vec::new();
        }
        response.expect(200)["messages"].as_array().unwrap().clone()
    }

    /// Pops up to 100 messages and returns their sorted payloads.
    #[track_caller]
    pub(crate) fn pop_numbers(&self, group: &str) -> Vec<u64> {
        let messages = self.pop(group, "batch=100");
        let mut numbers: Vec<u64> =
            messages.iter().map(|message| message["data"].as_u64().unwrap()).collect();
        numbers.sort_unstable();
        numbers
    }

    #[track_caller]
    pub(crate) fn ack(&self, group: &str, messages: &[Value], status: &str) {
        let ack = |message: &Value| {
            json!({
                "transactionId": message["transactionId"], "partitionId": message["partitionId"],
                "leaseId": message["leaseId"], "status": status, "error": "it failed",
            })
        };
        let acks: Vec<Value> = messages.iter().map(ack).collect();
        let body = json!({"acknowledgments": acks, "consumerGroup": group});
        for outcome in self.post("ack/batch", &body).expect(200).as_array().unwrap() {
            assert_eq!(outcome["success"], true, "{outcome}");
        }
    }

    /// Pops and acks up to 100 messages, and returns their number.
    #[track_caller]
    pub(crate) fn ack_all(&self, group: &str) -> usize {
        let messages = self.pop(group, "batch=100");
        self.ack(group, &messages, "completed");
        messages.len()
    }

    /// Dead-letters all messages, one at a time, and returns them.
    #[track_caller]
    pub(crate) fn dead_letter_all(&self, group: &str) -> Vec<Value> {
        let mut dead_letters = Vec::new();
        loop {
            let messages = self.pop(group, "batch=1");
            let Some(message) = messages.first() else {
                return dead_letters;
            };
            self.ack(group, &messages[..1], "dlq");
            dead_letters.push(message.clone());
        }
    }

    /// The path of a group in this queue.
    pub(crate) fn group_path(&self, group: &str) -> String {
        format!("consumer-groups/{}/queues/{}", encode(group), encode(&self.name))
    }
}

/// The path of a message, below `messages/` or `traces/`.
pub(crate) fn address(message: &Value) -> String {
    let text = |key: &str| message[key].as_str().unwrap();
    format!("{}/{}", text("partitionId"), encode(text("transactionId")))
}
