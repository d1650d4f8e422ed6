//! Tracks which cursors are ready and when the others become ready, and wakes the pops that wait.
//!
//! The planner calls these methods as it moves cursors and appends messages, and the scheduler
//! calls [`Cache::advance_to`] before each batch. The scheduler then takes the resulting
//! [`Signal`]s and plans the matching long polls again.

use std::sync::Arc;

use super::ready::ReadySet;
use super::{Cache, CacheEntry, CursorRef, Load, PartitionRef, QueueKey};
use crate::storage::{CursorState, QueueName, Selector};

/// Maximum number of cursors that one batch marks as ready because their lease or delay ended.
const DUE_CURSORS_MAX: usize = 4_096;
/// Deadlines per queue that are kept exactly. Further ones are rounded up and compressed.
const EXACT_DEADLINES_MAX: usize = if cfg!(test) { 1_024 } else { 65_536 };
const COARSE_DEADLINE_US: i64 = 250_000;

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

impl Cache {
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

    pub(super) fn discard_backlog_loads(&mut self, key: QueueKey) {
        self.loads_in_flight
            .retain(|load, _| !matches!(load, Load::Backlog(queue, _) if *queue == key));
    }
}
