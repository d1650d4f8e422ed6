//! A client for one tenant, and builders of KV, timer, lock and transaction requests. Test modules
//! import all of it.
//!
//! Each test has its own tenant, so tests can use the same names on shared brokers.

pub(crate) use std::net::SocketAddr;
pub(crate) use std::sync::atomic::{AtomicUsize, Ordering};
pub(crate) use std::sync::{Arc, Mutex, Weak};
pub(crate) use std::thread;
pub(crate) use std::time::Duration;

pub(crate) use base64::prelude::{BASE64_STANDARD, Engine};
pub(crate) use jiff::Timestamp;
pub(crate) use serde_json::{Value, json};
pub(crate) use uuid::Uuid;

use crate::catalog::fixtures::shared;
pub(crate) use crate::durable::fixture::{
    Fixture, WAIT_TIMEOUT, durable_broker, wait_until_connected,
};
pub(crate) use crate::support::{
    Broker, BrokerBuilder, Client, Cluster, Database, Response, Server, encode, eventually_within,
    poll,
};

pub(crate) const HOUR_MS: i64 = 3_600_000;
pub(crate) const HORIZON_MS: i64 = 90 * 24 * HOUR_MS;
pub(crate) const MIB: usize = 1 << 20;

/// Stands for a missing object key in [`assert_fields`] and [`with`].
pub(crate) const OMITTED: &str = "<omitted>";

fn with_tenancy(builder: BrokerBuilder, settings: &[(&str, &str)]) -> BrokerBuilder {
    let builder =
        builder.set("QUEEN_TENANCY_HEADER", "on").set("QUEEN_EPHEMERAL_REQUIRE_GRANT", "off");
    settings.iter().fold(builder, |builder, (name, value)| builder.set(name, value))
}

/// Starts a broker with tenancy on a new database of the shared server.
pub(crate) fn start(settings: &[(&str, &str)]) -> Fixture {
    start_on(Database::create(), settings)
}

pub(crate) fn start_on(database: Database, settings: &[(&str, &str)]) -> Fixture {
    Fixture { broker: start_broker(&database, settings), database }
}

pub(crate) fn start_broker(database: &Database, settings: &[(&str, &str)]) -> Broker {
    let broker = with_tenancy(durable_broker(database), settings).start();
    wait_until_connected(&broker);
    broker
}

/// Starts a leader and a follower with tenancy.
pub(crate) fn start_cluster(database: Database, settings: &[(&str, &str)]) -> Cluster<2> {
    Cluster::start_on(database, |_, builder| with_tenancy(builder, settings).start())
}

/// A client for one tenant. Successive requests rotate over the brokers.
pub(crate) struct Tenant {
    pub(crate) id: String,
    pub(crate) token: Option<String>,
    pub(crate) brokers: Vec<SocketAddr>,
    pub(crate) requests: AtomicUsize,
    /// Keeps the shared brokers running.
    pub(crate) _cluster: Option<Arc<Cluster<2>>>,
}

impl Tenant {
    /// A new tenant that alternates between the shared follower and leader.
    pub(crate) fn new() -> Tenant {
        static SHARED: Mutex<Weak<Cluster<2>>> = Mutex::new(Weak::new());
        let cluster = shared(&SHARED, || Arc::new(start_cluster(Database::create(), &[])));
        let [leader, follower] = &cluster.brokers;
        let mut tenant = Tenant::on(follower);
        tenant.brokers.push(leader.address());
        Tenant { _cluster: Some(cluster), ..tenant }
    }

    pub(crate) fn on(broker: &Broker) -> Tenant {
        Tenant {
            id: Uuid::new_v4().to_string(),
            token: None,
            brokers: vec![broker.address()],
            requests: AtomicUsize::new(0),
            _cluster: None,
        }
    }

    /// Kills the broker and switches to a new one, whose cache is empty.
    pub(crate) fn restart(&mut self, fixture: &mut Fixture, settings: &[(&str, &str)]) {
        fixture.broker.kill();
        fixture.broker = start_broker(&fixture.database, settings);
        self.brokers = vec![fixture.broker.address()];
    }

    /// Sends a request to an absolute path, or to one below `/api/v1/`.
    #[track_caller]
    pub(crate) fn request(&self, method: &str, path: &str, body: impl ToString) -> Response {
        let index = self.requests.fetch_add(1, Ordering::Relaxed) % self.brokers.len();
        let mut client =
            Client::connect(self.brokers[index]).with_header("x-queen-tenant", &self.id);
        if let Some(token) = &self.token {
            client = client.with_header("authorization", token);
        }
        client.set_read_timeout(WAIT_TIMEOUT);
        let body = body.to_string();
        client.request(
            method,
            &if path.starts_with('/') { path.to_owned() } else { format!("/api/v1/{path}") },
            (!body.is_empty()).then_some(body.as_bytes()),
        )
    }

    #[track_caller]
    pub(crate) fn post(&self, path: &str, body: impl ToString) -> Response {
        self.request("POST", path, body)
    }

    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> Value {
        self.request("GET", path, "").expect(200)
    }

    #[track_caller]
    pub(crate) fn delete(&self, path: &str) -> Value {
        self.request("DELETE", path, "").expect(200)
    }

    /// Sends operations to `kv`, `timers` or `locks` and returns their results.
    #[track_caller]
    pub(crate) fn batch(&self, path: &str, operations: Value) -> Value {
        self.post(path, json!({"operations": operations})).expect(200)["results"].take()
    }

    /// Sends one operation, checks its result and returns it.
    #[track_caller]
    pub(crate) fn run(&self, path: &str, operation: Value, expected: Value) -> Value {
        let result = self.batch(path, json!([operation]))[0].take();
        assert!(
            has_fields(&result, &expected),
            "{operation}\nexpected {expected}\n   found {result}"
        );
        result
    }

