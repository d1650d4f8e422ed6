//! Operations on rings (partitions).
//!
//! [`Store::with_ring`] runs each of them, and propagates its changes to the shared quotas and counters.

use super::Store;
use crate::registry::{DropCause, QueueRegistry, SharedQueue};
use crate::shard::keys::{QueueId, RingId, RingRef, RingSelector};
use crate::shard::partition::{Changes, Ring};
use crate::types::{Amount, Delivered, DropCounts, GroupId};
use queen_types::MonoTime;

/// The result of [`Store::with_ring`].
pub(crate) struct RingOutcome<R> {
    pub(crate) value: R,
    /// The groups for which messages became available again. The caller wakes their waiters.
    pub(crate) redelivered: Vec<GroupId>,
}

impl Store {
    /// Returns a partition's ring, with its groups brought up to date.
    pub(crate) fn find_ring(&mut self, queue: QueueId, partition: &str) -> Option<RingId> {
        let local = &self.queues[queue];
        let key = local.partitions.get(partition)?;
        self.sync_ring(key);
        Some(key)
    }

    /// Like `find_ring`, but only if the group has a cursor in the ring.
    pub(crate) fn find_ring_of(
        &mut self,
        queue: QueueId,
        partition: &str,
        group: GroupId,
    ) -> Option<RingId> {
        self.find_ring(queue, partition)
            .filter(|&ring| self.rings[ring].cursors.find(group).is_some())
    }

    /// Runs `operation` on a ring and applies its [`Changes`] to quotas, counters, ready lists and
    /// the linger limit.
    pub(crate) fn with_ring<R>(
        &mut self,
        key: RingId,
        operation: impl FnOnce(&mut Ring, &mut Changes) -> R,
    ) -> RingOutcome<R> {
        let mut ring = &mut self.rings[key];
        let Ring { queue, serial, .. } = *ring;
        let mut local = &mut self.queues[queue];
        if local.has_new_groups() || ring.version != local.version {
            self.sync_queue_groups(queue);
            self.sync_ring(key);
            ring = &mut self.rings[key];
            local = &mut self.queues[queue];
        }
        self.ring_visits += 1;
        let changes = &mut self.changes;
        let lingering = ring.lingering();
        let value = operation(ring, changes);
        ring.slots.finish_releases();
        self.linger.account(&local.shared, lingering, ring.lingering());
        self.overhead.update_ring(&local.shared, ring);
        changes.flush_counts(&local.shared, &self.registry, &mut self.statistics.dropped);
        local.index_by_age(key, ring);
        local.count_nonempty(ring);
        let has_window = local.has_window();
        let redelivered = std::mem::take(&mut changes.redelivered);
        if ring.cursors.has_losses {
            self.report_losses(key);
        }
        for &group in &redelivered {
            self.ready_lists().mark_ready(key, group);
        }
        if !self.changes.lingered.is_empty() {
            self.add_lingering(queue, RingRef { key, serial });
        }
        if has_window {
            self.ready_lists().mark_window_dirty(queue);
        }
        RingOutcome { value, redelivered }
    }

    /// Records the messages that have started to linger, then evicts lingering messages, oldest
    /// first, until they fit the shard's limit.
    fn add_lingering(&mut self, queue: QueueId, ring: RingRef) {
        // With tenancy, the evicted messages all belong to this queue's tenant.
        let queue = &self.queues[queue].shared;
        self.linger.push(queue, ring, &self.changes.lingered);
        self.changes.lingered.clear();
        while let Some(entry) = self.linger.pop_excess(queue) {
            let ring = self.rings.get_mut(entry.ring.key);
            if let Some(ring) = ring.filter(|ring| ring.serial == entry.ring.serial) {
                let before = ring.lingering();
                ring.slots.free_lingering_through(entry.first, entry.last);
                ring.slots.finish_releases();
                self.linger.account(queue, before, ring.lingering());
                self.overhead.update_ring(queue, ring);
            }
        }
        let rings = &self.rings;
        self.linger.compact(queue, |entry| {
            let ring = rings.get(entry.ring.key).filter(|ring| ring.serial == entry.ring.serial)?;
            ring.slots.last_lingering(entry.first, entry.last)
        });
    }

