//! Broker, database and health-check fixtures for the catalog and startup tests.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::data_dir::DataDir;
use crate::support::{Broker, BrokerBuilder, Database, Queue, Response, eventually_within};

/// A request that needs the database ends within 5 s, even during a failure. The rest is for a busy
/// machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Generous: these waits take a second or two on an idle machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const DATABASE_URL: &str = "DATABASE_URL";

pub(crate) fn durable() -> BrokerBuilder {
    BrokerBuilder::any().set("QUEEN_DURABLE", "on")
}

pub(crate) fn broker_on(database: &Database) -> BrokerBuilder {
    BrokerBuilder::any().on_database(database)
}

pub(crate) fn embedded_broker(data_dir: &DataDir) -> BrokerBuilder {
    durable().set("QUEEN_DATA_DIR", data_dir.data().display())
}

/// Returns a fixture shared by concurrent tests, created on first use and dropped with its last
/// user.
pub(crate) fn shared<T>(slot: &Mutex<Weak<T>>, create: impl FnOnce() -> Arc<T>) -> Arc<T> {
    let mut slot = slot.lock().unwrap_or_else(|poison| poison.into_inner());
    if let Some(shared) = slot.upgrade() {
        return shared;
    }
    let created = create();
    *slot = Arc::downgrade(&created);
    created
}

#[track_caller]
pub(crate) fn health(broker: &Broker) -> Value {
    broker.plain_client().get("/health").expect(200)
}

#[track_caller]
pub(crate) fn wait_until_connected(broker: &Broker) {
    let mut last = Value::Null;
    let condition = || {
        last = health(broker);
        crate::durable::fixture::has_no_fault(&last) && last["database"] == "connected"
    };
    if !poll_until(WAIT_TIMEOUT, condition) {
        panic!("not connected: {last}");
    }
}

/// Waits for `/health` to report `degraded` and returns the reason.
#[track_caller]
pub(crate) fn wait_until_degraded(broker: &Broker) -> String {
    wait_for_degraded_reason(broker, "")
}

/// Waits for a reason that contains `fragment`, and returns it. Others may come first: on a busy
/// machine, an attempt to connect can time out.
#[track_caller]
pub(crate) fn wait_for_degraded_reason(broker: &Broker, fragment: &str) -> String {
    let mut last = Value::Null;
    let condition = || {
        last = health(broker);
        last["status"] == "degraded"
            && last["reason"].as_str().unwrap_or_default().contains(fragment)
    };
    if !poll_until(WAIT_TIMEOUT, condition) {
        panic!("not degraded for a reason with {fragment:?}: {last}");
    }
    let reason = last["reason"].as_str().unwrap_or_default();
    assert!(!reason.is_empty(), "{last}");
    reason.to_owned()
}

/// Waits for `/health` to report the database as unreachable and returns the reason.
#[track_caller]
pub(crate) fn wait_until_disconnected(broker: &Broker) -> String {
    let reason = wait_until_degraded(broker);
    let mut last = Value::Null;
    let condition = || {
        last = health(broker);
        last["database"] == "unavailable"
    };
    assert!(poll_until(WAIT_TIMEOUT, condition), "not disconnected: {last}");
    reason
}

fn poll_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        if condition() {
            return true;
        }
        if Instant::now() > deadline {
            return false;
        }
        crate::support::poll::step();
    }
}

/// Runs `request` and asserts that it finishes within [`RESPONSE_TIMEOUT`].
#[track_caller]
pub(crate) fn within_timeout<T>(what: &str, request: impl FnOnce() -> T) -> T {
    let sent = Instant::now();
    let response = request();
    let elapsed = sent.elapsed();
    assert!(elapsed < RESPONSE_TIMEOUT, "{what} took {elapsed:?}");
    response
}

#[track_caller]
pub(crate) fn configure(queue: &Queue, options: Value) -> Response {
    within_timeout("configure", || queue.try_configure(options))
}

#[track_caller]
pub(crate) fn delete(queue: &Queue) -> Response {
    within_timeout("delete", || queue.try_delete())
}

#[track_caller]
pub(crate) fn assert_unavailable(response: &Response) {
    response.assert_error(503, "ephemeral_unavailable");
}

/// Declares a queue and asserts that the declaration was persisted.
#[track_caller]
pub(crate) fn declare(queue: &Queue, options: Value) {
    let body = queue.configure(options.clone());
    assert_eq!(body["declared"], true, "{body}");
    assert_eq!(body["durable"], true, "{body}");
    assert_eq!(body["options"], options, "{body}");
}

/// Whether the queue is listed as declared with this option value.
pub(crate) fn has_option(queue: &Queue, option: &str, value: u64) -> bool {
    let declared = |row: &Value| row["tier"] == "declared" && row["options"][option] == value;
    queue.row().as_ref().is_some_and(declared)
}

#[track_caller]
pub(crate) fn wait_for_option(queue: &Queue, option: &str, value: u64) {
    eventually_within(WAIT_TIMEOUT, "the declaration applies", || has_option(queue, option, value));
}

#[track_caller]
pub(crate) fn wait_until_unlisted(queue: &Queue) {
    eventually_within(WAIT_TIMEOUT, "the queue is gone", || queue.row().is_none());
}

/// Retries `configure` until it succeeds. Only 503 errors are tolerated.
#[track_caller]
pub(crate) fn wait_until_stored(queue: &Queue, options: &Value) {
    eventually_within(WAIT_TIMEOUT, "the declaration is stored", || {
        let response = configure(queue, options.clone());
        if response.status != 201 {
            assert_unavailable(&response);
            return false;
        }
        true
    });
}

/// Asserts that a push, pop and ack succeed.
#[track_caller]
pub(crate) fn assert_serves(queue: &Queue) {
    queue.push(&[json!("served")]);
    let message = queue.pop_one("group=served");
    assert_eq!(message.payload, "served");
    queue.ack(Some("served"), &[message]);
}

/// Terminates the brokers' backends and waits for them to exit.
#[track_caller]
pub(crate) fn terminate_sessions(database: &Database) {
    terminate_sessions_with(&mut database.client(), database);
}

#[track_caller]
pub(crate) fn terminate_sessions_with(client: &mut postgres::Client, database: &Database) {
    for pid in database.sessions() {
        let terminate = "SELECT pg_terminate_backend($1)";
        client.query_one(terminate, &[&pid.cast_signed()]).expect("query result");
        eventually_within(WAIT_TIMEOUT, "the session ends", || !database.sessions().contains(&pid));
    }
}
