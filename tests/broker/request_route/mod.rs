//! `POST /api/v1/ephemeral/request`, with responders that use HTTP pops or a session.

mod brokers;
mod ending;
mod envelopes;
mod rejections;

use serde_json::{Value, json};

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

/// Returns the envelope of the next request.
#[track_caller]
fn receive(queue: &Queue) -> Value {
    queue.pop_one("autoAck=true&wait=true&timeout=25000").payload
}

fn address(broker: &Broker, request: &Value) -> Queue {
    broker.queue_named(request["replyTo"].as_str().unwrap())
}

fn reply_envelope(request: &Value, fields: Value) -> Value {
    with(json!({"id": request["id"]}), fields)
}

#[track_caller]
fn reply(broker: &Broker, request: &Value, fields: Value) {
    address(broker, request).push(&[reply_envelope(request, fields)]);
}

/// Replies to the next request with its own payload.
#[track_caller]
fn echo(broker: &Broker, queue: &Queue) {
    let request = receive(queue);
    reply(broker, &request, json!({"data": request["data"]}));
}

#[track_caller]
fn wait_until_ended(broker: &Broker, request: &Value) {
    let address = address(broker, request);
    eventually("the reply address has ended", || {
        address.try_push(None, &[json!(0)]).json()["discarded"] == 1
    });
}

fn buffered_bytes(broker: &Broker, budget: &str) -> f64 {
    broker.sample(&format!(r#"queen_buffer_bytes{{budget="{budget}"}}"#))
}
