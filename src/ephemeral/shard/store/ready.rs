//! Keeps track of the rings (partitions) that have messages for wildcard pops, which name no partition.
//!
//! Each group has a *ready list* of such rings on each shard. The other shards see a summary in
//! `SharedGroup`: a *ready bit* or, with a window buffer, a *window count* of the available messages.
//! The queue's home shard is notified of both at the end of the event.

use super::Store;
use crate::shard::collections::chunked_slab::ChunkedSlab;
use crate::shard::keys::{QueueId, RingId, RingRef, RingSelector};
use crate::shard::partition::Ring;
use crate::shard::queue::LocalQueue;
use crate::shard::settings::ShardSettings;
use crate::types::GroupId;
use queen_types::limits;

/// The parts of a [`Store`] that its ready lists consist of.
pub(crate) struct ReadyLists<'a> {
    settings: &'a ShardSettings,
    queues: &'a mut ChunkedSlab<QueueId, LocalQueue>,
    rings: &'a mut ChunkedSlab<RingId, Ring>,
    notifications: &'a mut HomeNotifications,
}

/// The changes that `delivery` announces to the home shards of their queues at the end of the event.
#[derive(Debug, Default)]
pub(crate) struct HomeNotifications {
    /// The (queue, generation, group) of each group that may have messages or a gap.
    pub(crate) ready: Vec<(QueueId, u64, GroupId)>,
    /// The (queue, generation) of each queue whose window counts may have changed.
    pub(crate) dirty_windows: Vec<(QueueId, u64)>,
}

impl Store {
    #[inline(always)]
    pub(crate) fn ready_lists(&mut self) -> ReadyLists<'_> {
        let Store { settings, queues, rings, notifications, .. } = self;
        ReadyLists { settings, queues, rings, notifications }
    }
}

