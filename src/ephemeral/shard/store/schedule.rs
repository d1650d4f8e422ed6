//! Sets the deadlines of rings (partitions) and queues, which `due` then processes.
//!
//! A ring has a single deadline, the earliest of its pending events; to *arm* a ring is to schedule
//! it. An idle ring first frees its buffers, then is compacted if possible (see `hibernate`), and
//! is finally *collected* (removed).

use super::Store;
use super::deadlines::DeadlineKind;
use crate::shard::keys::{QueueId, RingId, RingRef};
use crate::shard::partition::Ring;
use crate::types::Policy;
use queen_types::MonoTime;

impl Store {
    /// The start of the idle time of a ring or queue, which a pause can postpone.
    pub(crate) fn idle_since(&self, now: MonoTime, touched: MonoTime) -> MonoTime {
        self.registry.last_pause(now).idle_since(touched, self.settings.implicit_idle_ms)
    }

    /// Schedules the queue's next deadline: removal one idle period after `from`, or hibernation
    /// if it has no ring.
    pub(crate) fn arm_queue(&mut self, from: MonoTime, key: QueueId) {
        let queue = &self.queues[key];
        let mut at = MonoTime::NEVER;
        if queue.collects {
            at = self.settings.collection_at(from);
        }
        if queue.partitions.len() == 0 && self.can_hibernate(key) {
            at = at.min(self.hibernates_at(key));
        }
        let queue = &mut self.queues[key];
        if at < queue.armed.unwrap_or(MonoTime::NEVER) {
            queue.armed = Some(at);
            self.deadlines.insert(at, DeadlineKind::Queue(key, queue.shared.generation()));
        }
    }

    /// Ensures that the ring's deadline is no later than its shrink time, and that a push finds
    /// the messages which abandoned cursors can skip.
    pub(crate) fn arm_shrinking(&mut self, now: MonoTime, key: RingId) {
        let ring = &self.rings[key];
        if ring.armed.is_none_or(|at| at > self.settings.shrink_at(now)) || ring.may_skip() {
            self.arm_ring(now, key);
        }
    }

    /// Schedules the ring's next deadline. An earlier deadline is kept, because one spurious
    /// wake-up is cheaper than rescheduling on every lease.
    pub(crate) fn arm_ring(&mut self, now: MonoTime, key: RingId) {
        let ring = &self.rings[key];
        let Ring { queue, touched, armed, review_at, .. } = *ring;
        let can_shrink = ring.can_shrink();
        let is_empty = ring.slots.live() == 0;
        let ring_options = self.ring_options(queue);
        let ring = &mut self.rings[key];
        let mut at = ring.next_lease_end().min(review_at);
        let expiry = ring.next_expiry(ring_options);
        let mut can_free_at = expiry;
        let indexed_expiry = ring.indexed_expiry;
        if ring.shortage().is_some() {
            at = now;
        }
        if ring.abandoned.is_some() {
            if ring.may_skip() && !is_empty && self.options(queue).policy == Policy::Reject {
                can_free_at = MonoTime::ZERO;
            }
            self.list_for_shortage(now, key);
        }
        if can_free_at != indexed_expiry {
            self.index_by_expiry(key, can_free_at);
        }
        if expiry < at {
            let rounded_us = expiry.as_us().next_multiple_of(self.settings.ttl_tick_ms * 1_000);
            at = at.min(MonoTime::from_us(rounded_us).max(now));
        }
        if can_shrink {
            at = at.min(self.settings.shrink_at(touched));
        } else if is_empty && self.can_hibernate(queue) {
            at = at.min(self.hibernates_at(queue));
        }
        // If the ring was still in use at its collection time, check again after another idle
        // period.
        let collection = self.settings.collection_at(touched);
        at = at.min(if collection > now { collection } else { self.settings.collection_at(now) });
        let horizon = now.after_ms(86_400_000);
        let at = at.min(horizon);
        if armed.is_none_or(|armed| at < armed) {
            self.set_ring_deadline(key, at);
        }
    }

    /// Lets a shortage of the tenant or the broker find the ring's abandoned cursors.
    fn list_for_shortage(&mut self, now: MonoTime, key: RingId) {
        let queue = self.rings[key].queue;
        // A shortage restores a hibernated queue, which must not list it again.
        if !self.can_hibernate(queue)
            && let Some(abandoned) =
                self.rings[key].abandoned.as_mut().filter(|it| it.shortage.is_none())
            && std::mem::take(&mut abandoned.needs_listing)
        {
            self.registry.abandoned().insert(now, &self.queues[queue].shared);
        }
    }

    /// Moves the ring's entry in `by_expiry`, and reports the queue's earliest one.
    pub(super) fn index_by_expiry(&mut self, key: RingId, expiry: MonoTime) {
        let ring = &mut self.rings[key];
        let before = std::mem::replace(&mut ring.indexed_expiry, expiry);
        if before == expiry {
            return;
        }
        let queue = &mut self.queues[ring.queue];
        queue.by_expiry.update(key, before, expiry);
        if self.settings.shards > 1 {
            let earliest = queue.by_expiry.first().map_or(MonoTime::NEVER, |(at, _)| at);
            queue.shared.set_next_expiry(self.settings.shard, self.settings.shards, earliest);
        }
    }

    /// Replaces the ring's deadline. The previous entry becomes stale.
    pub(crate) fn set_ring_deadline(&mut self, key: RingId, at: MonoTime) {
        let ring = &mut self.rings[key];
        ring.armed = Some(at);
        self.deadlines.insert(at, DeadlineKind::Ring(RingRef { key, serial: ring.serial }));
    }
}
