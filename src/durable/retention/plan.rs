//! Applies the results of the retention thread on the engine: drops deleted messages from the
//! cache, and removes idle partitions. Each idle partition is first checked against the cache,
//! because it may have been used since the scan.
//!
//! The leader submits each result as an internal request, for which `engine::dispatch` calls
//! [`Planner::apply_retention`]. The removals commit with the batch.

use crate::cache::PartitionRef;
use crate::queue::planner::{Plan, Planner, collect_all};
use crate::types::{RetentionStep, RetentionTarget};

impl Planner<'_> {
    pub(crate) fn apply_retention(&mut self, step: &RetentionStep) -> Plan<()> {
        match step {
            RetentionStep::Trimmed(targets) => targets.iter().for_each(|target| self.trim(target)),

            RetentionStep::Idle(targets) => {
                let idle = collect_all(targets.iter().map(|target| self.confirm_idle(target)))?;
                idle.into_iter().flatten().for_each(|partition| self.remove_partition(partition));
            }
        }
        Ok(())
    }

    /// Updates the cache after the messages before `target.offset` have been deleted.
    fn trim(&mut self, target: &RetentionTarget) {
        self.cache.trim_partition(target.partition_id, target.offset);
        if let Some(key) = self.cache.find_queue(target.tenant, &target.queue) {
            // With groups, only consumed messages are deleted, and those are not backlog.
            let queue = self.cache.queue_mut(key);
            if queue.group_ids.is_empty() && !queue.is_complete {
                queue.backlog = None;
            }
        }
    }

    /// Returns the partition if it has no new messages, every group has consumed it, and the
    /// current batch changes none of its cursors.
    fn confirm_idle(&mut self, target: &RetentionTarget) -> Plan<Option<PartitionRef>> {
        self.tenant = target.tenant;
        let queue = self.queue(&target.queue)?;
        Ok(self.partition_in(queue, target.partition_id)?.filter(|&partition| {
            let cached = self.cache.partition(partition);
            let is_done = |&group_id: &i64| {
                cached.unconsumed(group_id).is_empty()
                    && !self.batch.writes.cursors.contains_key(&(group_id, partition.id))
            };
            cached.next_offset == target.offset
                && self.cache.queue(queue).group_names.keys().all(is_done)
        }))
    }

    fn remove_partition(&mut self, partition: PartitionRef) {
        let groups = self.cache.queue(partition.queue).group_names.keys();
        self.batch.writes.removed_cursors.extend(groups.map(|&group_id| (group_id, partition.id)));
        self.batch.writes.removed_partitions.push(partition.id);
        self.cache.delete_partition(partition);
        // One statement cannot delete a partition and create another of the same name.
        self.batch.close();
    }
}
