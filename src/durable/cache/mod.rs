//! The leader's cache of durable state.
//!
//! Only the leader writes durable data, so a cached entry is authoritative. Requests change the
//! cache first and are then committed as a batch; if the commit fails, the whole cache is
//! discarded. Entries are loaded on demand (`load`) and evicted between batches to stay within byte
//! budgets (`usage`). The cache performs no I/O on the engine thread.
//!
//! A *cursor* is a consumer group's position in a partition. It is *ready* if a pop may find
//! messages there, and has a *deadline* if it becomes ready when a lease or delay ends.

mod activity;
mod dedup;
mod discovery;
mod invalidate;
mod load;
mod queue;
mod ready;
mod segments;
mod state;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hashbrown::HashMap;
use roaring::RoaringTreemap;
use uuid::Uuid;

use self::activity::Activity;
pub(crate) use self::activity::sources_of;
use self::dedup::DedupIndex;
use self::discovery::Discoveries;
pub(crate) use self::discovery::DiscoveryKey;
pub(crate) use self::invalidate::QueueChange;
pub(crate) use self::load::Loaded;
pub(crate) use self::load::{JOB_CURSORS_MAX, Load, LoadJob};
pub(crate) use self::queue::{CachedPartition, CachedQueue};
use self::ready::ReadySet;
use self::state::{ScanStart, StateRows};
pub(crate) use self::usage::CacheEntry;
pub use self::usage::CacheLimits;
use self::usage::Usage;
use super::types::DueKind;
pub(crate) use crate::storage::NO_GROUP_ID;
use crate::storage::{
    CursorRead, CursorState, ExpiredOffsets, LeasedCursor, NewGroup, PartitionLookup, PartitionRow,
    QueueName, Segment, Selector,
};
use queen_types::{Policies, TenantId};

/// Maximum number of cursors that one batch marks as ready because their lease or delay ended.
const DUE_CURSORS_MAX: usize = 4_096;
/// Deadlines per queue that are kept exactly. Further ones are rounded up and compressed.
const EXACT_DEADLINES_MAX: usize = if cfg!(test) { 1_024 } else { 65_536 };
const COARSE_DEADLINE_US: i64 = 250_000;

/// Identifies a cached queue. A reloaded queue gets a new key, so old references find nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct QueueKey(u64);

/// A partition of a cached queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct PartitionRef {
    pub queue: QueueKey,
    pub id: i64,
}

impl PartitionRef {
    pub(crate) fn cursor(self, group_id: i64) -> CursorRef {
        CursorRef { partition: self, group_id }
    }
}

/// A group's cursor in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct CursorRef {
    pub partition: PartitionRef,
    pub(crate) group_id: i64,
}

/// Reports that messages may have become available to waiting pops.
#[derive(Debug)]
pub(crate) enum Signal {
    /// `None` stands for every partition or every group.
    Queue {
        queue: QueueName,
        partition: Option<Arc<str>>,
        group: Option<Arc<str>>,
    },
    Discovery(Selector),
}

