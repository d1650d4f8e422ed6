//! Decides which queues a round of retention scans.
//!
//! A segment becomes deletable only when its queue changes, or when it reaches its age after being
//! consumed. The engine reports the former as [`Changes`], and each scan returns the next time of the
//! latter. Nothing is stored: the first round of a term scans every queue.
//!
//! A scan examines all partitions of a queue, however few have changed. If it deletes little, the
//! next one is therefore postponed: by one round for each step that was wasted.

use std::sync::Arc;
use std::time::Duration;

use hashbrown::{HashMap, HashSet};

use super::scan::STEP_PARTITIONS;
use crate::admin::LockScope;
use crate::cache::Cache;
use crate::storage::{Store, WriteSet};
use queen_postgres::DbError;
use queen_types::TenantId;

/// Every queue is scanned this often, in case the database was changed by other means.
const FULL_ROUND_US: i64 = 3_600_000_000;
const POSTPONEMENT_US_MAX: i64 = 300_000_000;
const REPLAY_PAUSE_US: i64 = 10_000_000;

/// The queues in which committed writes may have made messages deletable.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    queue_ids: HashSet<i64>,
    /// Admin operations name their queue, which may not be cached. `None` means all of the tenant's.
    names: HashSet<(TenantId, Option<Arc<str>>)>,
    /// No consumed message is deleted just after a step of a spool replay, unless the disk is nearly
    /// full. Its messages may be old enough, but a later step needs them to recognize a retry.
    pub(super) paused_until_us: i64,
}

impl Changes {
    /// Records a committed batch. `cache` must still hold the partitions that it wrote to.
    pub(crate) fn record_batch(&mut self, writes: &WriteSet, cache: &Cache, now_us: i64) {
        if !writes.spool_positions.is_empty() {
            self.paused_until_us = now_us + REPLAY_PAUSE_US;
        }
        // An append counts, because retention keeps the row of the last segment.
        let appended = writes.segments.iter().map(|segment| segment.partition_id);
        let moved = writes.cursors.keys().map(|&(_, partition_id)| partition_id);
        let queues = appended.chain(moved).filter_map(|partition_id| {
            Some(cache.queue(cache.find_partition(partition_id)?.queue).row.as_ref()?.id)
        });
        let expired = writes.expired_offsets.values().map(|row| row.partition.queue_id);
        self.queue_ids.extend(queues.chain(expired).chain(writes.queues.keys().copied()));
        // The first group of a queue may start after all of its messages.
        for group in &writes.groups {
            self.names.insert((group.queue.tenant, Some(group.queue.name.clone())));
        }
    }

    /// Records a write that a worker has finished.
    pub(crate) fn record_task(&mut self, tenant: TenantId, scope: &LockScope) {
        let queue = match scope {
            LockScope::None | LockScope::DeadLetters => return,
            LockScope::Queue(queue)
            | LockScope::Messages(queue)
            | LockScope::Cursors { queue, .. } => Some(queue),
            LockScope::Group { queue, .. } => queue.as_ref(),
            LockScope::StreamQuery { .. } => None,
        };
        self.names.insert((tenant, queue.cloned()));
    }

    /// Moves all changes of `other` here.
    pub(super) fn append(&mut self, other: &mut Changes) {
        self.queue_ids.extend(other.queue_ids.drain());
        self.names.extend(other.names.drain());
        self.paused_until_us = other.paused_until_us;
    }

    pub(super) fn into_queue_ids(self, store: &mut dyn Store) -> Result<Vec<i64>, DbError> {
        let mut ids = Vec::from_iter(self.queue_ids);
        if !self.names.is_empty() {
            let tenants = Vec::from_iter(self.names.iter().map(|(tenant, _)| tenant.as_uuid()));
            let names = Vec::from_iter(self.names.iter().map(|(_, name)| name.as_deref()));
            for row in store.read(include_str!("sql/queue_ids.sql"), &[&tenants, &names])? {
                ids.push(row.try_get("id")?);
            }
        }
        Ok(ids)
    }
}

