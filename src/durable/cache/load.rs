//! Cache misses: how they are grouped, fetched in bulk and installed.
//!
//! A *load* fetches one missing entry, and a *job* is a group of loads that a worker runs together.
//!
//! Loads start only between batches, so they see all earlier changes to the cache. The engine
//! writes only entries that are cached, and a load never replaces a cached entry. A load can
//! therefore be stale only if its entry was evicted or invalidated while it ran. Both events remove
//! it from `Cache::loads_in_flight`, and its result is then discarded.
//!
//! The scheduler calls [`Cache::start_loads`] after a commit and passes the jobs to the workers. It
//! installs their results with [`Cache::finish_loads`], and the blocked requests are planned again.

use std::mem::discriminant;
use std::sync::Arc;

use hashbrown::HashMap;
use uuid::Uuid;

use super::{Cache, CacheEntry, CachedLease, CachedQueue, DiscoveryKey, PartitionRef, QueueKey};
use crate::storage::{
    BacklogPage, BacklogScan, CheckScan, CheckSubject, CursorRead, CursorState, DiscoveryLoad,
    DuePage, HashRow, LeaseLookup, LeasedCursor, MatchingGroup, OffsetRange, PartitionLookup,
    PartitionRow, QueueLabels, QueueLoad, QueueName, QueuePosition, READ_OFFSETS_MAX, SegmentLoad,
    SegmentRead, Selector, StateKey, StateRow, Store,
};
use queen_postgres::DbError;
use queen_types::TenantId;

/// Maximum number of loads per job.
pub(crate) const JOB_LOADS_MAX: i64 = 1_024;
/// Maximum number of cursors per job. One partition's cursors are never split across jobs.
pub(crate) const JOB_CURSORS_MAX: usize = 8_192;

/// Data to fetch into the cache.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Load {
    Queue(QueueName),
    Partition(QueueKey, PartitionLookup),
    Cursors(QueueKey, CursorRead),
    /// The queue that the partition with this id belongs to. Tenants do not share this load, so that
    /// none waits behind the jobs of another.
    PartitionOwner(TenantId, i64),
    Segments(SegmentRead),
    /// Hashes of transaction ids, to extend a partition's deduplication index.
    Hashes(OffsetRange),
    /// A page of the partitions in which a group has unconsumed messages.
    Backlog(QueueKey, BacklogScan),
    /// A queue's due expiry checks.
    Checks(QueueKey, CheckScan),
    /// The page of the queues that match a namespace or task that follows a position.
    Discovery(DiscoveryKey, Selector, QueuePosition),
    /// The groups to register on a queue when it gets these labels.
    MatchingGroups(QueueKey, QueueLabels),
    Lease(LeaseLookup),
    /// A KV entry, a timer or a tenant's usage totals.
    State(StateKey),
}

/// The result of the [`Load`] of the same name.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "results are short-lived")]
pub(crate) enum Loaded {
    Queue(Result<QueueLoad, DbError>),
    Partition(Option<PartitionRow>),
    Cursors(Vec<(i64, CursorState)>),
    PartitionOwner(Option<QueueName>),
    Segments(SegmentLoad),
    Hashes(Vec<HashRow>),
    Backlog(BacklogPage),
    Checks(DuePage<CheckSubject>),
    Discovery(DiscoveryLoad),
    MatchingGroups(Option<Vec<MatchingGroup>>),
    Lease(Vec<LeasedCursor>),
    State(StateRow),
}

impl Load {
    /// The key under which concurrent requests share this load.
    pub(crate) fn key(&self) -> Load {
        match *self {
            Load::Segments(read) => Load::Segments(SegmentRead { required_end: 0, end: 0, ..read }),
            Load::Checks(queue, scan) => Load::Checks(queue, CheckScan { until_us: 0, ..scan }),
            _ => self.clone(),
        }
    }

    /// Whether the load's duration depends on the amount of stored data.
    pub(crate) fn is_unbounded(&self) -> bool {
        matches!(self, Load::Lease(_))
    }

    /// The share of a job's capacity, [`READ_OFFSETS_MAX`], that this load takes.
    fn weight(&self, cache: &Cache) -> i64 {
        let offsets = match self {
            Load::Cursors(key, read) => {
                let queue = cache.queues.get(key).filter(|_| read.group_id.is_none());
                let cursors = queue.map_or(1, |queue| queue.group_ids.len());
                cursors as i64 * READ_OFFSETS_MAX / JOB_CURSORS_MAX as i64
            }
            Load::Segments(read) => read.end - read.start,
            Load::Hashes(range) => range.end - range.start,
            Load::Backlog(..) => READ_OFFSETS_MAX / 16,
            Load::State(_) => READ_OFFSETS_MAX / 256,
            Load::Checks(..) | Load::Discovery(..) => READ_OFFSETS_MAX,
            Load::Queue(_)
            | Load::Partition(..)
            | Load::PartitionOwner(..)
            | Load::MatchingGroups(..)
            | Load::Lease(_) => 0,
        };
        offsets.max(READ_OFFSETS_MAX / JOB_LOADS_MAX)
    }
}

