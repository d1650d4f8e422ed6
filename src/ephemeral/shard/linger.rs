//! The shard-wide memory limit for lingering messages.
//!
//! Fully consumed messages *linger*: they are kept briefly for consumer groups that register late.
//! They count towards no quota, so this FIFO limits their total size across all rings (partitions).

use std::collections::VecDeque;

use super::keys::RingRef;
use super::partition::LingerTotal;

#[derive(Clone, Copy, Debug)]
pub(super) struct LingerEntry {
    pub(super) ring: RingRef,
    pub(super) sequence: u64,
}

#[derive(Debug)]
pub(super) struct Linger {
    /// May include messages that their ring has already freed; see `compact`.
    entries: VecDeque<LingerEntry>,
    total: LingerTotal,
    cap_bytes: u64,
}

impl Linger {
    pub(super) fn new(cap_bytes: u64) -> Linger {
        Linger { entries: VecDeque::new(), total: LingerTotal::default(), cap_bytes }
    }

    pub(super) fn push(&mut self, entry: LingerEntry) {
        self.entries.push_back(entry);
    }

    /// Updates the total from one ring's usage before and after an operation.
    pub(super) fn account(&mut self, before: LingerTotal, after: LingerTotal) {
        self.total.messages = self.total.messages - before.messages + after.messages;
        self.total.bytes = self.total.bytes - before.bytes + after.bytes;
    }

    pub(super) fn total(&self) -> LingerTotal {
        self.total
    }

    /// Returns the next message to evict while the total exceeds the cap.
    pub(super) fn pop_excess(&mut self) -> Option<LingerEntry> {
        if self.total.bytes > self.cap_bytes { self.entries.pop_front() } else { None }
    }

    /// Removes the entries of freed messages once they are the majority.
    pub(super) fn compact(&mut self, mut lingers: impl FnMut(&LingerEntry) -> bool) {
        if self.entries.len() as u64 > 2 * self.total.messages + 64 {
            self.entries.retain(|entry| lingers(entry));
        }
    }
}