#[derive(Debug)]
pub(crate) struct CachedLease {
    /// Every cursor that the lease covers, and possibly some that it has released.
    pub cursors: Vec<LeasedCursor>,
    unreleased: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Cache {
    pub usage: Usage,
    /// The next id for a queue, partition or group, and the next KV version.
    pub next_id: i64,
    /// By `DueKind`: no row is due before this time, apart from those of a step in progress.
    pub(crate) next_due_us: [i64; 5],
    /// By `DueKind`.
    scan_starts: [ScanStart; 5],
    pub activity: Activity,
    pub policies: Arc<Policies>,
    /// `policies` has been applied to the queues up to this id.
    pub(crate) policies_applied_to_id: i64,
    state: StateRows,
    /// Wake-ups for long polls, which the scheduler drains.
    pub signals: Vec<Signal>,
    pub(crate) leases: HashMap<Uuid, CachedLease>,
    /// The queues of partitions that were looked up by id; `None` if there is no such partition.
    pub(crate) partition_owners: HashMap<i64, Option<QueueName>>,
    queues: HashMap<QueueKey, Box<CachedQueue>>,
    queue_keys: HashMap<TenantId, HashMap<Arc<str>, QueueKey>>,
    /// The queues of cached partitions. Entries of removed queues are left for eviction.
    partition_queues: HashMap<i64, QueueKey>,
    discoveries: Discoveries,
    /// By partition id and base offset.
    segments: BTreeMap<(i64, i64), Segment>,
    /// Entries to evict as soon as they are not pinned.
    transient: Vec<CacheEntry>,
    /// By partition id.
    dedup: HashMap<i64, DedupIndex>,
    /// The `ready_at_us` entries of all queues, earliest first.
    deadlines: BTreeSet<(i64, CursorRef)>,
    /// Partition ids by rounded deadline, queue and group id. They are never cancelled.
    coarse_deadlines: BTreeMap<(i64, QueueKey, i64), RoaringTreemap>,
    /// The id of the job that fetches each load. Removing an entry discards the load's result.
    loads_in_flight: HashMap<Load, u64>,
    /// The counter behind queue keys, discovery keys, state row ids and job ids.
    last_key: u64,
}

impl Cache {
    pub(crate) fn new(limits: CacheLimits, next_id: i64) -> Cache {
        Cache {
            usage: Usage::new(limits),
            next_id,
            next_due_us: [0, 0, 0, 0, i64::MAX],
            ..Cache::default()
        }
    }

    /// Discards every entry and the results of the loads in flight.
    pub(crate) fn clear(&mut self, limits: CacheLimits) {
        // The expiry checks that the failed batch would have deleted are still stored.
        self.note_due(DueKind::ExpiredMessages, 0);
        self.note_due(DueKind::UnusedQueues, 0);
        *self = Cache {
            activity: std::mem::take(&mut self.activity),
            policies: self.policies.clone(),
            last_key: self.last_key,
            next_due_us: self.next_due_us,
            ..Cache::new(limits, self.next_id)
        };
    }

    fn next_key(&mut self) -> u64 {
        self.last_key += 1;
        self.last_key
    }

    pub(crate) fn allocate_id(&mut self) -> i64 {
        self.next_id += 1;
        self.next_id - 1
    }

    /// Unlike [`Cache::find_queue`], also finds a stale queue.
    fn queue_key(&self, tenant: TenantId, name: &str) -> Option<QueueKey> {
        self.queue_keys.get(&tenant)?.get(name).copied()
    }

    pub(crate) fn find_queue(&self, tenant: TenantId, name: &str) -> Option<QueueKey> {
        self.queue_key(tenant, name).filter(|key| !self.queues[key].is_stale)
    }

    pub(crate) fn find_partition(&self, id: i64) -> Option<PartitionRef> {
        let queue = *self.partition_queues.get(&id)?;
        self.queues.contains_key(&queue).then_some(PartitionRef { queue, id })
    }

    pub(crate) fn queue(&self, key: QueueKey) -> &CachedQueue {
        &self.queues[&key]
    }

    pub(crate) fn queue_mut(&mut self, key: QueueKey) -> &mut CachedQueue {
        self.queues.get_mut(&key).expect("the queue is cached")
    }

    pub(crate) fn partition(&self, partition: PartitionRef) -> &CachedPartition {
        &self.queue(partition.queue).partitions[&partition.id]
    }

    pub(crate) fn partition_mut(&mut self, partition: PartitionRef) -> &mut CachedPartition {
        let partitions = &mut self.queue_mut(partition.queue).partitions;
        partitions.get_mut(&partition.id).expect("the partition is cached")
    }

    pub(crate) fn cursor(&self, cursor: CursorRef) -> CursorState {
        self.partition(cursor.partition).cursor(cursor.group_id)
    }

    /// Updates the queue's size in the memory accounting.
    fn charge_queue(&mut self, key: QueueKey) {
        self.usage.charge(CacheEntry::Queue(key), self.queues[&key].memory_bytes());
    }

    pub(crate) fn insert_group(&mut self, key: QueueKey, group: &NewGroup) {
        let queue = self.queue_mut(key);
        queue.group_ids.insert(group.name.clone(), group.id);
        queue.group_names.insert(group.id, group.name.clone());
        queue.conflated_groups.extend(group.conflation.then_some(group.id));
        queue.backlog = None;
        queue.ready_sets.remove(&NO_GROUP_ID);
        self.charge_queue(key);
    }

