//! A *cursor* is a consumer group's position, leases and pending redeliveries in one ring (partition).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::garbage::Garbage;
use super::leases::{Lease, Leases};
use crate::shard::keys::WaiterId;
use crate::types::GroupId;
use queen_types::MonoTime;

// Memory estimates for `Cursor::lease_bytes`, including spare capacity.
const LEASE_BYTES: usize = 96;
const REDELIVERY_BYTES: usize = 24;
const TABLE_BYTES: usize = 240;

#[derive(Debug)]
pub(crate) struct Cursor {
    pub(crate) id: GroupId,
    /// The last use of the cursor, if a pop of the group has named the partition; otherwise `NEVER`.
    pub(crate) named_at: MonoTime,
    /// Every message below this sequence number has been delivered at least once, or removed.
    pub(crate) position: u64,
    /// As of the ring's last review.
    pub(crate) is_abandoned: bool,
    /// If set, `unread` and `skipped` are out of date; see `dormant`.
    pub(super) is_dormant: bool,
    /// Whether a message that the group has received may still be stored.
    pub(crate) has_stored_deliveries: bool,
    /// Live messages at or above the position.
    pub(crate) unread: u64,
    /// Messages dropped before this group consumed them, which the shard has not reported yet.
    pub(crate) skipped: u64,
    /// Like `skipped`, for a loss that does not count there: a reset, a move, or that of a delivered message.
    pub(crate) has_other_loss: bool,
    /// The next pop of this partition with `gaps=true` reports a gap; see `gaps`.
    pub(crate) has_gap: bool,
    /// Allocated on first use; `autoAck` consumers never need it.
    leases: Option<Box<Leases>>,
    /// Messages awaiting redelivery: sequence number to attempts so far.
    pub(crate) redeliveries: BTreeMap<u64, u32>,
    /// Pops parked on this partition, oldest first.
    pub(crate) waiters: BTreeSet<WaiterId>,
    /// Whether the ring is on this group's ready list (`QueueGroup::ready`).
    pub(crate) ready: bool,
    /// Whether the ring is counted by `SharedGroup::begin_use`.
    pub(crate) in_use: bool,
    /// The value of [`Cursor::lease_bytes`] that is currently counted in the shard's overhead.
    pub(crate) charged_bytes: u32,
}

impl Cursor {
    pub(crate) fn new(id: GroupId, position: u64, unread: u64) -> Cursor {
        Cursor {
            id,
            named_at: MonoTime::NEVER,
            position,
            is_abandoned: false,
            is_dormant: false,
            has_stored_deliveries: false,
            unread,
            skipped: 0,
            has_other_loss: false,
            has_gap: false,
            leases: None,
            redeliveries: BTreeMap::new(),
            waiters: BTreeSet::new(),
            ready: false,
            in_use: false,
            charged_bytes: 0,
        }
    }

    pub(crate) fn is_named(&self) -> bool {
        self.named_at != MonoTime::NEVER
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.lease_count() > 0 || !self.waiters.is_empty()
    }

    pub(crate) fn lease(&self, sequence: u64) -> Option<Lease> {
        self.leases.as_ref()?.get(sequence)
    }

    pub(crate) fn lease_count(&self) -> usize {
        let leases = self.leases.as_ref();
        leases.map_or(0, |leases| leases.len())
    }

    /// The backlog: live messages that are unread or await redelivery.
    pub(crate) fn pending(&self) -> u64 {
        self.unread + self.redeliveries.len() as u64
    }

    /// Estimates the memory that acknowledging all deliveries would make available again.
    pub(crate) fn lease_bytes(&self) -> usize {
        let table = |entries: usize, entry_bytes: usize| {
            entries.min(1) * TABLE_BYTES + entries * entry_bytes
        };
        table(self.lease_count(), LEASE_BYTES) + table(self.redeliveries.len(), REDELIVERY_BYTES)
    }

    pub(crate) fn add_leases(&mut self, sequences: Range<u64>, lease: Lease) {
        self.leases.get_or_insert_default().insert(sequences, lease);
    }

    /// Returns the messages that share one entry with this one, unless its lease is hashed.
    pub(super) fn leased_run(&self, sequence: u64) -> Option<(Range<u64>, Lease)> {
        self.leases.as_ref()?.run_at(sequence)
    }

    /// Ends the leases of a part of a [`Self::leased_run`].
    pub(super) fn remove_leased_run(&mut self, sequences: Range<u64>) {
        self.leases.as_mut().expect("they are leased").remove_run(sequences);
    }

    pub(crate) fn remove_lease(&mut self, sequence: u64) -> Option<Lease> {
        self.leases.as_mut()?.remove(sequence)
    }

    /// Returns the deadline and sequence number of the lease that expires first.
    pub(crate) fn next_lease_end(&mut self) -> Option<(MonoTime, u64)> {
        self.leases.as_mut()?.next_end()
    }

    /// Whether the message is unread, leased or awaiting redelivery.
    pub(crate) fn needs(&self, sequence: u64) -> bool {
        self.position <= sequence
            || self.lease(sequence).is_some()
            || self.redeliveries.contains_key(&sequence)
    }

    /// Discards leases and redeliveries and moves the cursor to `tail`. Keeps the waiters.
    pub(crate) fn reset(&mut self, tail: u64, garbage: &mut Garbage) {
        self.position = self.position.max(tail);
        self.unread = 0;
        self.has_other_loss = true;
        if let Some(leases) = self.leases.take() {
            leases.discard(garbage);
        }
        garbage.add(self.redeliveries.len(), std::mem::take(&mut self.redeliveries).into_iter());
    }

    pub(crate) fn shrink(&mut self) {
        if self.lease_count() == 0 {
            self.leases = None;
        } else if let Some(leases) = &mut self.leases {
            leases.shrink();
        }
    }

    /// Whether the state is that of a new group at `tail`, so that hibernation can discard
    /// it.
    pub(crate) fn is_drained_at(&self, tail: u64) -> bool {
        // A cursor below the tail matters even in an empty ring: it would see a message that
        // another group requeues.
        self.position >= tail
            && !self.in_use
            && self.unread == 0
            && self.lease_count() == 0
            && self.redeliveries.is_empty()
            && self.waiters.is_empty()
    }
}
