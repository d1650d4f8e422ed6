//! Removes entries from the cache and from the indexes that refer to them.
//!
//! The scheduler calls [`Cache::enforce_limits`] after each successful commit, and `usage` chooses
//! the entries. A request that needs an evicted entry is blocked until it has been loaded again.

use super::{Cache, CacheEntry, CachedPartition, CachedQueue, Load, PartitionRef, QueueKey};
use crate::storage::{CursorRead, PartitionLookup};

impl Cache {
    pub(super) fn remove_queue(&mut self, key: QueueKey) -> CachedQueue {
        self.usage.remove(CacheEntry::Queue(key));
        let queue = self.queues.remove(&key).expect("the queue is cached");
        self.matching_groups.remove(queue.tenant, key);
        for (&(group_id, id), &time_us) in &queue.ready_at_us {
            let partition = PartitionRef { queue: key, id };
            self.deadlines.remove(&(time_us, partition.cursor(group_id)));
        }
        let keys = self.queue_keys.get_mut(&queue.tenant).expect("the tenant has a queue");
        keys.remove(&queue.name);
        if keys.is_empty() {
            self.queue_keys.remove(&queue.tenant);
        }
        *queue
    }

    fn remove_partition(&mut self, PartitionRef { queue: key, id }: PartitionRef) {
        if self.partition_queues.get(&id) == Some(&key) {
            self.partition_queues.remove(&id);
        }
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        let CachedPartition { name, exists, cursors, .. } =
            queue.partitions.remove(&id).expect("it was charged");
        queue.partition_ids.remove(&name);
        if queue.partitions.len() < queue.partitions.capacity() / 8 {
            queue.partitions.shrink_to_fit();
            queue.partition_ids.shrink_to_fit();
        }
        if exists {
            queue.is_complete = false;
            for lookup in
                [PartitionLookup::Id(id), PartitionLookup::Name { queue_id: queue.id(), name }]
            {
                self.loads_in_flight.remove(&Load::Partition(key, lookup));
            }
            // Only a cached cursor can have changed.
            for group_id in cursors.iter().map(|cursor| Some(cursor.0)).chain([None]) {
                let read = CursorRead { partition_id: id, group_id };
                self.loads_in_flight.remove(&Load::Cursors(key, read));
            }
        }
    }

    /// Removes a partition that the current batch deletes.
    pub(crate) fn delete_partition(&mut self, partition: PartitionRef) {
        self.trim_partition(partition.id, i64::MAX);
        self.signal(partition.queue, Some(partition.id), None);
        let is_complete = self.queue(partition.queue).is_complete;
        self.evict(CacheEntry::Partition(partition), 0);
        self.queue_mut(partition.queue).is_complete = is_complete;
    }

    /// Evicts entries until the budgets are met. Everything planned must have been committed.
    pub(crate) fn enforce_limits(&mut self, now_us: i64) {
        for entry in std::mem::take(&mut self.transient) {
            if self.usage.is_pinned(entry) {
                self.transient.push(entry);
            } else {
                self.evict(entry, now_us);
            }
        }
        self.usage.begin_eviction();
        while let Some(entry) = self.usage.next_victim() {
            self.evict(entry, now_us);
        }
    }

    pub(super) fn evict(&mut self, entry: CacheEntry, now_us: i64) {
        match entry {
            CacheEntry::Queue(key) => {
                // Waiting pops rely on the queue's deadlines, and must set them again.
                let queue = self.queue(key);
                if queue.has_coarse_deadlines || !queue.ready_at_us.is_empty() {
                    self.signal(key, None, None);
                }
                self.remove_queue(key);
            }
            CacheEntry::Partition(partition) => self.remove_partition(partition),
            CacheEntry::PartitionOwner { partition_id } => {
                self.partition_owners.remove(&partition_id);
            }
            CacheEntry::State(id) => self.remove_state(id),
            CacheEntry::Semaphore(id) => self.remove_semaphore(id),
            CacheEntry::Discovery(key) => self.remove_discovery(key),
            CacheEntry::Lease(lease_id) => {
                self.leases.remove(&lease_id);
            }
            CacheEntry::Segment { partition_id, base_offset } => {
                self.segments.remove(&(partition_id, base_offset));
            }
            CacheEntry::Dedup { partition_id } => {
                return self.shrink_dedup_index(partition_id, now_us);
            }
        }
        self.usage.remove(entry);
    }
}
