//! Estimates a shard's memory other than payloads, and publishes it to the registry's `Overhead`.
//!
//! Operations on rings and queues record the changes, and `Shard::finish_event` publishes them. The
//! registry then rejects requests that need more memory than is left.

use super::Shard;
use super::partition::{Group, Ring};
use super::queue::{LocalQueue, QueueGroup};

/// Smaller changes are not published, so a steady workload writes no shared cache line.
const PUBLISH_BYTES: i64 = 16 * 1024;

/// A ring (partition), its first slots, and its entries in the partition maps and deadline queue.
const RING_BYTES: i64 = size_of::<Ring>() as i64 + 256;

/// A group's state in one ring, and the ring's entry in the ready list.
pub(super) const CURSOR_BYTES: i64 = size_of::<Group>() as i64 + 16;

/// Changes that the registry has not seen yet, in bytes.
#[derive(Debug, Default)]
pub(super) struct UnpublishedOverhead {
    pub(super) storage: i64,
    pub(super) leases: i64,
}

impl LocalQueue {
    pub(super) fn overhead_bytes(&self) -> i64 {
        (size_of::<LocalQueue>() + self.groups.len() * size_of::<QueueGroup>()) as i64
    }
}

impl UnpublishedOverhead {
    /// Re-estimates a ring's memory, and records the difference from the previous estimate.
    #[inline]
    pub(super) fn update_ring(&mut self, ring: &mut Ring) {
        // The first cursor is stored inline.
        let cursors = ring.groups.len().saturating_sub(1) as i64;
        let variable = ring.partition.len() + ring.slots.overhead_bytes();
        let bytes = RING_BYTES + cursors * CURSOR_BYTES + variable as i64;
        self.storage += bytes - std::mem::replace(&mut ring.charged_bytes, bytes);
    }

    #[inline]
    pub(super) fn update_leases(&mut self, group: &mut Group) {
        let bytes = u32::try_from(group.lease_bytes()).unwrap_or(u32::MAX);
        self.leases +=
            i64::from(bytes) - i64::from(std::mem::replace(&mut group.charged_bytes, bytes));
    }

    pub(super) fn remove_ring(&mut self, ring: &Ring) {
        self.storage -= ring.charged_bytes;
        for group in ring.groups.iter() {
            self.leases -= i64::from(group.charged_bytes);
        }
    }
}

impl Shard {
    #[inline]
    pub(super) fn publish_overhead(&mut self) {
        if self.overhead.storage.abs() + self.overhead.leases.abs() >= PUBLISH_BYTES {
            let UnpublishedOverhead { storage, leases } = std::mem::take(&mut self.overhead);
            self.registry.overhead().add_storage(storage);
            self.registry.overhead().add_leases(leases);
        }
    }
}
