//! Push throughput without consumers.

use super::pipeline::Pipeline;
use crate::LoadError;
use crate::load::Load;
use crate::protocol::Http;
use crate::report::Report;
use crate::response::Response;
use crate::run::{Slot, Step, Workload, run};
use crate::wire::PushTemplate;

/// Keeps memory constant: once the queue is full, each new message evicts the oldest.
pub const EVICTING_OPTIONS: &str = r#"{"maxLength":1024,"policy":"dropOldest"}"#;

/// Pushes to bounded, evicting queues. One operation is a push of `batch` messages.
pub fn push(load: &Load, batch: usize) -> Result<Report, LoadError> {
    push_to(load, batch, EVICTING_OPTIONS)
}

/// Pushes without eviction. All messages must fit within `QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH` and
/// `QUEEN_EPHEMERAL_QUEUE_MAX_BYTES`.
pub fn store(load: &Load, batch: usize) -> Result<Report, LoadError> {
    push_to(load, batch, "{}")
}

fn push_to(load: &Load, batch: usize, options: &str) -> Result<Report, LoadError> {
    load.with_queues(options, |queues| push_in(load, batch, queues))
}

/// Pushes to existing queues.
pub fn push_in(load: &Load, batch: usize, queues: &[String]) -> Result<Report, LoadError> {
    let requests =
        queues.iter().map(|queue| PushTemplate::new(queue, load.payload_bytes, batch)).collect();
    let order = Pipeline::new(load.connections);
    run(load, &mut Pushes { requests, order })
}

struct Pushes {
    requests: Vec<PushTemplate>,
    order: Pipeline,
}

impl Workload for Pushes {
    type Protocol = Http;

    fn begin(&mut self, slot: Slot, due_ns: u64, out: &mut Vec<u8>) {
        let queue = slot.connection % self.requests.len();
        out.extend_from_slice(self.requests[queue].stamped(due_ns));
        self.order.sent(slot);
    }

    fn on_response(&mut self, connection: usize, response: &Response<'_>, _: &mut Vec<u8>) -> Step {
        let slot = self.order.on_response(connection).index;
        if response.status == 201 { Step::Finished(slot) } else { Step::Rejected(slot) }
    }
}