/// When queues must be scanned although they have not changed, in engine time.
#[derive(Debug)]
pub(super) struct Schedule {
    due_us: HashMap<i64, i64>,
    full_round_us: i64,
    interval: Duration,
    /// For the last scan of each queue: the partitions that it wasted, and the time at which the
    /// postponement of the next ends.
    postponed: HashMap<i64, (i64, i64)>,
}

impl Schedule {
    /// Creates the schedule for the rounds after the first, which starts at `now_us`.
    pub(super) fn new(interval: Duration, now_us: i64) -> Schedule {
        let full_round_us = now_us + FULL_ROUND_US;
        Schedule { due_us: HashMap::new(), full_round_us, interval, postponed: HashMap::new() }
    }

    /// Records the partitions that a step has wasted.
    pub(super) fn add_waste(&mut self, queue_id: i64, partitions: i32, now_us: i64) {
        let (wasted, until_us) = self.postponed.entry(queue_id).or_default();
        *wasted += i64::from(partitions);
        let rounds = *wasted / i64::from(STEP_PARTITIONS);
        *until_us = now_us + POSTPONEMENT_US_MAX.min(rounds * self.interval.as_micros() as i64);
    }

    pub(super) fn end_postponements(&mut self) {
        self.postponed.clear();
    }

    pub(super) fn set_due(&mut self, queue_id: i64, due_us: i64) {
        let earliest_us = self.due_us.entry(queue_id).or_insert(due_us);
        *earliest_us = due_us.min(*earliest_us);
    }

    /// Returns the sorted ids of the queues to scan, or `None` for all. Their due times are
    /// forgotten, because the scan finds them again. `changed` is `None` if it is unknown.
    pub(super) fn start_round(
        &mut self,
        changed: Option<Vec<i64>>,
        now_us: i64,
    ) -> Option<Vec<i64>> {
        let Some(mut ids) = changed.filter(|_| now_us < self.full_round_us) else {
            *self = Schedule::new(self.interval, now_us);
            return None;
        };
        ids.extend(self.due_us.iter().filter(|(_, due_us)| **due_us < now_us).map(|(id, _)| *id));
        ids.sort_unstable();
        ids.dedup();
        self.postponed.retain(|_, (_, until_us)| *until_us > now_us);
        // These stay due until they are scanned.
        for id in ids.extract_if(.., |id| self.postponed.contains_key(id)) {
            self.due_us.insert(id, 0);
        }
        for id in &ids {
            self.due_us.remove(id);
        }
        Some(ids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_cover_changed_and_due_queues() {
        let mut schedule = Schedule::new(Duration::ZERO, 0);
        schedule.set_due(2, 20);
        schedule.set_due(2, 50);
        assert_eq!(schedule.start_round(Some(vec![]), 15), Some(vec![]));
        assert_eq!(schedule.start_round(Some(vec![3, 1, 3]), 21), Some(vec![1, 2, 3]));
        assert_eq!(schedule.start_round(Some(vec![]), 60), Some(vec![]));
        assert_eq!(schedule.start_round(None, 70), None);
        assert_eq!(schedule.start_round(Some(vec![]), 70 + FULL_ROUND_US), None);
    }

    #[test]
    fn wasteful_scan_postpones_the_next_by_at_most_five_minutes() {
        let second_us = 1_000_000;
        let mut schedule = Schedule::new(Duration::from_secs(5), 0);
        for (queue_id, steps) in [(1, 2), (2, 1_000), (3, 2), (4, 1_000)] {
            schedule.add_waste(queue_id, steps * STEP_PARTITIONS, 0);
        }
        // Another step of that scan has deleted a lot.
        schedule.add_waste(3, -2 * STEP_PARTITIONS, 0);
        assert_eq!(schedule.start_round(Some(vec![1, 2, 3, 5]), 1), Some(vec![3, 5]));
        for (seconds, expected) in [(9, vec![]), (10, vec![1]), (299, vec![]), (300, vec![2])] {
            assert_eq!(schedule.start_round(Some(vec![]), seconds * second_us), Some(expected));
        }

        schedule.add_waste(2, STEP_PARTITIONS, 300 * second_us);
        assert_eq!(schedule.start_round(Some(vec![2]), 301 * second_us), Some(vec![]));
        schedule.end_postponements();
        assert_eq!(schedule.start_round(Some(vec![]), 302 * second_us), Some(vec![2]));
    }
}
