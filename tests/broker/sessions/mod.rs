//! The session protocol, as specified in `docs/sessions.md`.

mod access;
mod brokers;
mod closing;
mod frames;
mod limits;
mod replies;
mod requests;
mod subscriptions;

use serde_json::{Value, json};

use crate::support::session::{End, frame_header, raw_frame};
use crate::support::setup::in_parallel;
use crate::support::{Broker, BrokerBuilder, Queue, Session, Setup, each_setup, eventually};

const MIB: usize = 1 << 20;

/// The first byte of a WebSocket frame that is a whole text message.
const TEXT: u8 = 0x81;

/// Runs `test` concurrently for each I/O driver, with two shards.
fn each_driver(test: impl Fn(BrokerBuilder) + Sync) {
    in_parallel(&Setup::each_driver_with(2), |&setup| test(BrokerBuilder::new(setup)));
}

fn push(queue: &str, payload: impl Into<Value>) -> Value {
    json!({"op": "push", "queue": queue, "payload": payload.into()})
}

/// Adds `fields` to `frame`.
fn with(mut frame: Value, fields: Value) -> Value {
    for (name, value) in fields.as_object().unwrap() {
        frame[name] = value.clone();
    }
    frame
}

/// A push of a string of `bytes` characters. Faster than serializing a `Value`.
fn large_push(id: usize, queue: &str, bytes: usize) -> Vec<u8> {
    let payload = "x".repeat(bytes);
    raw_frame(TEXT, format!(r#"{{"op":"push","id":{id},"queue":"{queue}","payload":"{payload}"}}"#))
}

fn auto_ack(credit: usize) -> Value {
    json!({"autoAck": true, "credit": credit})
}

/// Waits until pushes to a reply address are discarded.
#[track_caller]
fn wait_until_ended(address: &Queue) {
    eventually("the session has ended", || {
        address.try_push(None, &[json!(0)]).json()["discarded"] == 1
    });
}

#[track_caller]
fn wait_until_released(broker: &Broker) {
    let used = |budget| broker.sample(&format!(r#"queen_buffer_bytes{{budget="{budget}"}}"#));
    eventually("the budgets are unused", || used("requests") + used("responses") == 0.0);
}
