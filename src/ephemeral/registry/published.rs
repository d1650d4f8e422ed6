//! Counts the part of a queue's capacity that published messages use, across all shards.

use std::sync::atomic::{AtomicU64, Ordering, fence};

/// Running totals, from which a publish learns how much capacity it cannot free by eviction.
///
/// A message is added before its capacity is reserved, and removed after that is released. The
/// totals only grow, so [`Self::subtract_from`] never mistakes a published message for a plain one.
#[derive(Debug, Default)]
pub(super) struct PublishedTotal {
    added: AtomicU64,
    removed: AtomicU64,
}

impl PublishedTotal {
    pub(super) fn add(&self, amount: u64) {
        self.added.fetch_add(amount, Ordering::Relaxed);
        fence(Ordering::Release);
    }

    pub(super) fn remove(&self, amount: u64) {
        self.removed.fetch_add(amount, Ordering::Release);
    }

    /// Returns a lower bound on the share of plain messages in the amount that `read_used` returns.
    /// It is exact if no other shard is changing the queue.
    pub(super) fn subtract_from(&self, read_used: impl FnOnce() -> u64) -> u64 {
        let removed = self.removed.load(Ordering::Acquire);
        let used = read_used();
        fence(Ordering::Acquire);
        used.saturating_sub(self.added.load(Ordering::Relaxed).wrapping_sub(removed))
    }
}
