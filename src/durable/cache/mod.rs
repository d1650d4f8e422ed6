//! The leader's cache of durable state.
//!
//! Only the leader writes durable data, so a cached entry is authoritative. Requests change the
//! cache first and are then committed as a batch; if the commit fails, the whole cache is
//! discarded. Entries are loaded on demand (`load`) and evicted between batches to stay within byte
//! budgets (`evict`). The cache performs no I/O on the engine thread. This file has the state that
//! the submodules share, and its lookups.
//!
//! A *cursor* is a consumer group's position in a partition. It is *ready* if a pop may find
//! messages there, and has a *deadline* if it becomes ready when a lease or delay ends (`cursors`).

mod activity;
pub(crate) mod autopilot;
mod cursors;
mod dedup;
mod discovery;
mod evict;
mod held_timers;
mod immediate;
mod invalidate;
mod keys;
mod ledger;
mod load;
mod matching_groups;
mod queue;
mod ready;
mod segments;
mod semaphores;
mod stall;
mod state;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hashbrown::HashMap;
use roaring::RoaringTreemap;
use uuid::Uuid;

use self::activity::Activity;
pub(crate) use self::activity::sources_of;
pub(crate) use self::cursors::Signal;
use self::dedup::DedupIndex;
use self::discovery::Discoveries;
pub(crate) use self::discovery::DiscoveryKey;
use self::immediate::ImmediateMessages;
pub(crate) use self::invalidate::QueueChange;
pub(crate) use self::keys::{CursorRef, PartitionRef, QueueKey};
pub(crate) use self::load::{JOB_CURSORS_MAX, JOB_LOADS_MAX, Load, LoadJob, Loaded};
pub(crate) use self::queue::{CachedPartition, CachedQueue};
pub(crate) use self::stall::Stall;
use self::state::{ScanStart, StateRows};
pub(crate) use self::usage::CacheEntry;
pub use self::usage::CacheLimits;
use self::usage::Usage;
pub(crate) use crate::storage::NO_GROUP_ID;
use crate::storage::{
    CursorState, ExpiredOffsets, LeasedCursor, NewGroup, PartitionRow, QueueName, Segment,
};
use crate::types::DueKind;
use queen_types::{Policies, TenantId};

#[derive(Debug)]
pub(crate) struct CachedLease {
    /// Every cursor that the lease covers, and possibly some that it has released.
    pub(crate) cursors: Vec<LeasedCursor>,
    unreleased: usize,
    /// The tenant among whose groups the lease was not found. For others the entry is a cache miss.
    pub(crate) unknown_to: Option<TenantId>,
}

#[derive(Debug, Default)]
pub(crate) struct Cache {
    pub(crate) usage: Usage,
    /// The next id for a queue, partition or group, and the next KV version.
    pub(crate) next_id: i64,
    /// By `DueKind`: no row is due before this time, apart from those of a step in progress.
    pub(crate) next_due_us: [i64; 5],
    pub(crate) immediate: ImmediateMessages,
    /// By `DueKind`.
    scan_starts: [ScanStart; 5],
    pub(crate) held_timers: held_timers::HeldTimers,
    /// The next search for each tenant's due expiry checks starts after the queue with this id.
    pub(crate) checks_after_queue_id: i64,
    pub(crate) activity: Activity,
    pub(crate) autopilot: autopilot::Autopilot,
    pub(crate) stall: Stall,
    pub(crate) policies: Arc<Policies>,
    /// The current pass has applied `policies` to the queues up to this id.
    pub(crate) policies_applied_to_id: i64,
    /// `policies` has changed since the current pass began, so another must follow.
    pub(crate) needs_policy_pass: bool,
    state: StateRows,
    semaphores: semaphores::Semaphores,
    /// Wake-ups for long polls, which the scheduler drains.
    pub(crate) signals: Vec<Signal>,
    pub(crate) leases: HashMap<Uuid, CachedLease>,
    /// The queues of partitions that were looked up by id; `None` if there is no such partition.
    pub(crate) partition_owners: HashMap<i64, Option<QueueName>>,
    queues: HashMap<QueueKey, Box<CachedQueue>>,
    queue_keys: HashMap<TenantId, HashMap<Arc<str>, QueueKey>>,
    /// The queues of cached partitions. Entries of removed queues are left for eviction.
    partition_queues: HashMap<i64, QueueKey>,
    discoveries: Discoveries,
    matching_groups: matching_groups::MatchingGroups,
    /// By partition id and base offset.
    segments: BTreeMap<(i64, i64), Segment>,
    /// Entries to evict as soon as they are not pinned.
    transient: Vec<CacheEntry>,
    /// By partition id.
    dedup: HashMap<i64, DedupIndex>,
    /// The creation time of the newest message whose id was evicted from `dedup` for lack of memory.
    pub(crate) dedup_evicted_us: i64,
    /// The `ready_at_us` entries of all queues, earliest first.
    deadlines: BTreeSet<(i64, CursorRef)>,
    /// Partition ids by rounded deadline, queue and group id. They are never cancelled.
    coarse_deadlines: BTreeMap<(i64, QueueKey, i64), RoaringTreemap>,
    /// The id of the job that fetches each load. Removing an entry discards the load's result.
    loads_in_flight: HashMap<Load, u64>,
    /// The counter behind queue keys, discovery keys, and the ids of state rows, semaphores and jobs.
    last_key: u64,
}

