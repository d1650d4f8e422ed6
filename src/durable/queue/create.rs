//! Creates and relabels queues, and registers the groups that pop by their namespace or task.
//!
//! Such a group is registered no later than the commit that makes the queue match. Expiry, `maxSize`,
//! retention and statistics therefore treat it like any other, even if it has not popped since.
//!
//! Validation loads the matching groups, and [`Planner::create_queue`] applies them.

use std::sync::Arc;

use super::planner::{Blocked, Plan, Planner, split_queue_name};
use super::subscribe::start_in_newer_queue;
use crate::cache::{Load, QueueKey};
use crate::storage::{GroupOptions, MatchingGroup, QueueLabels, QueueRow};
use queen_types::QueueClass;

fn options_in(queue: &QueueRow, group: &MatchingGroup) -> GroupOptions {
    let mut options = group.options;
    if queue.created_us >= group.since_us {
        options.start = start_in_newer_queue(options.start);
    }
    options
}

impl Planner<'_> {
    fn labels(&self, key: QueueKey, namespace: &str, task: &str) -> QueueLabels {
        let queue = self.cache.queue(key).qualified_name();
        QueueLabels { queue, namespace: namespace.into(), task: task.into() }
    }

    /// Returns the groups to register on a queue that gets these labels.
    pub(super) fn require_matching_groups(
        &mut self,
        key: QueueKey,
        namespace: &str,
        task: &str,
    ) -> Plan<Arc<[MatchingGroup]>> {
        let labels = self.labels(key, namespace, task);
        let Some(groups) = self.cache.find_matching_groups(key, &labels) else {
            return self.load(Load::MatchingGroups(key, labels));
        };
        // A task may be registering or deleting one of them, even while it admits pushes.
        let queue = labels.queue;
        let queue_holder = self.locks.queue_holder(queue.tenant, &queue.name);
        for group in groups.iter() {
            self.wait_for(queue_holder.or(self.locks.group_holder(queue.tenant, &group.name)))?;
        }
        Ok(groups)
    }

    /// Validates the implicit creation of a queue, unless it exists.
    pub(super) fn prepare_implicit_queue(&mut self, key: QueueKey) -> Plan<()> {
        if self.cache.queue(key).row.is_some() {
            return Ok(());
        }
        let name = self.cache.queue(key).name.clone();
        let (namespace, task) = split_queue_name(&name);
        self.require_matching_groups(key, namespace, task).map(drop)
    }

    /// Stores a new queue with its matching groups. A group for which it has no room gets the error
    /// when it pops.
    pub(super) fn create_queue(&mut self, key: QueueKey, row: QueueRow) {
        let labels = self.labels(key, &row.namespace, &row.task);
        let groups = self.cache.find_matching_groups(key, &labels).expect("validation loaded them");
        self.cache.remove_matching_groups(key);
        for group in groups.iter() {
            let queue = self.cache.queue(key);
            if !queue.group_ids.contains_key(&group.name) && queue.admit_group(&group.name).is_ok()
            {
                let group = self.new_group(key, &group.name, options_in(&row, group));
                self.save_group(key, group);
            }
        }
        self.save_queue(key, row);
    }

    /// Creates a missing queue if a policy sets `expires` for its name. A pop normally creates no
    /// queue, but groups expire only with their queue.
    pub(crate) fn create_queue_if_expiring(&mut self, key: QueueKey) -> Plan<()> {
        let queue = self.cache.queue(key);
        let policies = &self.cache.policies;
        let policy = || policies.definition(queue.tenant, QueueClass::Durable, &queue.name);
        if queue.row.is_none() && policy().expires_ms.is_some() {
            self.prepare_implicit_queue(key)?;
            let row = self.new_queue_row(key);
            self.create_queue(key, row);
        }
        Ok(())
    }

    /// Registers the groups that match the labels in `row` on the existing queue. That may take
    /// several batches or a worker, so it precedes the change, which must never commit without them.
    pub(super) fn register_before_relabel(&mut self, key: QueueKey, row: &QueueRow) -> Plan<()> {
        for group in self.require_matching_groups(key, &row.namespace, &row.task)?.iter() {
            if self.batch.is_full() {
                return Err(Blocked);
            }
            // As in `create_queue`, a full queue rejects the group's pop instead.
            _ = self.register_with_options(key, &group.name, options_in(row, group))?;
        }
        self.cache.remove_matching_groups(key);
        Ok(())
    }
}