impl ReadyLists<'_> {
    /// Adds the ring to the group's ready list if it has messages and is not listed yet.
    #[inline]
    pub(crate) fn mark_ready(&mut self, key: RingId, group: GroupId) {
        let ring = &mut self.rings[key];
        if ring.cursors[group].ready
            || !self.queues[ring.queue].groups[group].holds_all()
            || !ring.has_available(group)
        {
            return;
        }
        ring.cursors[group].ready = true;
        let entry = RingRef { key, serial: ring.serial };
        let key = ring.queue;
        let queue = &mut self.queues[key];
        queue.groups[group].ready.push_back(entry);
        if self.settings.shards > 1 && !queue.has_window() {
            self.set_ready_bit(key, group);
        }
    }

    /// Bitmask of the other shards that may have messages for a wildcard pop. It changes
    /// concurrently, so callers must base each decision on a single read.
    #[inline]
    pub(crate) fn ready_remote_shards(&self, selector: RingSelector) -> u64 {
        if self.settings.shards == 1 || selector.ring.is_some() {
            return 0;
        }
        let group = &self.queues[selector.queue].groups[selector.group];
        group.shared.ready() & !(1 << self.settings.shard)
    }

    /// Sets this shard's ready bit and schedules a notification to the home shard.
    fn set_ready_bit(&mut self, queue: QueueId, group: GroupId) {
        let state = &self.queues[queue].groups[group];
        if state.ready.len() == 1 {
            state.shared.set_ready(self.settings.shard, true);
        }
        self.schedule_ready_notification(queue, group);
    }

    pub(crate) fn schedule_ready_notification(&mut self, queue: QueueId, group: GroupId) {
        let local = &self.queues[queue];
        if local.home != self.settings.shard {
            self.notifications.ready.push((queue, local.shared.generation(), group));
        }
    }

    /// Clears this shard's ready bit, unless a sweep may still find messages for a new group. With
    /// a window buffer, `flush_window_counts` maintains the bit instead.
    #[inline]
    pub(crate) fn clear_ready_bit(&mut self, queue: QueueId, group: GroupId) {
        let local = &self.queues[queue];
        let state = &local.groups[group];
        if self.settings.shards > 1
            && state.holds_all()
            && !local.has_window()
            && !local.is_joining(group)
        {
            state.shared.set_ready(self.settings.shard, false);
        }
    }

    /// Recomputes the ready bits, for example after the window buffer was enabled or disabled.
    pub(crate) fn recompute_ready_bits(&mut self, queue: QueueId) {
        if self.settings.shards == 1 {
            return;
        }
        self.mark_window_dirty(queue);
        if self.queues[queue].has_window() {
            return;
        }
        for group in self.queues[queue].wildcard_groups.clone() {
            let state = &self.queues[queue].groups[group];
            let ready = !state.ready.is_empty() || self.queues[queue].is_joining(group);
            state.shared.set_ready(self.settings.shard, ready);
            if ready {
                self.schedule_ready_notification(queue, group);
            }
        }
    }

    /// Removes drained and collected rings from the front of the ready list. Returns whether a ring
    /// with messages may remain; if not, clears the ready bit.
    pub(crate) fn prune_ready_list(&mut self, queue: QueueId, group: GroupId) -> bool {
        for _ in 0..limits::EXPIRE_STEP_MAX {
            let state = &mut self.queues[queue].groups[group];
            let Some(&entry) = state.ready.front() else {
                self.clear_ready_bit(queue, group);
                return false;
            };
            match self.rings.resolve(entry) {
                Some(ring) if self.rings[ring].has_available(group) => return true,
                Some(ring) => self.rings[ring].cursors[group].ready = false,
                None => {
                    let state = &mut self.queues[queue].groups[group];
                    state.stale = state.stale.saturating_sub(1);
                }
            }
            let state = &mut self.queues[queue].groups[group];
            state.ready.pop_front();
        }
        true
    }

    /// Removes the drained and collected rings among the first `count` of a ready list.
    pub(super) fn unlist_drained(&mut self, queue: QueueId, group: GroupId, count: usize) {
        let entries = Vec::from_iter(self.queues[queue].groups[group].ready.drain(..count));
        for entry in entries.into_iter().rev() {
            let ring = self.rings.resolve(entry).map(|ring| &mut self.rings[ring]);
            let state = &mut self.queues[queue].groups[group];
            match ring {
                Some(ring) if ring.has_available(group) => state.ready.push_front(entry),
                Some(ring) => ring.cursors[group].ready = false,
                None => state.stale = state.stale.saturating_sub(1),
            }
        }
    }

    /// Compacts ready lists in which most entries refer to collected rings.
    pub(super) fn drop_stale_entries(&mut self, queue: QueueId) {
        let rings = &self.rings;
        let exists =
            |entry: &RingRef| rings.get(entry.key).is_some_and(|ring| ring.serial == entry.serial);
        let queue = &mut self.queues[queue];
        for &id in &queue.wildcard_groups {
            let group = &mut queue.groups[id];
            if group.stale as usize * 2 > group.ready.len() {
                group.ready.retain(exists);
                group.stale = 0;
            }
        }
    }

    /// Schedules `flush_window_counts` for a windowed queue whose home is another shard.
    #[inline]
    pub(crate) fn mark_window_dirty(&mut self, queue: QueueId) {
        let local = &mut self.queues[queue];
        let must_flush = self.settings.shards > 1
            && local.home != self.settings.shard
            && !local.window_dirty
            && local.has_window();
        if must_flush {
            local.window_dirty = true;
            self.notifications.dirty_windows.push((queue, local.shared.generation()));
        }
    }

    /// Zeroes the counts of a queue that hibernates before they could be flushed.
    pub(super) fn clear_window_counts(&self, queue: QueueId) {
        let local = &self.queues[queue];
        if local.window_dirty {
            for group in local.groups.iter() {
                group.shared.set_available(self.settings.shard, self.settings.shards, 0);
            }
        }
    }
}
