//! `POST /api/v1/ephemeral/request`, with workers on sessions.

mod brokers;
mod ending;
mod envelopes;
mod refusals;
mod rejections;
mod tracing;

use serde_json::{Value, json};

use crate::support::session::calls::{ERROR, Frame};
use crate::support::session::with;
use crate::support::{Broker, BrokerBuilder, Client, Queue, each_setup, eventually};

const REQUEST: &str = "/api/v1/ephemeral/request";

/// A body whose call outlasts the test, unless it gets a reply.
fn body(queue: &Queue, fields: Value) -> Value {
    with(json!({"queue": queue.name, "timeoutMs": 300_000, "waitForResponder": true}), fields)
}

/// Starts a call without reading its response.
fn send(client: &mut Client, queue: &Queue, fields: Value) {
    client.send("POST", REQUEST, Some(body(queue, fields).to_string().as_bytes()));
}

/// Replies to the next call with its own payload, and asserts that no other is waiting.
#[track_caller]
fn echo(queue: &Queue) {
    let mut worker = queue.worker(2);
    worker.echo();
    worker.assert_idle();
    worker.close();
}

fn buffered_bytes(broker: &Broker, budget: &str) -> f64 {
    broker.sample(&format!(r#"queen_buffer_bytes{{budget="{budget}"}}"#))
}
