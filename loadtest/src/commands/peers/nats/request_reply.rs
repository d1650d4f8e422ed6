//! NATS request/reply, with the responders in one queue group.

use super::handshake::Handshake;
use super::wire::{self, Frame, Message, Nats};
use queen_loadtest::LoadError;
use queen_loadtest::load::{Load, unique_name};
use queen_loadtest::report::Report;
use queen_loadtest::run::{Slot, Step, Workload, run};

/// The id of each connection's only subscription.
const SUBSCRIPTION: usize = 1;

/// Runs `load.connections` requesters with `load.depth` requests in flight each. One operation is a
/// request and its reply.
pub(crate) fn request_reply(load: &Load, responders: usize) -> Result<Report, LoadError> {
    let run_id = unique_name();
    let subject = format!("load-{run_id}");
    let inbox = format!("_INBOX.{run_id}");
    let payload = vec![b'x'; load.payload_bytes];
    let requests = (0..load.connections * load.depth).map(|slot| {
        let connection = Slot::spread(slot, responders, load.connections).connection;
        let reply = format!("{inbox}.{connection}.{slot}");
        let mut request = Vec::new();
        wire::publish(subject.as_bytes(), Some(reply.as_bytes()), &payload, &mut request);
        request
    });
    let mut workload = RequestReply {
        requests: requests.collect(),
        handshake: Handshake::new(responders, load.connections),
        responders,
        subject,
        inbox,
        payload: payload.clone(),
        has_reply: vec![false; load.connections * load.depth],
    };
    run(load, &mut workload)
}

struct RequestReply {
    /// The encoded request of each slot.
    requests: Vec<Vec<u8>>,
    handshake: Handshake,
    responders: usize,
    subject: String,
    /// Prefix of all reply subjects.
    inbox: String,
    payload: Vec<u8>,
    /// Whether each slot has completed a request.
    has_reply: Vec<bool>,
}

/// Parses the slot index from the last token of a reply subject.
fn slot_of(message: &Message<'_>) -> Option<usize> {
    let dot = memchr::memrchr(b'.', message.subject)?;
    let number = std::str::from_utf8(&message.subject[dot + 1..]).ok()?;
    number.parse().ok()
}

impl Workload for RequestReply {
    type Protocol = Nats;

    fn consumers(&self) -> usize {
        self.responders
    }

    fn start_consumer(&mut self, _: usize, out: &mut Vec<u8>) {
        Handshake::connect_subscriber(out, |out| {
            wire::subscribe(&self.subject, Some("responders"), SUBSCRIPTION, out);
        });
    }

    fn begin(&mut self, slot: Slot, _: u64, out: &mut Vec<u8>) {
        let Slot { index, connection } = slot;
        let inbox = &self.inbox;
        self.handshake.send(connection, &self.requests[index], out, |out| {
            let responses = format!("{inbox}.{connection}.*");
            wire::subscribe(&responses, None, SUBSCRIPTION, out);
        });
    }

    fn on_response(&mut self, connection: usize, frame: &Frame<'_>, out: &mut Vec<u8>) -> Step {
        let Frame::Message(message) = frame else {
            return self.handshake.on_frame(connection, frame, out);
        };
        if connection < self.responders {
            let Some(reply) = message.reply else {
                return Step::Fatal;
            };
            wire::publish(reply, None, &self.payload, out);
            return Step::Continued;
        }
        match slot_of(message) {
            Some(slot) if message.headers.is_empty() => {
                self.has_reply[slot] = true;
                Step::Finished(slot)
            }
            // A status header means "no responders".
            Some(slot) if self.has_reply[slot] => Step::Rejected(slot),
            // In a cluster, the responders' subscriptions may not have reached this server yet.
            Some(slot) => {
                out.extend_from_slice(&self.requests[slot]);
                Step::Continued
            }
            None => Step::Fatal,
        }
    }
}
