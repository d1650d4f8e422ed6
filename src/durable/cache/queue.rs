//! A cached queue: its options, all its consumer groups, and the recently used partitions.
//!
//! Each group has a *cursor* (its position) in every partition, and a [`ReadySet`] of the
//! partitions in which it may have messages.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use hashbrown::{HashMap, HashSet};
use roaring::RoaringTreemap;

use super::DiscoveryKey;
use super::ready::ReadySet;
use crate::storage::{
    CheckSubject, CursorState, ExpiredOffsets, PartitionRow, QueueLoad, QueueName, QueueRow,
    Reservations, count_from,
};
use crate::types::QueueOptions;
use queen_types::limits::GROUPS_MAX;
use queen_types::{RequestError, TenantId};

/// Length at which the append log is merged into the ready sets of idle groups.
const APPEND_LOG_MAX: usize = 4_096;
/// Maximum number of cached partitions to scan in memory. Larger queues need a database scan.
const INLINE_SCAN_MAX: usize = 32_768;

#[derive(Debug)]
pub(crate) struct CachedQueue {
    pub(crate) tenant: TenantId,
    pub(crate) name: Arc<str>,
    /// `None` if the queue does not exist. Groups can register before it does.
    pub(crate) row: Option<QueueRow>,
    pub(crate) group_ids: HashMap<Arc<str>, i64>,
    pub(crate) group_names: HashMap<i64, Arc<str>>,
    /// Total length of the names in `group_names`.
    pub(super) group_name_bytes: usize,
    /// Ids of the groups that receive only the newest pending message of each partition.
    pub(crate) conflated_groups: HashSet<i64>,
    /// Ids and names of the stream queries that read this queue.
    pub(crate) stream_queries: Vec<(i64, Box<str>)>,
    pub(crate) partitions: HashMap<i64, CachedPartition>,
    pub(crate) partition_ids: HashMap<Arc<str>, i64>,
    /// Whether every partition and cursor is cached, so that an unknown name needs no lookup.
    pub(crate) is_complete: bool,
    /// Whether a worker has changed the queue. Only its ready sets and deadlines remain valid.
    pub(super) is_stale: bool,
    /// Messages that some group has not consumed. Counted on demand, for `maxSize`.
    pub(crate) backlog: Option<i64>,
    /// For `dropOldest`: partition ids by the time of their oldest message, which may be outdated.
    pub(crate) heads: BTreeSet<(i64, i64)>,
    /// Expiry checks to run before the queue counts as full, since they may free space. `None`
    /// while they are being loaded.
    pub(crate) due_checks: Option<Vec<CheckSubject>>,
    /// No message expires before this time, apart from those that `due_checks` covers.
    pub(crate) next_due_us: i64,
    /// Until this time, pops skip partitions with expired messages and leave them to the background
    /// job.
    pub(crate) pops_skip_until_us: i64,
    /// The namespace and task subscriptions to notify when the queue next has messages.
    pub(crate) subscribers: HashSet<DiscoveryKey>,
    /// When each leased or delayed cursor becomes ready, by group id and partition id.
    pub(super) ready_at_us: HashMap<(i64, i64), i64>,
    /// Whether some deadlines did not fit in `ready_at_us`.
    pub(super) has_coarse_deadlines: bool,
    /// By group id. A group has none until it pops without naming a partition.
    pub(super) ready_sets: HashMap<i64, ReadySet>,
    /// Size of `ready_sets` when it was last measured.
    ready_bytes: usize,
    /// Ids of partitions that received messages. A group copies them to its ready set when it pops,
    /// so idle groups add no cost to a push.
    append_log: Vec<i64>,
}

/// A partition, with the cursors that requests have needed.
#[derive(Debug)]
pub(crate) struct CachedPartition {
    pub(crate) name: Arc<str>,
    /// `false` if the entry only records that the queue has no partition of this name.
    pub(crate) exists: bool,
    /// Retention has removed the messages before this offset.
    pub(crate) first_offset: i64,
    pub(crate) next_offset: i64,
    /// Creation time of the last message. The next message is never older.
    pub(crate) written_us: i64,
    /// `None` until a message has its own TTL or expires.
    pub(crate) expired: Option<Box<ExpiredOffsets>>,
    pub(crate) reservations: Reservations,
    /// Whether an expiry check of the partition's oldest messages is known to be scheduled.
    pub(crate) has_head_check: bool,
    /// Whether every stored cursor is in `cursors`, so that other groups are at offset 0.
    pub(crate) has_all_cursors: bool,
    /// Whether messages were appended since the partition was loaded.
    pub(crate) has_appends: bool,
    /// Sorted by group id.
    pub(super) cursors: Vec<(i64, CursorState)>,
}

