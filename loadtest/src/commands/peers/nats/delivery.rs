//! Delivery latency from a NATS publisher to a subscriber.

use super::handshake::Handshake;
use super::wire::{self, Frame, Nats};
use queen_loadtest::LoadError;
use queen_loadtest::load::{Load, unique_name};
use queen_loadtest::report::Report;
use queen_loadtest::run::{Slot, Step, Workload, run};
use queen_loadtest::wire::{PushTemplate, first_stamp, stamped_payload};

/// Publishes round-robin to `load.queues` subjects with one subscriber each. One operation is one
/// delivered message. Requires an open loop, because publishes are not acknowledged.
pub(crate) fn delivery(load: &Load) -> Result<Report, LoadError> {
    assert!(load.rate_per_s > 0.0, "NATS delivery requires a rate");
    let run_id = unique_name();
    let subjects: Vec<String> =
        (0..load.queues).map(|index| format!("load-{run_id}.{index}")).collect();
    let payload = stamped_payload(load.payload_bytes);
    let requests = subjects.iter().map(|subject| {
        let mut text = Vec::new();
        wire::publish(subject.as_bytes(), None, payload.as_bytes(), &mut text);
        PushTemplate::from_bytes(text)
    });
    let mut workload = Delivery {
        requests: requests.collect(),
        handshake: Handshake::new(load.queues, load.connections),
        next_subject: 0,
        subjects,
    };
    run(&load.unpipelined(), &mut workload)
}

struct Delivery {
    requests: Vec<PushTemplate>,
    handshake: Handshake,
    next_subject: usize,
    subjects: Vec<String>,
}

impl Workload for Delivery {
    type Protocol = Nats;

    fn consumers(&self) -> usize {
        self.subjects.len()
    }

    fn expects_response(&self) -> bool {
        false
    }

    fn start_consumer(&mut self, connection: usize, out: &mut Vec<u8>) {
        Handshake::connect_subscriber(out, |out| {
            wire::subscribe(&self.subjects[connection], None, 1, out);
        });
    }

    fn begin(&mut self, slot: Slot, due_ns: u64, out: &mut Vec<u8>) {
        let text = self.requests[self.next_subject].stamped(due_ns);
        self.handshake.send(slot.connection, text, out, |_| {});
        self.next_subject = (self.next_subject + 1) % self.subjects.len();
    }

    fn on_response(&mut self, connection: usize, frame: &Frame<'_>, out: &mut Vec<u8>) -> Step {
        let Frame::Message(message) = frame else {
            return self.handshake.on_frame(connection, frame, out);
        };
        match first_stamp(message.payload) {
            Some(due_ns) => Step::Delivered { due_ns },
            None => Step::Fatal,
        }
    }
}
