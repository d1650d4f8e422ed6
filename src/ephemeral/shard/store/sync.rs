//! Applies the changes of a whole queue to its rings (partitions).
//!
//! A reset, a gap, a new TTL, or a new or deleted group takes effect at once, by incrementing
//! `LocalQueue::version`. [`Store::sync_ring`] applies it to a ring before that ring is next used,
//! and a sweep visits the remaining ones. A small queue is updated at once, without a sweep.

use super::Store;
use crate::shard::keys::{QueueId, RingId};
use crate::shard::partition::Changes;
use queen_types::MonoTime;

impl Store {
    /// Adds cursors for newly registered groups. Must precede every ring operation, which could
    /// otherwise release a message that a new group has not consumed.
    #[inline]
    pub(crate) fn sync_queue_groups(&mut self, key: QueueId) {
        if self.queues[key].has_new_groups() {
            self.add_new_groups(key);
        }
    }

    #[cold]
    fn add_new_groups(&mut self, key: QueueId) {
        let queue = &mut self.queues[key];
        let known = queue.wildcard_groups.len();
        let bytes = queue.overhead_bytes();
        queue.sync_groups();
        self.overhead.add_storage(&queue.shared, queue.overhead_bytes() - bytes);
        let added = queue.wildcard_groups[known..].to_vec();
        if added.is_empty() {
            return;
        }
        queue.version += 1;
        for &group in &added {
            queue.groups[group].version = queue.version;
        }
        for ring in self.rings_to_update_now(key) {
            self.sync_ring(ring);
        }
        for group in added {
            if self.queues[key].groups[group].ready.is_empty() {
                self.ready_lists().clear_ready_bit(key, group);
            }
        }
        self.ready_lists().mark_window_dirty(key);
    }

    /// Resets the queue's local rings and returns the number of messages dropped, or 0 if a sweep
    /// will report it.
    pub(crate) fn reset_rings(&mut self, now: MonoTime, queue: QueueId) -> u64 {
        let local = &mut self.queues[queue];
        local.version += 1;
        local.reset_version = local.version;
        local.by_age_version = local.version;
        self.sync_rings(now, queue);
        self.report_oldest(queue);
        self.ready_lists().mark_window_dirty(queue);
        let local = &mut self.queues[queue];
        if local.is_sweeping { 0 } else { std::mem::take(&mut local.reset_dropped) }
    }

    /// Applies a new version of a queue to its rings, or leaves that to a sweep.
    pub(crate) fn sync_rings(&mut self, now: MonoTime, queue: QueueId) {
        for ring in self.rings_to_update_now(queue) {
            self.sync_ring(ring);
            self.report_ring_use(now, ring);
            self.arm_ring(now, ring);
        }
    }

    /// Applies the changes to the queue that the ring has missed.
    #[inline]
    pub(crate) fn sync_ring(&mut self, key: RingId) {
        let ring = &self.rings[key];
        if ring.version != self.queues[ring.queue].version {
            self.apply_queue_changes(key);
        }
    }

    #[cold]
    pub(crate) fn apply_queue_changes(&mut self, key: RingId) {
        self.ring_visits += 1;
        let ring = &mut self.rings[key];
        let queue = ring.queue;
        let mut changes = Changes::default();
        let local = &mut self.queues[queue];
        let seen = std::mem::replace(&mut ring.version, local.version);
        ring.keep_expired(local.expired_before);
        if seen < local.reset_version {
            local.reset_dropped += ring.slots.live();
            self.linger.account(&local.shared, ring.lingering(), Default::default());
            if local.shared.was_abandoned() {
                changes.dropped.abandoned += ring.slots.live();
            }
            ring.reset(&mut changes, &mut self.garbage);
        }
        if seen < local.gap_version {
            ring.cursors.iter_mut().for_each(|cursor| cursor.has_other_loss |= cursor.is_named());
        }
        let known = ring.cursors.len();
        let touched = ring.touched;
        ring.remove_cursors(&mut self.garbage, |cursor| {
            let group = &local.groups[cursor.id];
            // A change of the group has emptied its ready list.
            cursor.ready &= seen >= group.version;
            let is_deleted = seen < group.deleted_version;
            if !is_deleted && (cursor.is_named() || group.holds_all()) {
                return false;
            }
            if !is_deleted {
                group.shared.losses.add_skipped(cursor.skipped);
                group.set_has_stored_deliveries(cursor, false);
                if cursor.in_use {
                    group.shared.end_use(touched);
                }
            }
            self.overhead.add_leases(&local.shared, -i64::from(cursor.charged_bytes));
            true
        });
        local.wildcard_groups.iter().for_each(|&group| ring.add_cursor(group));
        self.overhead.update_ring(&local.shared, ring);
        self.registry.update_cursors(known, ring.cursors.len());
        changes.flush_counts(&local.shared, &self.registry, &mut self.statistics.dropped);
        local.count_nonempty(ring);
        local.index_by_age(key, ring);
        for group in ring.cursors.awake_ids() {
            if seen < self.queues[queue].groups[group].version {
                self.ready_lists().mark_ready(key, group);
            }
        }
        self.report_losses(key);
    }

    /// Returns the rings for the caller to update now, or none if a sweep will.
    pub(crate) fn rings_to_update_now(&mut self, queue: QueueId) -> Vec<RingId> {
        self.sweeps.update(queue, &mut self.queues[queue])
    }
}
