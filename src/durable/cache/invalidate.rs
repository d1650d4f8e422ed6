//! Discards the cached state that a worker has changed in the database.
//!
//! Rebuilding a group's ready set (the partitions in which it may have messages) takes a scan of
//! all partitions. A changed queue therefore stays cached as *stale*: requests load it again, and
//! the new entry inherits the unaffected ready sets.
//!
//! The scheduler calls the `invalidate_*` methods when a task that writes has ended, before it
//! plans the requests that waited for the task.

use super::{Cache, CachedQueue, Load, PartitionRef, QueueKey, Signal};
use crate::storage::{NewGroup, QueueName};
use crate::types::STREAM_GROUP_PREFIX;
use queen_types::TenantId;

/// What a worker may have changed in a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) enum QueueChange<'a> {
    /// Anything, including its existence.
    All,
    /// A group's registration, and its cursors in one partition or in all of them.
    Group {
        name: &'a str,
        partition: Option<&'a str>,
    },
    StreamQueries,
}

impl Cache {
    pub(crate) fn invalidate_queue(&mut self, queue: QueueName, change: QueueChange<'_>) {
        if let Some(key) = self.queue_key(queue.tenant, &queue.name) {
            self.signal(key, None, None);
            self.queue_mut(key).is_stale = true;
            match change {
                QueueChange::All => {
                    self.remove_queue(key);
                }
                QueueChange::Group { name, partition } => self.rewind_group(key, name, partition),
                QueueChange::StreamQueries => {}
            }
        } else {
            self.announce_uncached_queue(&queue);
        }
        self.loads_in_flight.remove(&Load::Queue(queue.clone()));
        self.signals.push(Signal::Queue { queue, partition: None, group: None });
    }

    /// Updates a group's ready set after its cursors may have moved back: adds the affected
    /// partition if it is known, and otherwise drops the set so that it is rebuilt.
    fn rewind_group(&mut self, key: QueueKey, group: &str, partition: Option<&str>) {
        let queue = self.queue_mut(key);
        let Some(&group_id) = queue.group_ids.get(group) else {
            return;
        };
        let partition_id = partition.and_then(|name| queue.partition_ids.get(name).copied());
        match (queue.ready_sets.get_mut(&group_id), partition_id) {
            (Some(ready), Some(partition_id)) => ready.insert(partition_id),
            _ => {
                queue.ready_sets.remove(&group_id);
                self.discard_backlog_loads(key);
            }
        }
    }

    /// Invalidates a group in one queue or in all of them. The latter includes the stream query
    /// that owns the group.
    pub(crate) fn invalidate_group(&mut self, tenant: TenantId, group: &str, queue: Option<&str>) {
        self.remove_discoveries_of(tenant, group);
        let change = QueueChange::Group { name: group, partition: None };
        match queue.map(Into::into) {
            Some(name) => self.invalidate_queue(QueueName { tenant, name }, change),
            None => {
                self.invalidate_matching_groups(tenant, |_| true);
                let query = group.strip_prefix(STREAM_GROUP_PREFIX);
                self.invalidate_queues(tenant, change, |queue| {
                    queue.group_ids.contains_key(group)
                        || queue.stream_queries.iter().any(|(_, name)| query == Some(&**name))
                })
            }
        }
    }

    /// Invalidates the matching queues, and discards the tenant's queue loads, whose results might
    /// match.
    pub(crate) fn invalidate_queues(
        &mut self,
        tenant: TenantId,
        change: QueueChange<'_>,
        matches: impl Fn(&CachedQueue) -> bool,
    ) {
        self.loads_in_flight
            .retain(|load, _| !matches!(load, Load::Queue(queue) if queue.tenant == tenant));
        let queues = self.queue_keys.get(&tenant).into_iter().flatten();
        let affected = queues.filter(|(_, key)| matches(&self.queues[*key]));
        for name in affected.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.invalidate_queue(QueueName { tenant, name }, change);
        }
    }

    /// Records that a worker has just registered a group.
    pub(crate) fn note_group_registered(&mut self, group: &NewGroup) {
        if let Some(key) = self.queue_key(group.queue.tenant, &group.queue.name) {
            let queue = self.queue_mut(key);
            // Until the queue is loaded again, invalidations find the ready set by this name.
            queue.group_ids.insert(group.name.clone(), group.id);
        }
    }

    /// Moves the ready sets and deadlines of a removed stale queue to the entry that replaces it.
    pub(super) fn inherit_readiness(
        &mut self,
        key: QueueKey,
        stale_key: QueueKey,
        stale: CachedQueue,
    ) {
        for (&(group_id, id), &time_us) in &stale.ready_at_us {
            let partition = PartitionRef { queue: key, id };
            self.set_deadline(partition.cursor(group_id), Some(time_us));
        }
        if stale.has_coarse_deadlines {
            let moved = self.coarse_deadlines.extract_if(.., |at, _| at.1 == stale_key);
            for ((time_us, _, group_id), partition_ids) in Vec::from_iter(moved) {
                self.coarse_deadlines.insert((time_us, key, group_id), partition_ids);
            }
            self.queue_mut(key).has_coarse_deadlines = true;
        }
        self.queue_mut(key).inherit_ready_sets(stale);
    }
}
