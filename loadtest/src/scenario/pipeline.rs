//! Matches pipelined responses to slots. HTTP/1.1 responses arrive in request order.

use std::collections::VecDeque;

use crate::run::Slot;

/// A FIFO of waiting slots per connection. Only for workloads without consumer connections.
#[derive(Clone, Debug)]
pub(super) struct Pipeline(Vec<VecDeque<usize>>);

impl Pipeline {
    pub(super) fn new(connections: usize) -> Pipeline {
        Pipeline(vec![VecDeque::new(); connections])
    }

    pub(super) fn sent(&mut self, slot: Slot) {
        self.0[slot.connection].push_back(slot.index);
    }

    /// Removes and returns the slot of the oldest outstanding request.
    pub(super) fn on_response(&mut self, connection: usize) -> Slot {
        let index = self.0[connection].pop_front().expect("response without a request");
        Slot { index, connection }
    }
}
