//! Makes space in a queue that has reached its `maxSize`. Messages that are past their deadline go
//! first; with `overflow: "dropOldest"`, the oldest messages follow.
//!
//! `dropOldest` runs after the push that causes the excess. The excess is removed in the same
//! commit if the cache has the data. Otherwise it is removed by the next pop, or by a *check*: a
//! stored reminder that the background expiry scan runs. The *head* of a partition is its oldest
//! message that is neither expired nor consumed by all groups.
//!
//! `push` calls [`Planner::expire_due`] before it rejects messages for a full queue. The scheduler
//! calls [`Planner::trim_overflowed`] after each attempt to plan a request. Both remove messages
//! through `expire`.

use super::planner::{Blocked, ExpiryPlan, ExpiryStop, Plan, Planner, collect_all};
use crate::cache::{Load, NO_GROUP_ID, PartitionRef, QueueKey};
use crate::storage::{BacklogScan, CheckScan, CheckSubject};
use crate::types::Record;

/// Maximum number of partitions to load at a time.
const STEP_PARTITIONS: usize = 256;

impl Planner<'_> {
    /// Expires the queue's due messages now, by running its checks without waiting for the expiry
    /// scan. The expiry scan deletes the checks later.
    pub(crate) fn expire_due(&mut self, queue: QueueKey) -> Plan<()> {
        // Only pops skip partitions, and they do not call this.
        self.run_due_checks(queue).map_err(|_| Blocked)
    }

    fn run_due_checks(&mut self, queue: QueueKey) -> ExpiryPlan<()> {
        if !self.options(queue).uses_ttl() {
            return Ok(());
        }
        let since_us = *self.scratch.full_since_us.get_or_insert(self.now_us);
        if let Some(mut checks) = self.cache.queue_mut(queue).due_checks.take() {
            let mut stop = ExpiryStop::Blocked;
            checks.retain(|subject| {
                if self.batch.has_spent_expiry() {
                    return true;
                }
                let result = self.expire_subject(queue, subject);
                if result == Err(ExpiryStop::SkipPartition) {
                    stop = ExpiryStop::SkipPartition;
                }
                result.is_err()
            });
            checks.shrink_to_fit();
            let cached = self.cache.queue_mut(queue);
            let is_done = checks.is_empty();
            if !is_done || cached.next_due_us > since_us {
                cached.due_checks = Some(checks);
                return is_done.then_some(()).ok_or(stop);
            }
            cached.next_due_us = i64::MAX;
        }
        let scan = CheckScan {
            queue_id: self.cache.queue(queue).id(),
            // The expiry scan postpones the checks of a locked queue by a tick.
            until_us: self.now_us + self.settings.ttl_tick_us,
        };
        Ok(self.load(Load::Checks(queue, scan))?)
    }

    /// Runs one check, and records when its next message is due.
    fn expire_subject(&mut self, queue: QueueKey, subject: &CheckSubject) -> ExpiryPlan<()> {
        let (id, range) = match *subject {
            CheckSubject::Head(id) => (id, None),
            CheckSubject::Segment { partition_id, start, end } => (partition_id, Some(start..end)),
            _ => unreachable!("a scan returns only heads and segments"),
        };
        let next_due_us = match (self.partition_in(queue, id)?, range) {
            (Some(partition), Some(range)) => self.expire_range(partition, range)?,
            (Some(partition), None) => self.expire_head(partition)?,
            (None, _) => None,
        };
        let cached = self.cache.queue_mut(queue);
        cached.note_due(next_due_us.unwrap_or(i64::MAX));
        Ok(())
    }

    /// Trims the `dropOldest` queues that the last request pushed to. A queue whose trimming would
    /// have to wait gets a check instead.
    pub(crate) fn trim_overflowed(&mut self) {
        let needs = std::mem::take(&mut self.needs);
        while let Some(queue) = self.batch.overflowed.pop_first() {
            self.tenant = self.cache.queue(queue).tenant;
            if self.trim_overflow(queue).is_err() {
                self.schedule_check(queue, CheckSubject::Overflow, self.now_us);
            }
        }
        self.needs = needs;
    }

    /// Expires the oldest messages of a `dropOldest` queue until its backlog is within `maxSize`. Those
    /// that were due on arrival do not count.
    pub(crate) fn trim_overflow(&mut self, queue: QueueKey) -> ExpiryPlan<()> {
        let Some(max_size) = self.options(queue).overflow_size() else {
            return Ok(());
        };
        self.require_backlog(queue)?;
        if self.cache.queue(queue).backlog <= Some(max_size as i64) {
            return Ok(());
        }
        self.run_due_checks(queue)?;
        let tick_us = self.settings.ttl_tick_us;
        let tick = self.now_us / tick_us;
        let queue_id = self.cache.queue(queue).id();
        let immediate = self.cache.immediate.count(tick, queue_id);
        if immediate > 0 {
            // That count may be too high, and is zero two ticks later.
            self.schedule_check(queue, CheckSubject::Overflow, (tick + 2) * tick_us);
        }
        while self.cache.queue(queue).backlog > Some(max_size as i64 + immediate) {
            self.reserve_expiry_work(queue)?;
            self.index_heads(queue)?;
            let Some(&(indexed_us, id)) = self.cache.queue(queue).heads.first() else {
                break;
            };
            match self.head_of(queue, id)? {
                Some((partition, offset, record)) if record.created_us == indexed_us => {
                    self.expire(partition, vec![(offset, record)])?
                }
                current => {
                    let heads = &mut self.cache.queue_mut(queue).heads;
                    heads.pop_first();
                    heads.extend(current.map(|(.., record)| (record.created_us, id)));
                }
            }
        }
        Ok(())
    }

    /// Adds the partitions that have received messages to the queue's index of oldest messages.
    /// They are tracked in the ready set (the partitions with a backlog) of the placeholder
    /// `NO_GROUP_ID`.
    fn index_heads(&mut self, queue: QueueKey) -> ExpiryPlan<()> {
        loop {
            let ready = self.cache.queue_mut(queue).ready_set(NO_GROUP_ID);
            let ids = Vec::from_iter(ready.iter().take(STEP_PARTITIONS));
            if ids.is_empty() {
                let Some(after) = ready.scan_after.clone() else {
                    return Ok(());
                };
                let scan = BacklogScan {
                    queue_id: self.cache.queue(queue).id(),
                    group_id: NO_GROUP_ID,
                    after,
                };
                return Ok(self.load(Load::Backlog(queue, scan))?);
            }
            self.reserve_expiry_work(queue)?;
            collect_all(ids.into_iter().map(|id| {
                let head = self.head_of(queue, id)?;
                let cached = self.cache.queue_mut(queue);
                cached.heads.extend(head.map(|(.., record)| (record.created_us, id)));
                cached.ready_set(NO_GROUP_ID).remove(id);
                Ok(())
            }))?;
        }
    }

    /// The oldest message of a partition's backlog, with its offset.
    fn head_of(&mut self, queue: QueueKey, id: i64) -> Plan<Option<(PartitionRef, i64, Record)>> {
        let Some(partition) = self.partition_in(queue, id)? else {
            return Ok(None);
        };
        let offset = self.cache.backlog_start(partition);
        Ok(self.read_one(partition, offset)?.map(|record| (partition, offset, record)))
    }
}