impl CachedQueue {
    pub(super) fn new(tenant: TenantId, name: Arc<str>, load: QueueLoad) -> CachedQueue {
        CachedQueue {
            tenant,
            name,
            row: load.queue,
            group_ids: load.groups.iter().map(|(id, name)| (name.clone(), *id)).collect(),
            group_name_bytes: load.groups.iter().map(|(_, name)| name.len()).sum(),
            group_names: load.groups.into_iter().collect(),
            conflated_groups: load.conflated_groups.into_iter().collect(),
            stream_queries: load.stream_queries,
            partitions: HashMap::new(),
            partition_ids: HashMap::new(),
            is_complete: !load.has_partitions,
            is_stale: false,
            backlog: None,
            heads: BTreeSet::new(),
            due_checks: Some(Vec::new()),
            next_due_us: 0,
            pops_skip_until_us: 0,
            subscribers: HashSet::new(),
            ready_at_us: HashMap::new(),
            has_coarse_deadlines: false,
            ready_sets: HashMap::new(),
            ready_bytes: 0,
            append_log: Vec::new(),
        }
    }

    /// The id of a queue that is known to exist, for example because it has partitions.
    pub(crate) fn id(&self) -> i64 {
        self.row.as_ref().expect("the queue exists").id
    }

    pub(crate) fn qualified_name(&self) -> QueueName {
        QueueName { tenant: self.tenant, name: self.name.clone() }
    }

    pub(crate) fn options(&self) -> &QueueOptions {
        static IMPLICIT: LazyLock<QueueOptions> = LazyLock::new(QueueOptions::implicit);
        self.row.as_ref().map_or(&IMPLICIT, |row| &row.options)
    }

    /// Checks that a group is registered or can be.
    pub(crate) fn admit_group(&self, name: &str) -> Result<(), RequestError> {
        if self.group_ids.len() >= GROUPS_MAX && !self.group_ids.contains_key(name) {
            return Err(RequestError::TooManyGroups { queue: self.name.clone() });
        }
        Ok(())
    }

    /// Records that a message may expire at this time.
    pub(crate) fn note_due(&mut self, due_us: i64) {
        self.next_due_us = self.next_due_us.min(due_us);
    }

    fn can_scan_inline(&self) -> bool {
        self.is_complete && self.partitions.len() <= INLINE_SCAN_MAX
    }

    /// Returns [`CachedQueue::backlog`], counting it first if the cache has the data.
    pub(crate) fn count_backlog(&mut self) -> Option<i64> {
        if self.backlog.is_none() && self.can_scan_inline() {
            let groups = &self.group_ids;
            self.backlog = Some(self.partitions.values().map(|one| one.backlog(groups)).sum());
        }
        self.backlog
    }

    /// Changes a cached partition and keeps the backlog count exact. A change that affects the count
    /// requires all cursors.
    pub(crate) fn update_partition(&mut self, id: i64, change: impl FnOnce(&mut CachedPartition)) {
        let partition = self.partitions.get_mut(&id).expect("the partition is cached");
        let Some(backlog) = self.backlog.as_mut().filter(|_| partition.has_all_cursors) else {
            return change(partition);
        };
        *backlog -= partition.backlog(&self.group_ids);
        change(partition);
        *backlog += partition.backlog(&self.group_ids);
    }

    /// Marks a partition as ready for every group.
    pub(crate) fn log_append(&mut self, partition_id: i64) {
        if self.ready_sets.is_empty() {
            return;
        }
        if self.append_log.len() == APPEND_LOG_MAX {
            let all = self.append_log.iter().map(|&id| id as u64).collect();
            for ready in self.ready_sets.values_mut() {
                match std::mem::take(&mut ready.appends_seen) {
                    0 => ready.insert_all(&all),
                    seen => self.append_log[seen..].iter().for_each(|&id| ready.insert(id)),
                }
            }
            self.append_log.clear();
            self.measure_ready_sets();
        }
        self.append_log.push(partition_id);
    }

