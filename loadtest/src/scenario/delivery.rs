//! Delivery latency: from the scheduled time of a push to the response of a waiting long poll.

use super::LONG_POLL_MS;
use crate::LoadError;
use crate::load::Load;
use crate::protocol::Http;
use crate::report::Report;
use crate::response::Response;
use crate::run::{Slot, Step, Workload, run};
use crate::wire::{self, PopMode, PushTemplate};

/// Spreads `parked` long polls over the queues and pushes to the queues round-robin. One operation
/// is one delivered message.
pub fn delivery(load: &Load, parked: usize) -> Result<Report, LoadError> {
    assert!(parked >= load.queues, "each queue needs a consumer");
    load.with_queues("{}", |queues| {
        let mode = PopMode { wait_ms: Some(LONG_POLL_MS), auto_ack: true };
        let mut deliveries =
            Deliveries { parked, pushes: Vec::new(), pops: Vec::new(), next_queue: 0 };
        for queue in queues {
            deliveries.pushes.push(PushTemplate::new(queue, load.payload_bytes, 1));
            let mut pop = Vec::new();
            wire::pop(queue, mode, &mut pop);
            deliveries.pops.push(pop);
        }
        run(&load.unpipelined(), &mut deliveries)
    })
}

struct Deliveries {
    parked: usize,
    pushes: Vec<PushTemplate>,
    pops: Vec<Vec<u8>>,
    next_queue: usize,
}

impl Workload for Deliveries {
    type Protocol = Http;

    fn consumers(&self) -> usize {
        self.parked
    }

    fn start_consumer(&mut self, connection: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.pops[connection % self.pops.len()]);
    }

    fn begin(&mut self, _: Slot, due_ns: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(self.pushes[self.next_queue].stamped(due_ns));
        self.next_queue = (self.next_queue + 1) % self.pushes.len();
    }

    fn on_response(
        &mut self,
        connection: usize,
        response: &Response<'_>,
        out: &mut Vec<u8>,
    ) -> Step {
        if let Some(slot) = connection.checked_sub(self.parked) {
            return if response.status == 201 {
                Step::Published(slot)
            } else {
                Step::Rejected(slot)
            };
        }
        if response.status != 200 {
            return Step::Fatal;
        }
        out.extend_from_slice(&self.pops[connection % self.pops.len()]);
        match wire::first_stamp(&response.body) {
            Some(due_ns) => Step::Delivered { due_ns },
            None => Step::Continued,
        }
    }
}