    /// Makes a lingering message live, so that it outlasts a lease. Returns `false` if it does not fit.
    #[cold]
    pub(crate) fn revive(&mut self, key: RingId, sequence: u64) -> bool {
        let Ring { queue, ref slots, .. } = self.rings[key];
        let fits =
            self.reserve_for_revival(queue, slots.get(sequence).expect("it lingers").payload.len());
        if fits {
            self.with_ring(key, |ring, _| ring.revive_lingering(sequence));
            self.report_oldest(queue);
        }
        fits
    }

    /// Requeues an `autoAck` message. If its quota was already released it must be reserved again,
    /// and the message is dropped if that fails. Returns the groups to wake.
    pub(crate) fn requeue_auto_acked(
        &mut self,
        now: MonoTime,
        key: RingId,
        group: GroupId,
        message: Delivered,
    ) -> Vec<GroupId> {
        let ring = &self.rings[key];
        let queue = ring.queue;
        if ring.is_newer_than(message.sequence) {
            // If the partition was collected and created again, nothing else reports this loss.
            self.set_gap(RingSelector { queue, ring: Some(key), group });
            return Vec::new();
        }
        if ring.cursors[group].needs(message.sequence) {
            return Vec::new();
        }
        let RingOutcome { value: is_live, redelivered } =
            self.with_ring(key, |ring, changes| ring.requeue_live(group, &message, changes));
        if is_live {
            return redelivered;
        }
        if self.with_ring(key, |ring, _| ring.skip_if_dropped(group, message.sequence)).value {
            return Vec::new();
        }
        let options = self.ring_options(queue);
        let expired = self.rings[key].deadline(options, message.pushed, message.ttl) <= now;
        if expired || !self.reserve_for_revival(queue, message.payload.len()) {
            self.with_ring(key, |ring, changes| {
                ring.record_lost(group, message.sequence);
                changes.dropped.ttl += u64::from(expired);
                changes.dropped.bounds += u64::from(!expired);
            });
            return Vec::new();
        }
        self.with_ring(key, |ring, changes| ring.revive(group, message, changes)).redelivered
    }

    /// Drops the old messages of the unattended rings of a full queue, if its rules allow that.
    /// Returns another shard that may have some.
    #[cold]
    pub(crate) fn drop_unattended(
        &mut self,
        now: MonoTime,
        queue: QueueId,
        steps: &mut usize,
    ) -> Option<u16> {
        let rules = self.cursor_rules(now, queue);
        let is_old = |pushed| rules.old_at(pushed) <= now;
        let next_ring = |store: &Store| store.queues[queue].oldest().filter(|&(at, _)| is_old(at));
        let local = &self.queues[queue];
        let remote =
            local.shared.oldest_elsewhere(self.settings.shard).filter(|&(_, at)| is_old(at));
        if (next_ring(self).is_none() && remote.is_none()) || !rules.may_drop_old(local) {
            return None;
        }
        while let Some((_, key)) = next_ring(self).filter(|_| *steps > 0) {
            self.sync_ring(key);
            self.review_cursors(now, key);
            if self.rings[key].is_unattended {
                self.with_ring(key, |ring, changes| ring.drop_old(is_old, steps, changes));
            }
            *steps = steps.saturating_sub(1 + self.rings[key].cursors.len());
            self.arm_ring(now, key);
        }
        remote.map(|(shard, _)| shard)
    }
}

impl Changes {
    /// Releases the quotas and counts the drops, and resets both.
    #[inline]
    pub(crate) fn flush_counts(
        &mut self,
        queue: &SharedQueue,
        registry: &QueueRegistry,
        shard_drops: &mut DropCounts,
    ) {
        if self.released > 0 {
            if self.unreserved != Amount::default() {
                self.deduct_unreserved();
            }
            let bytes = std::mem::take(&mut self.released_bytes);
            queue.release(std::mem::take(&mut self.released), bytes);
            queue.tenant().budget().release(bytes);
            registry.broker().release(bytes);
        }
        let count = |cause, dropped: &mut u64, total: &mut u64| {
            if *dropped > 0 {
                queue.count_drops(cause, *dropped);
                *total += std::mem::take(dropped);
            }
        };
        let DropCounts { bounds, ttl, retry, abandoned } = &mut self.dropped;
        count(DropCause::Bounds, bounds, &mut shard_drops.bounds);
        count(DropCause::Ttl, ttl, &mut shard_drops.ttl);
        count(DropCause::Retry, retry, &mut shard_drops.retry);
        count(DropCause::Abandoned, abandoned, &mut shard_drops.abandoned);
    }
}
