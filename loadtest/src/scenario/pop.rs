//! Pop and ack throughput on a prefilled queue.

use clap::ValueEnum;

use super::push::push_in;
use crate::LoadError;
use crate::load::{FILL_BATCH, Load};
use crate::protocol::Http;
use crate::report::Report;
use crate::response::Response;
use crate::run::{Slot, Step, Workload, run};
use crate::wire::{self, PopMode};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum AckMode {
    /// Pop with autoAck.
    AutoAck,
    /// Pipeline the ack with the next pop.
    Pipelined,
    /// Combine the ack and the next pop in one exchange request.
    Exchange,
}

/// Prefills a queue (see [`Load::for_prefill`]) and drains it. One operation pops `batch` messages
/// and acks the previous batch.
///
/// All messages must fit within `QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH` and
/// `QUEEN_EPHEMERAL_QUEUE_MAX_BYTES`.
pub fn pop(load: &Load, batch: u32, ack_mode: AckMode) -> Result<Report, LoadError> {
    let prefill = load.for_prefill(batch)?;
    load.with_queues("{}", |queues| {
        push_in(&prefill, FILL_BATCH as usize, queues)?.ensure_success()?;
        let queue = &queues[0];
        let mode = PopMode { wait_ms: None, auto_ack: ack_mode == AckMode::AutoAck };
        let mut pop = Vec::new();
        match ack_mode {
            AckMode::Exchange => wire::exchange_pop(queue, batch, mode, &mut pop),
            AckMode::AutoAck | AckMode::Pipelined => wire::pop_batch(queue, batch, mode, &mut pop),
        }
        let mut pops = Pops {
            queue: queue.clone(),
            pop,
            batch: batch as usize,
            ack_mode,
            ids: vec![Vec::new(); load.connections],
            ack_pending: vec![false; load.connections],
            acks: Vec::new(),
        };
        run(&load.for_consuming(), &mut pops)
    })
}

struct Pops {
    queue: String,
    /// An encoded pop request or exchange sub-request.
    pop: Vec<u8>,
    batch: usize,
    ack_mode: AckMode,
    /// Unacknowledged message ids per connection.
    ids: Vec<Vec<String>>,
    /// Per connection: whether the next response belongs to a pipelined ack.
    ack_pending: Vec<bool>,
    acks: Vec<u8>,
}

impl Workload for Pops {
    type Protocol = Http;

    fn begin(&mut self, slot: Slot, _: u64, out: &mut Vec<u8>) {
        let ids = &self.ids[slot.connection];
        self.acks.clear();
        match self.ack_mode {
            AckMode::Exchange => {
                if !ids.is_empty() {
                    wire::ack_body(&self.queue, ids, &mut self.acks);
                }
                return wire::exchange(&self.acks, b"", &self.pop, out);
            }
            AckMode::Pipelined if !ids.is_empty() => {
                wire::ack_all(&self.queue, ids, out);
                self.ack_pending[slot.connection] = true;
            }
            AckMode::Pipelined | AckMode::AutoAck => {}
        }
        out.extend_from_slice(&self.pop);
    }

    fn on_response(&mut self, connection: usize, response: &Response<'_>, _: &mut Vec<u8>) -> Step {
        let ids = &mut self.ids[connection];
        let is_ack = std::mem::take(&mut self.ack_pending[connection]);
        if response.status != 200 && !is_ack {
            return Step::Rejected(connection);
        }
        // Leases last far longer than a round trip, so every ack must succeed.
        let has_acks = is_ack || self.ack_mode == AckMode::Exchange;
        if has_acks && wire::count_acked(&response.body) != ids.len() {
            return Step::Fatal;
        }
        if is_ack {
            return Step::Continued;
        }
        let mut count = 0;
        for id in wire::ids(wire::popped(&response.body)) {
            match ids.get_mut(count) {
                Some(text) => {
                    text.clear();
                    text.push_str(id);
                }
                None => ids.push(id.to_owned()),
            }
            count += 1;
        }
        ids.truncate(count);
        if count == self.batch { Step::Finished(connection) } else { Step::Rejected(connection) }
    }
}