    /// Returns a group's ready set, creating it or bringing it up to date.
    pub(crate) fn ready_set(&mut self, group_id: i64) -> &mut ReadySet {
        let can_scan_inline = self.can_scan_inline();
        let ready = self.ready_sets.entry(group_id).or_insert_with(|| {
            let mut ready = ReadySet::new(self.append_log.len());
            // These can be popped while the database scan looks for the others.
            let partitions = self.partitions.iter().take(INLINE_SCAN_MAX);
            let pending = partitions.filter(|(_, one)| one.is_known_pending(group_id));
            pending.for_each(|(&id, _)| ready.insert(id));
            if can_scan_inline || self.row.is_none() {
                ready.scan_after = None;
            }
            self.ready_bytes += ready.memory_bytes();
            ready
        });
        for &id in &self.append_log[ready.appends_seen..] {
            ready.insert(id);
        }
        ready.appends_seen = self.append_log.len();
        ready
    }

    /// Adds the ready set of a group that has consumed everything, which needs no scan.
    pub(crate) fn insert_empty_ready_set(&mut self, group_id: i64) {
        let mut ready = ReadySet::new(self.append_log.len());
        ready.scan_after = None;
        self.ready_sets.insert(group_id, ready);
    }

    /// Takes over the ready sets of the groups that still exist.
    pub(super) fn inherit_ready_sets(&mut self, stale: CachedQueue) {
        self.ready_sets = stale.ready_sets;
        self.append_log = stale.append_log;
        self.ready_sets.retain(|group_id, _| self.group_names.contains_key(group_id));
        self.measure_ready_sets();
    }

    pub(super) fn measure_ready_sets(&mut self) {
        self.ready_bytes = self.ready_sets.values().map(ReadySet::memory_bytes).sum();
    }

    /// Approximate size without the partitions, which are charged separately.
    pub(super) fn memory_bytes(&self) -> usize {
        2 * (size_of::<CachedQueue>() + self.name.len())
            + 256 * self.group_ids.len()
            + self.group_name_bytes
            + 96 * self.ready_at_us.len()
            + size_of::<i64>() * self.append_log.capacity()
            + 32 * (self.heads.len() + self.due_checks.as_ref().map_or(0, Vec::capacity))
            + self.ready_bytes
    }
}

impl CachedPartition {
    pub(super) fn new(mut row: PartitionRow, exists: bool) -> CachedPartition {
        row.cursors.sort_unstable_by_key(|(group_id, _)| *group_id);
        row.cursors.shrink_to_fit();
        CachedPartition {
            name: row.name,
            exists,
            first_offset: row.first_offset,
            next_offset: row.next_offset,
            written_us: row.written_us,
            cursors: row.cursors,
            expired: row.expired,
            reservations: row.reservations,
            has_head_check: false,
            has_all_cursors: !row.omits_cursors,
            has_appends: false,
        }
    }

    fn cursor_index(&self, group_id: i64) -> Result<usize, usize> {
        self.cursors.binary_search_by_key(&group_id, |(id, _)| *id)
    }

    /// Returns `None` if the cursor is not loaded.
    pub(crate) fn find_cursor(&self, group_id: i64) -> Option<CursorState> {
        match self.cursor_index(group_id) {
            Ok(index) => Some(self.cursors[index].1),
            Err(_) => self.has_all_cursors.then(CursorState::default),
        }
    }

    pub(crate) fn cursor(&self, group_id: i64) -> CursorState {
        self.find_cursor(group_id).expect("validation loaded it")
    }

    /// Adds the stored cursors of one group or of all groups. Cached cursors may be newer, and stay.
    pub(super) fn add_cursors(&mut self, group_id: Option<i64>, rows: Vec<(i64, CursorState)>) {
        match group_id {
            None => {
                self.has_all_cursors = true;
                self.cursors.extend(rows);
                self.cursors.sort_by_key(|(group_id, _)| *group_id);
                self.cursors.dedup_by_key(|(group_id, _)| *group_id);
                self.cursors.shrink_to_fit();
            }
            Some(group_id) if self.find_cursor(group_id).is_none() => {
                self.set_cursor(group_id, rows.first().copied().unwrap_or_default().1);
            }
            Some(_) => {}
        }
    }