impl Cache {
    pub(crate) fn new(limits: CacheLimits, next_id: i64, has_tenancy: bool) -> Cache {
        Cache {
            usage: Usage::new(limits, has_tenancy),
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
            stall: self.stall,
            activity: std::mem::take(&mut self.activity),
            policies: self.policies.clone(),
            needs_policy_pass: self.needs_policy_pass,
            last_key: self.last_key,
            next_due_us: self.next_due_us,
            ..Cache::new(limits, self.next_id, self.usage.has_tenancy)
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
        self.stall.prolong(self.partition(cursor.partition).cursor(cursor.group_id))
    }

    /// Counts the consumer groups and stream queries of the queues that the current request has
    /// used. Call it after `Usage::touched_bytes`, which removes repeated entries.
    pub(crate) fn touched_groups(&self) -> usize {
        let counts = self.usage.touched().iter().filter_map(|entry| {
            let CacheEntry::Queue(key) = *entry else { return None };
            let queue = self.queues.get(&key)?;
            let matching = self.matching_groups.groups(queue.tenant, key);
            Some(queue.group_ids.len() + matching.len() + queue.stream_queries.len())
        });
        counts.sum()
    }

    /// Updates the queue's size in the memory accounting.
    fn charge_queue(&mut self, key: QueueKey) {
        let queue = &self.queues[&key];
        let bytes = queue.memory_bytes() + self.matching_groups.memory_bytes(queue.tenant, key);
        self.usage.charge(CacheEntry::Queue(key), bytes);
    }

    /// Counts an entry against the share of a partition's tenant, if the partition is cached.
    fn assign_by_partition(&mut self, entry: CacheEntry, partition_id: i64) {
        if self.usage.has_tenancy
            && let Some(partition) = self.find_partition(partition_id)
        {
            let tenant = self.queue(partition.queue).tenant;
            self.usage.assign(entry, tenant);
        }
    }

    pub(crate) fn insert_group(&mut self, key: QueueKey, group: &NewGroup) {
        let queue = self.queue_mut(key);
        queue.group_ids.insert(group.name.clone(), group.id);
        queue.group_names.insert(group.id, group.name.clone());
        queue.group_name_bytes += group.name.len();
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
        self.assign_by_partition(CacheEntry::Partition(partition), partition.id);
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
                cached.reservations.trim(cached.first_offset);
            });
        }
    }

    /// Reserves a message that was just appended, and so is pending for its recipient.
    pub(crate) fn reserve(&mut self, partition: PartitionRef, offset: i64, group: &str) {
        let cached = self.partition_mut(partition);
        cached.reservations.push(offset..offset + 1, group);
        let bytes = cached.memory_bytes();
        self.usage.charge(CacheEntry::Partition(partition), bytes);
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
            self.needs_policy_pass = true;
            self.note_due(DueKind::Policies, 0);
        }
    }
}