/// Loads of one kind that a worker fetches in one round trip.
#[derive(Debug)]
pub(crate) struct LoadJob {
    id: u64,
    /// `None` if the job combines the loads of several tenants.
    pub(crate) tenant: Option<TenantId>,
    pub(crate) loads: Vec<Load>,
}

impl LoadJob {
    /// Returns one result per load, in order.
    pub(crate) fn fetch(&self, store: &mut dyn Store) -> Result<Vec<Loaded>, DbError> {
        macro_rules! bulk {
            ($kind:ident, $method:ident) => {{
                let keys = self.loads.iter().map(|load| match load {
                    Load::$kind(.., key) => key.clone(),
                    _ => unreachable!("a job has one kind of load"),
                });
                let results = store.$method(&keys.collect::<Vec<_>>())?;
                results.into_iter().map(Loaded::$kind).collect()
            }};
        }
        Ok(match &self.loads[0] {
            Load::Queue(_) => bulk!(Queue, load_queues),
            Load::Partition(..) => bulk!(Partition, load_partitions),
            Load::Cursors(..) => bulk!(Cursors, load_cursors),
            Load::PartitionOwner(..) => bulk!(PartitionOwner, find_partition_owners),
            Load::Segments(_) => bulk!(Segments, read_segments),
            Load::State(_) => bulk!(State, load_state),
            Load::Hashes(_) => bulk!(Hashes, read_hashes),
            Load::Backlog(..) => bulk!(Backlog, scan_backlog),
            Load::Checks(_, scan) => vec![Loaded::Checks(scan.fetch(store)?)],
            Load::Discovery(_, selector, after) => {
                vec![Loaded::Discovery(store.load_discovery(selector, after)?)]
            }
            Load::MatchingGroups(..) => bulk!(MatchingGroups, load_matching_groups),
            Load::Lease(_) => bulk!(Lease, find_leases),
        })
    }
}

impl Cache {
    /// Groups the loads that are not already in flight into jobs of bounded size.
    pub(crate) fn start_loads(
        &mut self,
        tenant: Option<TenantId>,
        loads: Vec<Load>,
    ) -> Vec<LoadJob> {
        let mut jobs: Vec<LoadJob> = Vec::new();
        let mut open_jobs = HashMap::new();
        for load in loads {
            let key = load.key();
            if self.loads_in_flight.contains_key(&key) {
                continue;
            }
            let (index, capacity) = open_jobs.entry(discriminant(&load)).or_insert((0, 0));
            let weight = load.weight(self);
            if *capacity < weight {
                *index = jobs.len();
                *capacity = READ_OFFSETS_MAX;
                jobs.push(LoadJob { id: self.next_key(), tenant, loads: Vec::new() });
            }
            *capacity -= weight;
            self.loads_in_flight.insert(key, jobs[*index].id);
            jobs[*index].loads.push(load);
        }
        jobs
    }

    /// Installs the results of a job that are still current. A failed job has no results.
    pub(crate) fn finish_loads(&mut self, job: LoadJob, results: Vec<Loaded>) {
        let mut results = results.into_iter();
        for load in job.loads {
            let key = load.key();
            let result = results.next();
            if self.loads_in_flight.get(&key) == Some(&job.id) {
                self.loads_in_flight.remove(&key);
                if let Some(result) = result {
                    self.install(load, result);
                }
            }
        }
    }

