//! The full message cycle: push, pop and ack.

use super::pipeline::Pipeline;
use crate::LoadError;
use crate::load::Load;
use crate::protocol::Http;
use crate::report::Report;
use crate::response::Response;
use crate::run::{Slot, Step, Workload, run};
use crate::wire::{self, PopMode, PushTemplate};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CycleAck {
    /// A separate ack: three requests per cycle.
    Ack,
    /// A pop with `autoAck`: two requests per cycle.
    AutoAck,
}

/// Runs cycles on temporary queues. One operation is one cycle.
pub fn cycle(load: &Load, ack: CycleAck) -> Result<Report, LoadError> {
    load.with_queues("{}", |queues| cycle_in(load, queues, ack))
}

fn cycle_in(load: &Load, queues: &[String], ack: CycleAck) -> Result<Report, LoadError> {
    let mode = PopMode { wait_ms: None, auto_ack: ack == CycleAck::AutoAck };
    let mut cycles = Cycles {
        queues: queues.to_vec(),
        pushes: Vec::new(),
        pops: Vec::new(),
        stages: vec![Stage::Push; load.connections * load.depth],
        order: Pipeline::new(load.connections),
        ack,
    };
    for queue in queues {
        cycles.pushes.push(PushTemplate::new(queue, load.payload_bytes, 1));
        let mut pop = Vec::new();
        wire::pop(queue, mode, &mut pop);
        cycles.pops.push(pop);
    }
    run(load, &mut cycles)
}

struct Cycles {
    queues: Vec<String>,
    pushes: Vec<PushTemplate>,
    pops: Vec<Vec<u8>>,
    /// The request in flight in each slot.
    stages: Vec<Stage>,
    order: Pipeline,
    ack: CycleAck,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Push,
    Pop,
    Ack,
}

impl Workload for Cycles {
    type Protocol = Http;

    fn begin(&mut self, slot: Slot, due_ns: u64, out: &mut Vec<u8>) {
        let queue = slot.connection % self.queues.len();
        self.stages[slot.index] = Stage::Push;
        out.extend_from_slice(self.pushes[queue].stamped(due_ns));
        self.order.sent(slot);
    }

    fn on_response(
        &mut self,
        connection: usize,
        response: &Response<'_>,
        out: &mut Vec<u8>,
    ) -> Step {
        let queue = connection % self.queues.len();
        let slot = self.order.on_response(connection);
        let next = match (self.stages[slot.index], response.status) {
            (Stage::Push, 201) => {
                out.extend_from_slice(&self.pops[queue]);
                Stage::Pop
            }
            (Stage::Pop, 200) => match wire::first_id(&response.body) {
                // Every pop follows a push to the same queue, so an empty pop is an error.
                None => return Step::Rejected(slot.index),
                Some(_) if self.ack == CycleAck::AutoAck => return Step::Finished(slot.index),
                Some(id) => {
                    wire::ack(&self.queues[queue], id, out);
                    Stage::Ack
                }
            },
            (Stage::Ack, 200) if wire::is_acked(&response.body) => {
                return Step::Finished(slot.index);
            }
            _ => return Step::Rejected(slot.index),
        };
        self.stages[slot.index] = next;
        self.order.sent(slot);
        Step::Continued
    }
}