    /// Sends a KV operation that must be applied, and returns the version.
    #[track_caller]
    pub(crate) fn write(&self, operation: Value) -> u64 {
        self.run("kv", operation, json!({"applied": true}))["version"].as_u64().unwrap()
    }

    #[track_caller]
    pub(crate) fn read(&self, key: &str) -> Value {
        self.get(&format!("kv/n/{}", encode(key)))
    }

    #[track_caller]
    pub(crate) fn peek(&self, key: &str) -> Value {
        self.get(&format!("timers/q/{}", encode(key)))
    }

    #[track_caller]
    pub(crate) fn configure(&self, options: Value) {
        self.post("configure", json!({"queue": "q", "options": options})).expect(200);
    }

    #[track_caller]
    pub(crate) fn pop(&self, queue: &str, query: &str) -> Value {
        let response = self.request("GET", &format!("pop/queue/{queue}?{query}"), "");
        if response.status == 204 { json!([]) } else { response.expect(200)["messages"].take() }
    }

    /// Consumes the available messages of queue `q` and returns their transaction ids.
    #[track_caller]
    pub(crate) fn consume(&self) -> Vec<Value> {
        column(&self.pop("q", "autoAck=true&batch=10000"), "transactionId")
    }

    #[track_caller]
    pub(crate) fn wait_until_fired(&self) {
        eventually_within(WAIT_TIMEOUT, "all timers fire", || {
            self.get("timers/q?limit=1")["rows"] == json!([])
        });
    }
}

pub(crate) fn has_fields(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => {
            expected.iter().all(|(key, expected)| {
                actual.get(key).map_or(expected == OMITTED, |actual| has_fields(actual, expected))
            })
        }
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len()
                && actual.iter().zip(expected).all(|(a, e)| has_fields(a, e))
        }
        _ => actual == expected,
    }
}

/// Compares JSON values, ignoring object keys that `expected` does not have.
#[track_caller]
pub(crate) fn assert_fields(actual: &Value, expected: Value) {
    assert!(
        has_fields(actual, &expected),
        "expected {expected}\n   found {:.2000}",
        actual.to_string()
    );
}

/// Overrides fields of an object.
pub(crate) fn with(mut object: Value, fields: Value) -> Value {
    let map = object.as_object_mut().unwrap();
    map.extend(fields.as_object().unwrap().clone());
    map.retain(|_, value| value != OMITTED);
    object
}

#[track_caller]
pub(crate) fn column(rows: &Value, key: &str) -> Vec<Value> {
    rows.as_array().unwrap().iter().map(|row| row[key].clone()).collect()
}

/// Builds an array from the names `k00000`, `k00001` and so on.
pub(crate) fn numbered(count: usize, element: impl Fn(&str) -> Value) -> Value {
    (0..count).map(|number| element(&format!("k{number:05}"))).collect()
}

/// Runs `task` on `count` threads at once.
pub(crate) fn concurrently<T: Send>(count: usize, task: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let task = &task;
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|index| scope.spawn(move || task(index))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

#[track_caller]
pub(crate) fn time(value: &Value) -> Timestamp {
    value.as_str().unwrap().parse().unwrap()
}

/// Waits until anything with a lifetime of one second has expired.
pub(crate) fn wait_for_expiry() {
    poll::sleep(Duration::from_millis(1_100));
}

pub(crate) fn kv_op(op: &str, key: &str, fields: Value) -> Value {
    with(json!({"op": op, "ns": "n", "key": key}), fields)
}

pub(crate) fn get(key: &str) -> Value {
    kv_op("get", key, json!({}))
}

pub(crate) fn get_prefix(prefix: &str) -> Value {
    json!({"op": "getPrefix", "ns": "n", "prefix": prefix})
}

pub(crate) fn put(key: &str, value: impl Into<Value>) -> Value {
    kv_op("put", key, json!({"value": value.into(), "ttlSeconds": 3600}))
}

pub(crate) fn incr(key: &str, delta: impl Into<Value>) -> Value {
    kv_op("incr", key, json!({"delta": delta.into(), "ttlSeconds": 3600}))
}

pub(crate) fn once(key: &str) -> Value {
    with(put(key, true), json!({"op": "putIfAbsent", "required": true}))
}

/// A timer for queue `q` whose transaction id is its key.
pub(crate) fn schedule(key: &str, delay_ms: i64) -> Value {
    let timer =
        json!({"op": "schedule", "queue": "q", "timerKey": key, "delayMs": delay_ms, "txn": key});
    with(timer, payload(r#"{"n":1}"#))
}

pub(crate) fn payload(bytes: impl AsRef<[u8]>) -> Value {
    json!({"payload": BASE64_STANDARD.encode(bytes)})
}

/// A string whose JSON encoding has `bytes` bytes.
pub(crate) fn string_of(bytes: usize) -> Value {
    json!("x".repeat(bytes - 2))
}

pub(crate) fn cancel(key: &str) -> Value {
    json!({"op": "cancel", "queue": "q", "timerKey": key})
}

pub(crate) fn acquire(owner: &str) -> Value {
    json!({"op": "acquire", "name": "job", "owner": owner, "ttlSeconds": 3600})
}

/// A push body, which is also a valid transaction operation.
pub(crate) fn push(queue: &str, id: &str) -> Value {
    json!({"items": [{"queue": queue, "transactionId": id, "payload": 1}]})
}

pub(crate) fn push_op(queue: &str, id: &str) -> Value {
    with(push(queue, id), json!({"type": "push"}))
}

/// A transaction body; `operations` defaults to none.
pub(crate) fn transaction(fields: Value) -> Value {
    with(json!({"operations": []}), fields)
}