    fn insert_partition(&mut self, key: QueueKey, row: PartitionRow, exists: bool) -> PartitionRef {
        let partition = PartitionRef { queue: key, id: row.id };
        let cached = CachedPartition::new(row, exists);
        self.usage.charge(CacheEntry::Partition(partition), cached.memory_bytes());
        self.partition_queues.insert(partition.id, key);
        let queue = self.queue_mut(key);
        queue.partition_ids.insert(cached.name.clone(), partition.id);
        queue.partitions.insert(partition.id, cached);
        partition
    }

    /// Records that a queue has no partition of this name, and reserves an id for it.
    pub(crate) fn insert_absent_partition(
        &mut self,
        queue: QueueKey,
        name: Arc<str>,
    ) -> PartitionRef {
        let row = PartitionRow { id: self.allocate_id(), name, ..PartitionRow::default() };
        self.insert_partition(queue, row, false)
    }

    /// Records that retention removed a partition's messages before `first_offset`.
    pub(crate) fn trim_partition(&mut self, id: i64, first_offset: i64) {
        if let Some(partition) = self.find_partition(id) {
            self.queue_mut(partition.queue).update_partition(id, |cached| {
                cached.first_offset = cached.first_offset.max(first_offset.min(cached.next_offset));
            });
        }
    }

    /// The first unexpired offset that some group has not consumed.
    pub(crate) fn backlog_start(&self, partition: PartitionRef) -> i64 {
        self.partition(partition).backlog_start(self.queue(partition.queue).group_ids.len())
    }

    pub(crate) fn update_expired(
        &mut self,
        partition: PartitionRef,
        change: impl FnOnce(&mut ExpiredOffsets),
    ) {
        let queue = self.queue_mut(partition.queue);
        let groups = queue.group_ids.len();
        queue.update_partition(partition.id, |cached| {
            let slowest = cached.slowest(groups);
            let expired = cached.expired.get_or_insert_default();
            change(expired);
            expired.compact(cached.first_offset, slowest);
        });
        self.usage
            .charge(CacheEntry::Partition(partition), self.partition(partition).memory_bytes());
    }

    pub(crate) fn set_policies(&mut self, policies: Arc<Policies>) {
        if !Arc::ptr_eq(&self.policies, &policies) {
            self.policies = policies;
            self.policies_applied_to_id = 0;
            self.note_due(DueKind::Policies, 0);
        }
    }

    /// Changes a cursor, and schedules it for the time at which it can next be popped.
    pub(crate) fn set_cursor(&mut self, cursor: CursorRef, state: CursorState) {
        let CursorRef { partition, group_id } = cursor;
        if let Some(released) =
            self.cursor(cursor).lease_id.filter(|id| Some(*id) != state.lease_id)
            && let Some(lease) = self.leases.get_mut(&released)
        {
            lease.unreleased = lease.unreleased.saturating_sub(1);
            if lease.unreleased == 0 {
                self.evict(CacheEntry::Lease(released), 0);
            }
        }
        let queue = self.queue_mut(partition.queue);
        queue.update_partition(partition.id, |cached| cached.set_cursor(group_id, state));
        let cached = self.partition(partition);
        let bytes = cached.memory_bytes();
        let has_more = state.committed < cached.next_offset;
        self.usage.charge(CacheEntry::Partition(partition), bytes);
        self.set_deadline(cursor, state.lease_id.map(|_| state.lease_until_us));
        if state.lease_id.is_none() && has_more {
            self.mark_ready(cursor);
        }
    }

    /// Sets or clears the time at which a cursor becomes ready.
    pub(crate) fn set_deadline(&mut self, cursor: CursorRef, time_us: Option<i64>) {
        let CursorRef { partition, group_id } = cursor;
        let queue = self.queues.get_mut(&partition.queue).expect("the queue is cached");
        if let Some(previous_us) = queue.ready_at_us.remove(&(group_id, partition.id)) {
            self.deadlines.remove(&(previous_us, cursor));
        }
        match time_us {
            Some(time_us) if queue.ready_at_us.len() < EXACT_DEADLINES_MAX => {
                queue.ready_at_us.insert((group_id, partition.id), time_us);
                self.deadlines.insert((time_us, cursor));
            }
            Some(time_us) => {
                queue.has_coarse_deadlines = true;
                let rounded_us = time_us + (-time_us).rem_euclid(COARSE_DEADLINE_US);
                let key = (rounded_us, partition.queue, group_id);
                self.coarse_deadlines.entry(key).or_default().insert(partition.id as u64);
            }
            None => {}
        }
        self.charge_queue(partition.queue);
    }

