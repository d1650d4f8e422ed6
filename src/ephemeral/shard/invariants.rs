//! Exhaustive consistency checks, run by tests between events.

use std::collections::BTreeSet;

use crate::shard::Shard;
use crate::shard::keys::QueueId;
use crate::shard::partition::LingerTotal;
use crate::shard::queue::name_index::QueueKey;
use crate::shard::store::deadlines::Entry;
use crate::types::PushStamp;
use queen_types::MonoTime;

impl Shard {
    /// Verifies the shard's invariants by scanning all of its state.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn check(&self) {
        let mut lingering = LingerTotal::default();
        for (_, ring) in self.store.rings.iter() {
            ring.check();
            lingering.messages += ring.lingering().messages;
            lingering.bytes += ring.lingering().bytes;
            let queue = &self.store.queues[ring.queue];
            assert!(ring.cursors.len() <= queue.groups.len());
            assert!(ring.armed.is_some(), "ring has no deadline");
            for cursor in ring.cursors.iter() {
                let group = &queue.groups[cursor.id];
                if ring.version >= group.version {
                    assert!(group.holds_all() || (cursor.is_named() && !group.is_deleted()));
                    let available = group.holds_all() && ring.has_available(cursor.id);
                    assert!(
                        !available || cursor.ready,
                        "ring with messages is not listed as ready"
                    );
                }
            }
        }
        assert_eq!(lingering, self.store.linger.total());
        if self.store.settings.shards == 1 {
            let active = self.store.rings.iter().map(|(_, ring)| ring.cursors.len());
            let hibernated = self.store.hibernated.iter();
            let hibernated = hibernated.map(|(_, hibernated)| hibernated.cursors as usize);
            let cursors: usize = active.chain(hibernated).sum();
            assert_eq!(cursors, self.store.registry.cursors());
        }
        self.check_queues();
        self.check_deadlines();
    }

    fn check_queues(&self) {
        let single_shard = self.store.settings.shards == 1;
        let active = || self.store.queues.iter().filter(|(_, queue)| !queue.is_dropped);
        for (key, queue) in active() {
            assert!(self.store.names.has(&queue.shared, QueueKey::Active(key)));
            self.check_hibernation(key);
            let rings = || queue.partitions.rings().map(|ring| &self.store.rings[ring]);
            assert!(rings().all(|ring| ring.queue == key));
            let indexed = rings().filter(|ring| ring.indexed_expiry < MonoTime::NEVER);
            assert_eq!(indexed.count(), queue.by_expiry.len());
            let indexed = rings().filter(|ring| ring.indexed_age < PushStamp::NEVER);
            assert_eq!(indexed.count(), queue.by_age.len());
            if single_shard {
                let length: u64 = rings().map(|ring| ring.slots.live()).sum();
                let bytes: u64 = rings().map(|ring| ring.slots.live_bytes()).sum();
                assert_eq!((length, bytes), (queue.shared.length(), queue.shared.bytes()));
                assert!(!queue.shared.is_dead(), "dead queue is still cached");
            }
        }
        for (key, hibernated) in self.store.hibernated.iter() {
            let shared = &hibernated.shared;
            assert!(self.store.names.has(shared, QueueKey::Hibernated(key)));
            if single_shard {
                assert_eq!((shared.length(), shared.bytes()), (0, 0));
                assert_eq!(shared.waiters(), 0);
                assert!(!shared.is_dead(), "dead queue is still cached");
            }
        }
        assert_eq!(self.store.names.len(), active().count() + self.store.hibernated.len());
    }

    /// A queue that can hibernate must have a deadline that triggers hibernation on time.
    fn check_hibernation(&self, key: QueueId) {
        let queue = &self.store.queues[key];
        if !self.store.can_hibernate(key) || queue.shared.is_dead() {
            return;
        }
        let armed = match queue.partitions.only() {
            Some(ring) => self.store.rings[ring].armed,
            None => queue.armed,
        };
        // Allow for clock skew: other cores also update the queue's last-use time.
        let latest = self.store.hibernates_at(key).after_ms(1_000);
        assert!(
            armed.is_some_and(|at| at <= latest),
            "hibernation is scheduled for {armed:?}, after {latest:?}"
        );
    }

    /// Every armed deadline must have an entry in the deadline queue.
    fn check_deadlines(&self) {
        let mut armed = self.store.rings.len()
            + self.blocked.len()
            + self.evictions.len()
            + self.store.unused_timers.by_generation.len();
        let queues = self.store.queues.iter();
        armed += queues.filter(|(_, queue)| queue.armed.is_some()).count();
        let hibernated = self.store.hibernated.iter();
        armed +=
            hibernated.filter(|(_, queue)| self.store.restores_at(queue) < MonoTime::NEVER).count();
        for waiter_id in self.store.waiters.waiter_ids() {
            self.store.check_waiter(waiter_id);
            let waiter = self.store.waiters.get(waiter_id).expect("waiter is parked");
            armed += 1 + usize::from(waiter.wake_at.is_some());
        }
        let current = self.store.deadlines.iter().filter(|entry| self.is_current(entry));
        let current: BTreeSet<&Entry> = current.collect();
        assert_eq!(armed, current.len(), "armed deadline has no entry");
    }
}
