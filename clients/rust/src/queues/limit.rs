//! Limits the requests in progress. Each has a *slot*, and the others wait in order.

use std::collections::BTreeSet;

/// A burst would otherwise delay the requests of workers, and all of it would have an unknown
/// outcome if the session ended.
pub(super) const REQUESTS_MAX: usize = 128;

#[derive(Default)]
pub(super) struct RequestLimit {
    pub(super) used_slots: usize,
    /// The sequence numbers of the requests that wait for a slot.
    pub(super) waiting: BTreeSet<u64>,
}

impl RequestLimit {
    pub(super) fn is_reached(&self) -> bool {
        self.used_slots >= REQUESTS_MAX
    }

    /// Returns the oldest waiting request, if a slot is free.
    pub(super) fn next_to_start(&self) -> Option<u64> {
        self.waiting.first().copied().filter(|_| !self.is_reached())
    }
}
