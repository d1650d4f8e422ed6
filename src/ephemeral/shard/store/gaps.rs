//! Reports the messages that a group has missed: in its `skipped` count, and as a *gap* to one pop
//! with `gaps=true`.
//!
//! A ring records a loss in the cursor, and `Store::with_ring` calls [`Store::report_losses`]. The
//! gap of a group that holds all partitions is shared between shards. That of any other group stays
//! in the cursor, so that a partition which it has left causes no gaps in the one that it reads.

use super::Store;
use super::deadlines::DeadlineKind;
use crate::shard::keys::{RingId, RingSelector};
use queen_types::MonoTime;

impl Store {
    #[cold]
    pub(super) fn report_losses(&mut self, ring: RingId) {
        let queue = self.rings[ring].queue;
        for (group, skipped) in self.rings[ring].cursors.take_losses() {
            self.queues[queue].groups[group].shared.losses.add_skipped(skipped);
            self.set_gap(RingSelector { queue, ring: Some(ring), group });
        }
    }

    pub(crate) fn set_gap(&mut self, selector: RingSelector) {
        let group = &self.queues[selector.queue].groups[selector.group];
        let is_new = match selector.ring.filter(|_| !group.holds_all()) {
            Some(ring) => {
                !std::mem::replace(&mut self.rings[ring].cursors[selector.group].has_gap, true)
            }
            None => group.shared.losses.set_gap(),
        };
        // An earlier gap from another partition has not woken the pops of this one.
        if is_new || group.shared.losses.has_new_gap() {
            self.wake_for_gap(selector);
        }
        if is_new {
            self.ready_lists().schedule_ready_notification(selector.queue, selector.group);
        }
    }

    pub(crate) fn has_gap(&self, RingSelector { queue, ring, group }: RingSelector) -> bool {
        self.queues[queue].groups[group].shared.losses.has_gap()
            || ring.is_some_and(|ring| self.rings[ring].cursors[group].has_gap)
    }

    pub(crate) fn take_gap(&mut self, RingSelector { queue, ring, group }: RingSelector) -> bool {
        let in_cursor =
            ring.is_some_and(|ring| std::mem::take(&mut self.rings[ring].cursors[group].has_gap));
        self.queues[queue].groups[group].shared.losses.take_gap() || in_cursor
    }

    /// Makes one parked pop that has asked for gaps time out at once.
    pub(crate) fn wake_for_gap(&mut self, RingSelector { queue, ring, group }: RingSelector) {
        let on_partition = ring.iter().flat_map(|&ring| &self.rings[ring].cursors[group].waiters);
        for &id in on_partition.chain(&self.queues[queue].groups[group].waiters) {
            let waiter = self.waiters.get_mut(id).expect("a listed waiter is parked");
            // A pop that does not wait is about to return anyway.
            if waiter.gaps && waiter.waits {
                waiter.deadline = MonoTime::ZERO;
                self.deadlines.insert(waiter.deadline, DeadlineKind::Timeout(id.serial()));
                return;
            }
        }
    }
}
