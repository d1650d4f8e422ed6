//! Sends another scenario's requests to the null responder, to measure the cost of networking and
//! HTTP alone.

use clap::ValueEnum;

use super::pipeline::Pipeline;
use crate::LoadError;
use crate::load::Load;
use crate::protocol::Http;
use crate::report::Report;
use crate::response::Response;
use crate::run::{Slot, Step, Workload, run};
use crate::wire::{self, PopMode, PushTemplate};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BaselineKind {
    /// A single push.
    Push,
    /// Push, pop and ack.
    Cycle,
}

/// Placeholders with realistic lengths.
const QUEUE: &str = "load-1a2b-1a2b3c4d5e6-0-0";
const ID: &str = "e:1a2b3c4d5e6f7a8b:Default:268435456";

/// One operation has the same requests as in the imitated scenario.
pub fn baseline(load: &Load, of: BaselineKind) -> Result<Report, LoadError> {
    let mut requests = vec![PushTemplate::new(QUEUE, load.payload_bytes, 1).stamped(0).to_vec()];
    if of == BaselineKind::Cycle {
        let mut pop = Vec::new();
        let mut ack = Vec::new();
        wire::pop(QUEUE, PopMode { wait_ms: None, auto_ack: false }, &mut pop);
        wire::ack(QUEUE, ID, &mut ack);
        requests.extend([pop, ack]);
    }
    let mut baseline = Baseline {
        requests,
        sent: vec![0; load.connections * load.depth],
        order: Pipeline::new(load.connections),
    };
    run(load, &mut baseline)
}

struct Baseline {
    requests: Vec<Vec<u8>>,
    /// Requests sent so far in each slot's current operation.
    sent: Vec<usize>,
    order: Pipeline,
}

impl Baseline {
    fn send(&mut self, slot: Slot, out: &mut Vec<u8>) -> Option<()> {
        out.extend_from_slice(self.requests.get(self.sent[slot.index])?);
        self.sent[slot.index] += 1;
        self.order.sent(slot);
        Some(())
    }
}

impl Workload for Baseline {
    type Protocol = Http;

    fn begin(&mut self, slot: Slot, _: u64, out: &mut Vec<u8>) {
        self.sent[slot.index] = 0;
        self.send(slot, out).expect("an operation has at least one request");
    }

    fn on_response(
        &mut self,
        connection: usize,
        response: &Response<'_>,
        out: &mut Vec<u8>,
    ) -> Step {
        let slot = self.order.on_response(connection);
        if response.status >= 300 {
            return Step::Rejected(slot.index);
        }
        match self.send(slot, out) {
            Some(()) => Step::Continued,
            None => Step::Finished(slot.index),
        }
    }
}
