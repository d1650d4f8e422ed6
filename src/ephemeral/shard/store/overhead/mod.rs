//! Estimates a shard's memory other than payloads, and flushes it to the registry's `Overhead`.
//!
//! Operations on rings and queues record the changes, and `Shard::finish_event` flushes them. The
//! registry then rejects requests that need more memory than is left. With tenancy, each change is
//! also charged to its tenant, at once.

use crate::registry::{CURSOR_BYTES, QueueRegistry, SharedQueue};
use crate::shard::partition::{Cursor, Ring};
use queen_types::DEFAULT_PARTITION;

/// Smaller changes are not flushed, so a steady workload writes no shared cache line.
const FLUSH_BYTES: i64 = 16 * 1024;

/// A ring (partition), its first slots, and its entries in the partition maps and deadline queue.
const RING_BYTES: i64 = size_of::<Ring>() as i64 + 256;

/// A ring's entries in the reclaimer. The default partition has none.
const CANDIDATE_BYTES: usize = 128;

/// A parked pop, and its entries in the wait list, the tables and the deadline queue.
pub(crate) const WAITER_BYTES: i64 = 256;

const _: () = assert!(size_of::<Cursor>() as i64 + 16 <= CURSOR_BYTES);

/// Changes that the registry has not seen yet, in bytes.
#[derive(Debug)]
pub(crate) struct PendingOverhead {
    storage: i64,
    leases: i64,
    pub(crate) has_tenancy: bool,
    /// Zero with tenancy, where the registry charges the cursors.
    cursor_bytes: i64,
}

impl PendingOverhead {
    pub(crate) fn new(has_tenancy: bool) -> PendingOverhead {
        let cursor_bytes = if has_tenancy { 0 } else { CURSOR_BYTES };
        PendingOverhead { storage: 0, leases: 0, has_tenancy, cursor_bytes }
    }

    #[inline]
    pub(crate) fn add_storage(&mut self, queue: &SharedQueue, bytes: i64) {
        self.storage += bytes;
        if self.has_tenancy {
            queue.tenant().overhead().add_own_storage(bytes);
        }
    }

    #[inline]
    pub(crate) fn add_leases(&mut self, queue: &SharedQueue, bytes: i64) {
        self.leases += bytes;
        if self.has_tenancy {
            queue.tenant().overhead().add_own_leases(bytes);
        }
    }

    #[inline]
    pub(crate) fn add_waiter(&self, queue: &SharedQueue, bytes: i64) {
        if self.has_tenancy {
            queue.tenant().overhead().add_waiting(bytes);
        }
    }

    /// Re-estimates a ring's memory, and records the difference from the previous estimate.
    #[inline]
    pub(crate) fn update_ring(&mut self, queue: &SharedQueue, ring: &mut Ring) {
        // The first cursor is stored inline.
        let cursors = ring.cursors.len().saturating_sub(1) as i64;
        let candidate = if &*ring.partition == DEFAULT_PARTITION { 0 } else { CANDIDATE_BYTES };
        let variable = candidate + ring.partition.len() + ring.slots.overhead_bytes();
        let bytes = RING_BYTES + cursors * self.cursor_bytes + variable as i64;
        self.add_storage(queue, bytes - std::mem::replace(&mut ring.charged_bytes, bytes));
    }

    /// The memory of a ring, including the cursors that the registry charges with tenancy.
    pub(crate) fn bytes_with_cursors(&self, ring: &Ring) -> u32 {
        let cursor_bytes = ring.cursors.len() as i64 * (CURSOR_BYTES - self.cursor_bytes);
        u32::try_from(ring.charged_bytes + cursor_bytes).unwrap_or(u32::MAX)
    }

    #[inline]
    pub(crate) fn update_leases(&mut self, queue: &SharedQueue, group: &mut Cursor) {
        let bytes = u32::try_from(group.lease_bytes()).unwrap_or(u32::MAX);
        let before = std::mem::replace(&mut group.charged_bytes, bytes);
        self.add_leases(queue, i64::from(bytes) - i64::from(before));
    }

    pub(crate) fn remove_ring(&mut self, queue: &SharedQueue, ring: &Ring) {
        self.add_storage(queue, -ring.charged_bytes);
        let leases: i64 = ring.cursors.iter().map(|group| i64::from(group.charged_bytes)).sum();
        self.add_leases(queue, -leases);
    }

    #[inline]
    pub(crate) fn flush(&mut self, registry: &QueueRegistry) {
        if self.storage.abs() + self.leases.abs() >= FLUSH_BYTES {
            registry.overhead().add_storage(std::mem::take(&mut self.storage));
            registry.overhead().add_leases(std::mem::take(&mut self.leases));
        }
    }
}

#[cfg(test)]
mod tests;
