//! Batch publish and pull-consumer workloads on a JetStream stream.

use std::net::SocketAddr;

use super::wire::{self, Frame, Nats};
use queen_loadtest::load::{FILL_BATCH, Load};
use queen_loadtest::protocol::Protocol;
use queen_loadtest::report::Report;
use queen_loadtest::run::{Slot, Step, Workload, run};
use queen_loadtest::{LoadError, control};

const STREAM: &str = "load";
const SUBJECT: &str = "load-messages";
const CONSUMER: &str = "workers";

const ACK: &[u8] = b"+ACK";

const STREAM_NOT_FOUND: &str = "\"err_code\":10059";

/// One operation pipelines `batch` publishes and waits for all their acknowledgements.
pub(crate) fn push(load: &Load, batch: usize) -> Result<Report, LoadError> {
    create_stream(load.address, "memory")?;
    fill(load, batch)
}

/// Like [`push`], but the stream is stored in files instead of memory.
pub(crate) fn push_to_file(load: &Load, batch: usize) -> Result<Report, LoadError> {
    create_stream(load.address, "file")?;
    fill(load, batch)
}

/// Prefills the stream and drains it. One operation fetches `batch` messages and acks the previous
/// batch.
pub(crate) fn pop(load: &Load, batch: u32) -> Result<Report, LoadError> {
    let prefill = load.for_prefill(batch)?;
    create_stream(load.address, "memory")?;
    fill(&prefill, FILL_BATCH as usize)?.ensure_success()?;
    let options = r#""ack_policy":"explicit","max_ack_pending":-1,"mem_storage":true"#;
    let config = format!(
        r#"{{"stream_name":"{STREAM}","config":{{"durable_name":"{CONSUMER}",{options}}}}}"#
    );
    let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.{STREAM}.{CONSUMER}");
    request(load.address, &subject, &config)?;
    let requests = (0..load.connections).map(|connection| {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{CONSUMER}");
        let fetch = format!(r#"{{"batch":{batch},"expires":30000000000}}"#);
        let mut text = Vec::new();
        let reply = inbox(connection);
        wire::publish(subject.as_bytes(), Some(reply.as_bytes()), fetch.as_bytes(), &mut text);
        text
    });
    let mut workload = BatchPop {
        requests: requests.collect(),
        batch: batch as usize,
        connections: Connections::new(load.connections),
        acks: vec![Vec::new(); load.connections],
    };
    run(&load.for_consuming(), &mut workload)
}

fn fill(load: &Load, batch: usize) -> Result<Report, LoadError> {
    assert!(batch > 0, "batch must be positive");
    let payload = vec![b'x'; load.payload_bytes];
    let requests = (0..load.connections).map(|connection| {
        let reply = inbox(connection);
        let mut text = Vec::new();
        for _ in 0..batch {
            wire::publish(SUBJECT.as_bytes(), Some(reply.as_bytes()), &payload, &mut text);
        }
        text
    });
    let mut workload = Push {
        requests: requests.collect(),
        batch,
        connections: Connections::new(load.connections),
    };
    run(&load.unpipelined(), &mut workload)
}

fn inbox(connection: usize) -> String {
    format!("_INBOX.load.{connection}")
}

/// Creates an empty stream, replacing any existing one.
fn create_stream(address: SocketAddr, storage: &str) -> Result<(), LoadError> {
    let deleted = request(address, &format!("$JS.API.STREAM.DELETE.{STREAM}"), "");
    match deleted {
        Err(LoadError::Rejected(rejected)) if rejected.text.contains(STREAM_NOT_FOUND) => {}
        outcome => outcome?,
    }
    let options = format!(r#""storage":"{storage}","retention":"limits","num_replicas":1"#);
    let config = format!(r#"{{"name":"{STREAM}","subjects":["{SUBJECT}"],{options}}}"#);
    request(address, &format!("$JS.API.STREAM.CREATE.{STREAM}"), &config)
}

/// Calls the JetStream API on a new connection.
fn request(address: SocketAddr, subject: &str, body: &str) -> Result<(), LoadError> {
    let mut text = Vec::new();
    wire::connect(&mut text);
    wire::subscribe(&inbox(0), None, 1, &mut text);
    wire::publish(subject.as_bytes(), Some(inbox(0).as_bytes()), body.as_bytes(), &mut text);
    control::request_until::<Nats, ()>(address, &text, |frame| match frame {
        Frame::Error(_) => Some(Err(Nats::to_error(frame).into())),
        Frame::Message(_) if is_error(frame) => Some(Err(Nats::to_error(frame).into())),
        Frame::Message(_) => Some(Ok(())),
        _ => None,
    })
}

/// JetStream reports errors in a status header or in a JSON `error` field.
fn is_error(frame: &Frame<'_>) -> bool {
    let Frame::Message(message) = frame else {
        return false;
    };
    let has_error_field = || memchr::memmem::find(message.payload, b"\"error\":").is_some();
    !message.headers.is_empty() || has_error_field()
}

struct Connections {
    is_open: Vec<bool>,
    /// Messages still expected on each connection.
    remaining: Vec<usize>,
}

impl Connections {
    fn new(count: usize) -> Connections {
        Connections { is_open: vec![false; count], remaining: vec![0; count] }
    }

    /// Starts an operation that expects `messages` messages, subscribing on first use.
    fn begin(&mut self, connection: usize, messages: usize, out: &mut Vec<u8>) {
        if !std::mem::replace(&mut self.is_open[connection], true) {
            wire::connect(out);
            wire::subscribe(&inbox(connection), None, 1, out);
        }
        self.remaining[connection] = messages;
    }

    fn on_frame(&mut self, connection: usize, frame: &Frame<'_>, out: &mut Vec<u8>) -> Step {
        match frame {
            Frame::Ping => wire::pong(out),
            Frame::Info(_) | Frame::Pong | Frame::Ok => {}
            // A failed publish or fetch invalidates the measurement.
            Frame::Error(_) => return Step::Fatal,
            Frame::Message(message) if !message.headers.is_empty() => return Step::Fatal,
            Frame::Message(_) => {
                self.remaining[connection] -= 1;
                if self.remaining[connection] == 0 {
                    return Step::Finished(connection);
                }
            }
        }
        Step::Continued
    }
}

struct Push {
    requests: Vec<Vec<u8>>,
    batch: usize,
    connections: Connections,
}

impl Workload for Push {
    type Protocol = Nats;

    fn begin(&mut self, slot: Slot, _: u64, out: &mut Vec<u8>) {
        self.connections.begin(slot.connection, self.batch, out);
        out.extend_from_slice(&self.requests[slot.connection]);
    }

    fn on_response(&mut self, connection: usize, frame: &Frame<'_>, out: &mut Vec<u8>) -> Step {
        if is_error(frame) {
            return Step::Fatal;
        }
        self.connections.on_frame(connection, frame, out)
    }
}

struct BatchPop {
    requests: Vec<Vec<u8>>,
    batch: usize,
    connections: Connections,
    /// Encoded acks to send with each connection's next fetch.
    acks: Vec<Vec<u8>>,
}

impl Workload for BatchPop {
    type Protocol = Nats;

    fn begin(&mut self, slot: Slot, _: u64, out: &mut Vec<u8>) {
        self.connections.begin(slot.connection, self.batch, out);
        out.append(&mut self.acks[slot.connection]);
        out.extend_from_slice(&self.requests[slot.connection]);
    }

    fn on_response(&mut self, connection: usize, frame: &Frame<'_>, out: &mut Vec<u8>) -> Step {
        if let Frame::Message(message) = frame {
            let Some(reply) = message.reply else {
                return Step::Fatal;
            };
            wire::publish(reply, None, ACK, &mut self.acks[connection]);
        }
        self.connections.on_frame(connection, frame, out)
    }
}