    pub(crate) fn next_deadline_us(&self) -> Option<i64> {
        let exact_us = self.deadlines.first().map(|deadline| deadline.0);
        let coarse_us = self.coarse_deadlines.keys().next().map(|key| key.0);
        exact_us.into_iter().chain(coarse_us).min()
    }

    /// Marks the cursors whose lease or delay has ended as ready.
    pub(crate) fn advance_to(&mut self, now_us: i64) {
        self.activity.set_time(now_us);
        while let Some(due) =
            self.coarse_deadlines.first_entry().filter(|entry| entry.key().0 <= now_us)
        {
            let ((_, key, group_id), partition_ids) = due.remove_entry();
            if let Some(queue) = self.queues.get_mut(&key) {
                if let Some(ready) = queue.ready_sets.get_mut(&group_id) {
                    ready.insert_all(&partition_ids);
                }
                self.signal(key, None, Some(group_id));
            }
        }
        for _ in 0..DUE_CURSORS_MAX {
            let Some(&(_, cursor)) = self.deadlines.first().filter(|(at_us, _)| *at_us <= now_us)
            else {
                break;
            };
            self.set_deadline(cursor, None);
            self.mark_ready(cursor);
        }
    }

    fn existing_ready_set(&mut self, cursor: CursorRef) -> Option<&mut ReadySet> {
        let queue = self.queue_mut(cursor.partition.queue);
        queue.ready_sets.get_mut(&cursor.group_id)
    }

    pub(crate) fn unmark_ready(&mut self, cursor: CursorRef) {
        if let Some(ready) = self.existing_ready_set(cursor) {
            ready.remove(cursor.partition.id);
        }
    }

    pub(crate) fn mark_ready(&mut self, cursor: CursorRef) {
        if let Some(ready) = self.existing_ready_set(cursor) {
            ready.insert(cursor.partition.id);
        }
        let PartitionRef { queue, id } = cursor.partition;
        self.signal(queue, Some(id), Some(cursor.group_id));
    }

    /// Wakes the pops that wait on a queue, optionally only for one partition or one group.
    pub(crate) fn signal(
        &mut self,
        key: QueueKey,
        partition_id: Option<i64>,
        group_id: Option<i64>,
    ) {
        let queue = self.queues.get_mut(&key).expect("the queue is cached");
        self.signals.push(Signal::Queue {
            queue: queue.qualified_name(),
            // A pop that waits on a partition pins it, so no pop waits on one that is not cached.
            partition: partition_id.map(|id| {
                queue.partitions.get(&id).map(|one| one.name.clone()).unwrap_or_default()
            }),
            group: group_id.and_then(|id| queue.group_names.get(&id).cloned()),
        });
        if !queue.subscribers.is_empty() {
            let name = queue.name.clone();
            for discovery in std::mem::take(&mut queue.subscribers) {
                self.notify_discovery(discovery, &name);
            }
        }
    }

    /// Makes every group examine the queue again, after its delivery delays changed.
    pub(crate) fn reset_readiness(&mut self, key: QueueKey) {
        for ready in self.queue_mut(key).ready_sets.values_mut() {
            ready.scan_after = Some("".into());
        }
        self.discard_backlog_loads(key);
        self.signal(key, None, None);
    }

    fn discard_backlog_loads(&mut self, key: QueueKey) {
        self.loads_in_flight
            .retain(|load, _| !matches!(load, Load::Backlog(queue, _) if *queue == key));
    }

    fn remove_queue(&mut self, key: QueueKey) -> CachedQueue {
        self.usage.remove(CacheEntry::Queue(key));
        let queue = self.queues.remove(&key).expect("the queue is cached");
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
        while let Some(entry) = self.usage.next_victim() {
            self.evict(entry, now_us);
        }
    }

    fn evict(&mut self, entry: CacheEntry, now_us: i64) {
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