    fn install(&mut self, load: Load, result: Loaded) {
        match (load, result) {
            (_, Loaded::Queue(Ok(QueueLoad { is_deferred: true, .. }))) => {}
            (Load::Queue(queue), Loaded::Queue(Ok(load))) => self.install_queue(queue, load),
            (_, Loaded::Queue(Err(_))) => {}
            (Load::Partition(queue, lookup), Loaded::Partition(row)) => {
                self.install_partition(queue, lookup, row);
            }
            (Load::Cursors(queue, read), Loaded::Cursors(cursors)) => {
                self.install_cursors(queue, read, cursors);
            }
            (Load::PartitionOwner(_, id), Loaded::PartitionOwner(owner)) => {
                self.set_owner(id, owner)
            }
            (Load::Segments(read), Loaded::Segments(load)) => {
                self.trim_partition(read.partition_id, load.first_offset);
                for segment in load.segments {
                    self.insert_segment(read.partition_id, segment);
                }
            }
            (Load::Hashes(OffsetRange { partition_id, start, end }), Loaded::Hashes(rows)) => {
                if let Some(index) = self.dedup.get_mut(&partition_id)
                    && index.range.start == end
                {
                    index.prepend(start, &rows);
                    self.usage.charge(CacheEntry::Dedup { partition_id }, index.memory_bytes());
                }
            }
            (Load::Backlog(key, scan), Loaded::Backlog(page)) => {
                // The scan may have restarted since this page was requested.
                if let Some(queue) = self.queues.get_mut(&key)
                    && queue.ready_set(scan.group_id).scan_after == Some(scan.after)
                {
                    let ready = queue.ready_set(scan.group_id);
                    page.partition_ids.into_iter().for_each(|id| ready.insert(id));
                    ready.scan_after = page.continue_after;
                    queue.measure_ready_sets();
                }
            }
            (Load::Checks(key, _), Loaded::Checks(page)) => {
                if let Some(queue) = self.queues.get_mut(&key) {
                    queue.due_checks = Some(page.rows);
                    queue.note_due(page.next_due_us);
                }
            }
            (Load::Discovery(key, _, after), Loaded::Discovery(page)) => {
                self.install_discovery_page(key, &after, page);
            }
            (Load::MatchingGroups(key, labels), Loaded::MatchingGroups(Some(groups))) => {
                self.install_matching_groups(key, labels, groups);
            }
            (_, Loaded::MatchingGroups(None)) => {}
            (Load::State(key), Loaded::State(row)) => self.install_state(key, row),
            (Load::Lease(lookup), Loaded::Lease(cursors)) => self.install_lease(lookup, cursors),
            _ => unreachable!("a result has the kind of its load"),
        }
    }

    fn install_queue(&mut self, QueueName { tenant, name }: QueueName, load: QueueLoad) {
        if self.find_queue(tenant, &name).is_none() {
            let key = QueueKey(self.next_key());
            let stale = self.queue_key(tenant, &name);
            let stale = stale.map(|stale| (stale, self.remove_queue(stale)));
            self.queue_keys.entry(tenant).or_default().insert(Arc::clone(&name), key);
            self.queues.insert(key, Box::new(CachedQueue::new(tenant, name, load)));
            if let Some((stale_key, stale)) = stale {
                self.inherit_readiness(key, stale_key, stale);
            }
            self.charge_queue(key);
            self.usage.assign(CacheEntry::Queue(key), tenant);
            self.subscribe_discoveries(key);
        }
    }

    fn install_partition(
        &mut self,
        key: QueueKey,
        lookup: PartitionLookup,
        row: Option<PartitionRow>,
    ) {
        let Some(queue) = self.queues.get(&key) else {
            return;
        };
        // Dead letters keep partitions of an expired queue, which may have had the same name.
        let row = row.filter(|row| row.queue_id == queue.id());
        match (row, lookup) {
            (Some(row), _) if !queue.partition_ids.contains_key(&row.name) => {
                self.insert_partition(key, row, true);
            }
            (None, PartitionLookup::Name { name, .. })
                if !queue.partition_ids.contains_key(&name) =>
            {
                self.insert_absent_partition(key, name);
            }
            (None, PartitionLookup::Id(id)) => self.set_owner(id, None),
            _ => {}
        }
    }

    fn install_cursors(&mut self, key: QueueKey, read: CursorRead, rows: Vec<(i64, CursorState)>) {
        let id = read.partition_id;
        let queue = self.queues.get_mut(&key);
        if let Some(cached) = queue.and_then(|queue| queue.partitions.get_mut(&id)) {
            cached.add_cursors(read.group_id, rows);
            let entry = CacheEntry::Partition(PartitionRef { queue: key, id });
            self.usage.charge(entry, cached.memory_bytes());
        }
    }

    fn set_owner(&mut self, partition_id: i64, owner: Option<QueueName>) {
        let bytes = owner.as_ref().map_or(0, |queue| queue.name.len());
        self.usage.charge(CacheEntry::PartitionOwner { partition_id }, bytes);
        self.partition_owners.insert(partition_id, owner);
    }

    fn install_lease(&mut self, lookup: LeaseLookup, cursors: Vec<LeasedCursor>) {
        if self.leases.get(&lookup.lease_id).is_none_or(|lease| lease.unknown_to.is_some()) {
            let unknown_to = lookup.tenant.filter(|_| cursors.is_empty());
            self.insert_lease(lookup.lease_id, cursors).unknown_to = unknown_to;
        }
    }

    pub(crate) fn insert_lease(
        &mut self,
        lease_id: Uuid,
        cursors: Vec<LeasedCursor>,
    ) -> &mut CachedLease {
        self.usage.charge(CacheEntry::Lease(lease_id), size_of_val(&*cursors));
        if let Some(first) = cursors.first() {
            self.assign_by_partition(CacheEntry::Lease(lease_id), first.partition_id);
        }
        let lease = CachedLease { unreleased: cursors.len(), cursors, unknown_to: None };
        self.leases.entry(lease_id).insert(lease).into_mut()
    }
}