    /// Whether the cache shows that a group has unconsumed messages.
    fn is_known_pending(&self, group_id: i64) -> bool {
        match self.find_cursor(group_id) {
            Some(_) => !self.unconsumed(group_id).is_empty(),
            None => self.has_appends,
        }
    }

    pub(crate) fn set_cursor(&mut self, group_id: i64, state: CursorState) {
        match self.cursor_index(group_id) {
            Ok(index) => self.cursors[index].1 = state,
            Err(index) => {
                self.cursors.reserve_exact(1);
                self.cursors.insert(index, (group_id, state));
            }
        }
    }

    /// The retained offsets from the group's cursor to the end of the partition.
    pub(crate) fn unconsumed(&self, group_id: i64) -> std::ops::Range<i64> {
        self.cursor(group_id).committed.max(self.first_offset)..self.next_offset
    }

    pub(crate) fn is_expired(&self, offset: i64) -> bool {
        self.expired.as_ref().is_some_and(|expired| expired.contains(offset))
    }

    pub(crate) fn positions(&self) -> impl Iterator<Item = i64> {
        self.cursors.iter().map(|(_, state)| state.committed)
    }

    /// The offset after the last hole (an expired message behind a live one), or else 0.
    pub(crate) fn holes_end(&self) -> i64 {
        let last = self.expired.as_ref().and_then(|expired| expired.holes.max());
        last.map_or(0, |offset| offset as i64 + 1)
    }

    /// The position of the slowest of `groups` groups; the oldest message if there are none, or
    /// if a cursor is not loaded.
    pub(crate) fn slowest(&self, groups: usize) -> i64 {
        self.positions()
            .min()
            .filter(|_| self.cursors.len() >= groups)
            .unwrap_or(0)
            .max(self.first_offset)
    }

    pub(super) fn backlog_start(&self, groups: usize) -> i64 {
        assert!(self.has_all_cursors, "validation loaded them");
        let slowest = self.slowest(groups);
        self.expired.as_ref().map_or(slowest, |expired| expired.skip(slowest))
    }

    /// See [`PartitionExpiry::counted_holes`](crate::storage::PartitionExpiry::counted_holes).
    pub(crate) fn counted_holes(&self) -> RoaringTreemap {
        let holes = self.expired.as_ref().map(|expired| expired.holes.clone());
        self.reservations.remove_from(holes.unwrap_or_default())
    }

    /// Counts the unexpired messages that at least one group has yet to consume, as `queen.backlog`
    /// does.
    fn backlog(&self, groups: &HashMap<Arc<str>, i64>) -> i64 {
        assert!(self.has_all_cursors, "validation loaded them");
        let expired = self.expired.as_ref();
        let start = self.slowest(groups.len()).max(expired.map_or(0, |expired| expired.before));
        let holes = if self.reservations.is_empty() {
            expired.map_or(0, |expired| expired.holes_from(start))
        } else {
            count_from(&self.counted_holes(), start)
        };
        let consumed = self.reservations.count_consumed(start, |group| {
            groups.get(group).map_or(i64::MAX, |&id| self.cursor(id).committed)
        });
        self.next_offset - start - holes - consumed
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let expired = self.expired.as_ref().map_or(0, |expired| {
            size_of::<ExpiredOffsets>()
                + expired.holes.serialized_size()
                + 32 * expired.deferred.len()
        });
        let optional = expired + self.reservations.memory_bytes();
        2 * size_of::<CachedPartition>() + optional + self.name.len() + size_of_val(&*self.cursors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With `maxSize`, every ack counts the backlog. Visiting each range would take hours here.
    #[test]
    fn backlog_is_counted_without_visiting_each_reservation() {
        const COUNT: i64 = 100_000;
        let mut row = PartitionRow { next_offset: COUNT, ..PartitionRow::default() };
        for offset in 0..COUNT {
            row.reservations.push(offset..offset + 1, ["a", "b"][offset as usize % 2]);
        }
        let mut partition = CachedPartition::new(row, true);
        let groups = HashMap::from([("a".into(), 1), ("b".into(), 2)]);
        for consumed in 1..=COUNT / 2 {
            partition.set_cursor(1, CursorState::at(2 * consumed));
            assert_eq!(partition.backlog(&groups), COUNT - consumed);
        }
    }
}
