//! The Unix socket of `QUEEN_SOCKET`.

mod access;
mod connections;
mod file;

use serde_json::{Value, json};

use crate::support::setup::in_parallel;
use crate::support::{Broker, BrokerBuilder, Client, Queue, Setup, SocketPath, eventually};

const PUSH: &str = "/api/v1/ephemeral/push";

fn start(builder: BrokerBuilder) -> (SocketPath, Broker) {
    let socket = SocketPath::default();
    let broker = builder.on_socket(&socket).start();
    (socket, broker)
}

/// Runs `test` with a builder of two shards for each I/O driver.
fn each_driver(test: impl Fn(BrokerBuilder) + Sync) {
    in_parallel(&Setup::each_driver_with(2), |&setup| test(BrokerBuilder::new(setup)));
}

fn push_body(queue: &Queue, payload: impl Into<Value>) -> Value {
    json!({"queue": queue.name, "messages": [{"payload": payload.into()}]})
}

#[track_caller]
fn assert_serves(socket: &SocketPath) {
    socket.client().get("/livez").expect(200);
}
