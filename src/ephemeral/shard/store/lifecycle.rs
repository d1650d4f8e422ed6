//! Creates and frees the local state of queues and rings (partitions).

use std::sync::Arc;

use super::Store;
use super::candidates::CandidateId;
use super::kept::is_kept_under_pressure;
use crate::registry::{Hold, SharedQueue};
use crate::shard::keys::{QueueId, RingId};
use crate::shard::partition::{Progress, Ring};
use crate::shard::queue::LocalQueue;
use crate::shard::queue::name_index::QueueKey;
use queen_types::{DEFAULT_PARTITION, MonoTime, TenantId, limits};

impl Store {
    pub(crate) fn find_and_restore(
        &mut self,
        now: MonoTime,
        tenant: TenantId,
        name: &str,
    ) -> Option<QueueId> {
        Some(match self.find_name(tenant, name)? {
            QueueKey::Active(key) => key,
            QueueKey::Hibernated(key) => self.restore(now, key),
        })
    }

    /// `collects` makes this shard responsible for removing the queue once it is idle.
    pub(crate) fn add_queue(&mut self, shared: Arc<SharedQueue>, collects: bool) -> QueueId {
        let home = self.home_of(&shared);
        let touched = shared.touched();
        let mut queue = LocalQueue::new(shared, home);
        queue.collects = collects;
        queue.sync_groups();
        self.overhead.add_storage(&queue.shared, queue.overhead_bytes());
        let key = self.queues.insert(queue);
        self.arm_queue(touched, key);
        self.names.insert(&self.queues[key].shared, QueueKey::Active(key));
        key
    }

    /// Drops a queue and its messages from this shard. It must have no waiters.
    pub(crate) fn drop_queue(&mut self, key: QueueId) {
        let queue = &mut self.queues[key];
        queue.is_dropped = true;
        queue.version += 1;
        queue.reset_version = queue.version;
        self.names.remove(&queue.shared, QueueKey::Active(key));
        let generation = queue.shared.generation();
        self.reclaimer.remove(&queue.shared, CandidateId::Queue { generation });
        self.unused_timers.stop(generation);
        for ring in self.rings_to_update_now(key) {
            self.free_ring(ring);
        }
        if !self.queues[key].is_sweeping {
            self.free_queue(key);
        }
    }

    pub(crate) fn free_queue(&mut self, key: QueueId) {
        let queue = self.queues.remove(key);
        assert_eq!(queue.partitions.len(), 0, "freed a queue that has rings");
        self.traffic().discard(&queue);
        self.overhead.add_storage(&queue.shared, -queue.overhead_bytes());
    }

    /// Creates a partition's ring. The caller must have called `check_partition_fits`.
    pub(crate) fn create_ring(&mut self, now: MonoTime, queue: QueueId, partition: &str) -> RingId {
        let serial = self.next_serial();
        let local = &mut self.queues[queue];
        assert!(local.partitions.len() < limits::PARTITIONS_MAX);
        let partition = match partition {
            DEFAULT_PARTITION => Arc::clone(&self.default_partition),
            other => Arc::from(other),
        };
        let base = self.highest_sequence + 1;
        let mut ring = Ring::new(Arc::clone(&partition), queue, serial, base);
        local.wildcard_groups.iter().for_each(|&group| ring.add_cursor(group));
        self.registry.update_cursors(0, ring.cursors.len());
        ring.had_reader = self.left_partitions.contains(&local.shared, &partition);
        ring.touched = now;
        ring.version = local.version;
        self.overhead.update_ring(&local.shared, &mut ring);
        let key = self.rings.insert(ring);
        local.partitions.insert(partition, key);
        local.shared.add_partition();
        self.add_reclaim_candidate(now, key);
        self.review_cursors(now, key);
        self.arm_ring(now, key);
        key
    }

    /// Makes a ring that has been created or restored a candidate.
    #[inline]
    pub(super) fn add_reclaim_candidate(&mut self, now: MonoTime, key: RingId) {
        let ring = &self.rings[key];
        if self.settings.implicit_idle_ms > 0 && &*ring.partition != DEFAULT_PARTITION {
            let queue = &self.queues[ring.queue].shared;
            self.reclaimer.insert(now, queue, CandidateId::Partition(key));
        }
    }

    /// Frees a ring of a dropped queue, with its messages.
    pub(crate) fn free_ring(&mut self, key: RingId) {
        // `drop_queue` marked the queue as reset, so this frees the ring's messages.
        self.sync_ring(key);
        self.drop_ring(key);
    }

    fn drop_ring(&mut self, key: RingId) {
        self.index_by_expiry(key, MonoTime::NEVER);
        let ring = self.rings.remove(key);
        let queue = &mut self.queues[ring.queue];
        queue.partitions.remove(&ring.partition);
        queue.shared.remove_partition();
        if ring.had_reader && !queue.shared.was_deleted() {
            self.left_partitions.insert(&queue.shared, &ring.partition, ring.had_deliveries());
        }
        self.overhead.remove_ring(&queue.shared, &ring);
        self.reclaimer.remove(&queue.shared, CandidateId::Partition(key));
        assert_eq!(ring.slots.live(), 0, "dropped a ring with live messages");
        self.registry.update_cursors(ring.cursors.len(), 0);
        self.linger.account(&queue.shared, ring.lingering(), Default::default());
    }

    /// Removes one empty, idle ring of a live queue.
    pub(crate) fn collect_ring(&mut self, now: MonoTime, key: RingId) {
        self.wake_cursors(key);
        let ring = &mut self.rings[key];
        assert!(ring.is_idle());
        let queue = &mut self.queues[ring.queue];
        for cursor in ring.cursors.iter_mut() {
            let group = &mut queue.groups[cursor.id];
            group.set_has_stored_deliveries(cursor, false);
            group.stale += u32::from(cursor.ready);
            if cursor.is_named() {
                queue.shared.release_hold(now, &group.shared, Hold::Partition);
            }
        }
        let queue = ring.queue;
        self.drop_ring(key);
        self.ready_lists().drop_stale_entries(queue);
        self.arm_hibernation(now, queue);
    }

    /// Collects a ring if it is empty, unless a client could lose a message by that.
    pub(crate) fn reclaim_ring(&mut self, now: MonoTime, key: RingId, steps: &mut usize) {
        self.sync_ring(key);
        let ring = &self.rings[key];
        let queue = &self.queues[ring.queue];
        *steps = steps.saturating_sub(ring.cursors.len());
        let is_idle = ring.is_idle();
        let is_kept = is_kept_under_pressure(queue, ring);
        let kept_bytes =
            if is_idle && is_kept { self.overhead.bytes_with_cursors(ring) } else { 0 };
        self.reclaimer.set_kept_bytes(&queue.shared, CandidateId::Partition(key), kept_bytes);
        if is_idle
            && !is_kept
            && self.with_ring(key, |ring, _| ring.shrink(steps)).value == Progress::Finished
        {
            // An eviction ends a lease without reporting that its group is no longer busy.
            self.report_ring_use(now, key);
            self.collect_ring(now, key);
        }
    }
}
