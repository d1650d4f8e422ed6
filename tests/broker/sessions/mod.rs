//! The session protocol, as specified in `docs/reference/sessions.md`. The module `calls` covers its calls.

mod access;
mod brokers;
mod closing;
mod end_users;
mod frames;
mod hostile_users;
mod limits;
mod requests;
mod subscriptions;
mod tenants;

use serde_json::{Value, json};

use crate::support::session::calls::{Frame, WAIT};
use crate::support::session::topics::{publish_message, subscribe_frame};
use crate::support::session::{End, VERSION, frame_header, raw_frame, with};
use crate::support::setup::in_parallel;
use crate::support::{Broker, BrokerBuilder, Queue, Session, Setup, each_setup, eventually};

const MIB: usize = 1 << 20;

/// The first bytes of WebSocket frames that are whole messages.
const TEXT: u8 = 0x81;
const BINARY: u8 = 0x82;

/// Runs `test` concurrently for each I/O driver, with two shards.
fn each_driver(test: impl Fn(BrokerBuilder) + Sync) {
    in_parallel(&Setup::each_driver_with(2), |&setup| test(BrokerBuilder::new(setup)));
}

fn connect_frame() -> Value {
    json!({"op": "connect", "version": VERSION})
}

/// A control frame that creates its queue.
fn serve_frame(queue: &str) -> Value {
    json!({"op": "serve", "queue": queue, "slots": 1})
}

/// Publishes a string of `bytes` characters. Faster than serializing a `Value`.
fn large_publish(id: usize, queue: &str, bytes: usize) -> Vec<u8> {
    publish_message(queue, [format!(r#""{}""#, "x".repeat(bytes))], id as u32)
}

fn credit(credit: usize) -> Value {
    json!({"credit": credit})
}

fn has_members(broker: &Broker, queue: &str) -> bool {
    let page = broker.plain_client().get(&format!("/api/v1/ephemeral/queues/{queue}/members"));
    page.expect(200)["members"] != json!([])
}

#[track_caller]
fn wait_until_released(broker: &Broker) {
    let used = |budget| broker.sample(&format!(r#"queen_buffer_bytes{{budget="{budget}"}}"#));
    eventually("the budgets are unused", || {
        used("requests") + used("responses") + broker.budget_fill("waiting_calls") == 0.0
    });
}
