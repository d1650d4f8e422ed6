//! Parks and unparks pops.
//!
//! A pop that finds no messages is *parked* as a *waiter*. A pop for one partition parks on that
//! partition's ring; a wildcard pop, which names none, parks on the queue's home shard (see `routing`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Store;
use super::deadlines::DeadlineKind;
use super::overhead::WAITER_BYTES;
use super::waiters::Waiter;
use crate::registry::{QueueRemoved, SharedGroup};
use crate::shard::keys::{QueueId, RingId, WaiterId};
use crate::types::GroupId;
use queen_types::MonoTime;

/// A waiter removed from a deleted queue, with the names needed to park it again.
pub(crate) struct DetachedWaiter {
    pub(crate) waiter_id: WaiterId,
    pub(crate) waiter: Waiter,
    pub(crate) group: Arc<SharedGroup>,
    pub(crate) partition: Option<Arc<str>>,
}

impl Store {
    pub(crate) fn park(
        &mut self,
        now: MonoTime,
        waiter_id: WaiterId,
        waiter: Waiter,
    ) -> Result<(), QueueRemoved> {
        let queue = &mut self.queues[waiter.selector.queue];
        if !queue.shared.add_waiter() {
            return Err(QueueRemoved);
        }
        self.overhead.add_waiter(&queue.shared, WAITER_BYTES);
        let first = match waiter.selector.ring {
            Some(ring) => self.rings[ring].cursors[waiter.selector.group].waiters.insert(waiter_id),
            None => {
                assert_eq!(queue.home, self.settings.shard, "not the home shard");
                let group = &mut queue.groups[waiter.selector.group];
                group.shared.add_waiter();
                group.waiters.insert(waiter_id)
            }
        };
        assert!(first);
        if let Some(ring) = waiter.selector.ring {
            self.report_use(now, ring, waiter.selector.group);
        }
        self.ready_lists().mark_window_dirty(waiter.selector.queue);
        self.deadlines.insert(waiter.deadline, DeadlineKind::Timeout(waiter_id.serial()));
        self.traffic().record_start_of_wait(now, waiter.selector.queue, waiter.request_id);
        let Waiter { selector, gaps, .. } = waiter;
        self.waiters.insert(waiter_id, waiter);
        if gaps && self.has_gap(selector) {
            self.wake_for_gap(selector);
        }
        Ok(())
    }

    /// Removes a waiter, if it is still parked. Waiting counts as use, so this restarts the idle
    /// period.
    pub(crate) fn unpark(&mut self, now: MonoTime, waiter_id: WaiterId) -> Option<Waiter> {
        let waiter = self.waiters.remove(waiter_id)?;
        self.touch_group(now, waiter.selector);
        let queue = &mut self.queues[waiter.selector.queue];
        queue.shared.touch(now);
        queue.shared.remove_waiter();
        self.overhead.add_waiter(&queue.shared, -WAITER_BYTES);
        let was_listed = match waiter.selector.ring {
            Some(ring) => {
                self.rings[ring].cursors[waiter.selector.group].waiters.remove(&waiter_id)
            }
            None => {
                let group = &mut queue.groups[waiter.selector.group];
                group.shared.remove_waiter();
                group.waiters.remove(&waiter_id)
            }
        };
        assert!(was_listed);
        if let Some(ring) = waiter.selector.ring {
            self.report_use(now, ring, waiter.selector.group);
        }
        self.ready_lists().mark_window_dirty(waiter.selector.queue);
        self.traffic().record_end_of_wait(now, waiter.selector.queue, waiter.request_id);
        self.arm_hibernation(now, waiter.selector.queue);
        Some(waiter)
    }

    pub(crate) fn unpark_all(&mut self, now: MonoTime, queue: QueueId) -> Vec<DetachedWaiter> {
        let waiter_ids = self.waiters_of(queue);
        let mut parked = Vec::with_capacity(waiter_ids.len());
        for waiter_id in waiter_ids {
            let waiter = self.unpark(now, waiter_id).expect("waiter is parked");
            let group = Arc::clone(&self.queues[queue].groups[waiter.selector.group].shared);
            let partition =
                waiter.selector.ring.map(|ring| Arc::clone(&self.rings[ring].partition));
            parked.push(DetachedWaiter { waiter_id, waiter, group, partition });
        }
        parked
    }

    /// Returns all pops parked on a queue, oldest first.
    pub(crate) fn waiters_of(&self, queue: QueueId) -> Vec<WaiterId> {
        let local = &self.queues[queue];
        if self.waiters.len() < local.partitions.len() * local.groups.len().max(1) {
            return self.waiters.on_queue(queue);
        }
        let mut waiter_ids: Vec<WaiterId> =
            local.groups.iter().flat_map(|group| group.waiters.iter().copied()).collect();
        for ring in local.partitions.rings() {
            let groups = &self.rings[ring].cursors;
            waiter_ids.extend(groups.iter().flat_map(|group| group.waiters.iter().copied()));
        }
        waiter_ids.sort_unstable();
        waiter_ids
    }

    pub(crate) fn waiters_by_group(&self, queue: QueueId) -> BTreeMap<GroupId, Vec<WaiterId>> {
        let mut by_group: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for waiter_id in self.waiters_of(queue) {
            let waiter = self.waiters.get(waiter_id).expect("waiter is parked");
            by_group.entry(waiter.selector.group).or_default().push(waiter_id);
        }
        by_group
    }

    /// Whether an older pop is parked on this ring. Its open window has priority for the messages.
    pub(crate) fn has_older_waiter(
        &self,
        ring: RingId,
        group: GroupId,
        waiter_id: Option<WaiterId>,
    ) -> bool {
        waiter_id.is_some_and(|waiter_id| {
            let waiters = &self.rings[ring].cursors[group].waiters;
            waiters.first().is_some_and(|first| *first < waiter_id)
        })
    }

    /// Verifies that a parked pop is on its wait list. Used by tests.
    pub(crate) fn check_waiter(&self, waiter_id: WaiterId) {
        let waiter = self.waiters.get(waiter_id).expect("waiter is parked");
        let queue = &self.queues[waiter.selector.queue];
        let group = waiter.selector.group;
        let listed = match waiter.selector.ring {
            Some(ring) => self.rings[ring].cursors[group].waiters.contains(&waiter_id),
            None => queue.groups[group].waiters.contains(&waiter_id),
        };
        assert!(listed, "waiter is missing from its wait list");
    }
}
