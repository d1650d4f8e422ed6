//! `overflow: "dropOldest"`: expires the oldest messages of a queue that is over its `maxSize`.
//!
//! The push that causes the excess has already been applied. The excess is removed in the same
//! commit if the cache has the data, and otherwise by a check, or by the next pop before it selects.

use super::planner::{Plan, Planner, collect_all};
use crate::durable::cache::{Load, NO_GROUP_ID, PartitionRef, QueueKey};
use crate::durable::storage::{BacklogScan, CheckSubject};
use crate::durable::types::Record;

/// Partitions that are loaded at a time.
const STEP_PARTITIONS: usize = 256;

impl Planner<'_> {
    /// Trims the queues that the request just planned has pushed to, without waiting for anything.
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

    pub(crate) fn trim_overflow(&mut self, queue: QueueKey) -> Plan<()> {
        let Some(max_size) = self.options(queue).overflow_size() else {
            return Ok(());
        };
        self.require_backlog(queue)?;
        while self.cache.queue(queue).backlog > Some(max_size as i64) {
            self.reserve_expiry_work()?;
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
    fn index_heads(&mut self, queue: QueueKey) -> Plan<()> {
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
                return self.load(Load::Backlog(queue, scan));
            }
            self.reserve_expiry_work()?;
            collect_all(ids.into_iter().map(|id| {
                let head = self.head_of(queue, id)?;
                let cached = self.cache.queue_mut(queue);
                cached
                    .heads
                    .extend(head.map(|(.., record)| (record.created_us, id)));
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
        Ok(self
            .read_one(partition, offset)?
            .map(|record| (partition, offset, record)))
    }
}
