//! Conflation: a group that receives only the newest message of each partition.
//!
//! Its lease covers the whole backlog, but only the last message is delivered. Settling that
//! message therefore settles all before it, and none that arrived after the pop.
//!
//! `pop` calls [`Planner::read_newest`] for such a group, and delivers its result. `ack` and
//! `delivery_limit` call [`Planner::delivered_range`] to learn which messages were delivered.

use std::ops::Range;

use super::planner::{ExpiryPlan, Plan, Planner};
use super::read::Messages;
use super::settle::Settled;
use crate::cache::{CursorRef, PartitionRef};

impl Planner<'_> {
    pub(crate) fn is_conflated(&self, cursor: CursorRef) -> bool {
        self.cache.queue(cursor.partition.queue).conflated_groups.contains(&cursor.group_id)
    }

    /// The offsets that the group's last pop delivered and that are not settled.
    pub(crate) fn delivered_range(&self, cursor: CursorRef) -> Range<i64> {
        let state = self.cache.cursor(cursor);
        if self.is_conflated(cursor) {
            state.committed.max(state.batch_end - 1)..state.batch_end
        } else {
            state.committed..state.batch_end
        }
    }

    /// The number of undelivered messages that these acks skip. `None` unless they end the lease of
    /// a conflating group without a dead letter.
    pub(super) fn count_conflated(&self, cursor: CursorRef, settled: &Settled) -> Option<u64> {
        let count = settled.state.settled_count.abs_diff(self.cache.cursor(cursor).settled_count);
        count
            .checked_sub(1)
            .filter(|_| settled.released && settled.failed.is_empty() && self.is_conflated(cursor))
    }

    /// Reads the newest message that can be delivered, given that the oldest one can.
    pub(super) fn read_newest(
        &mut self,
        cursor: CursorRef,
        waiting_since_us: Option<i64>,
    ) -> ExpiryPlan<Messages> {
        let partition = cursor.partition;
        let backlog = self.cache.partition(partition).unconsumed(cursor.group_id);
        let mut newest = self.newest_visible(partition, backlog.clone())?;
        loop {
            newest = self.own_range(cursor, backlog.start..newest + 1).end - 1;
            if newest == backlog.start {
                break;
            }
            if !self.cache.partition(partition).is_expired(newest) {
                let due = self.due_for_pop(cursor, newest..newest + 1, waiting_since_us)?;
                if due.is_empty() {
                    break;
                }
                self.expire(partition, due)?;
            }
            newest -= 1;
        }
        Ok(self.read(partition, newest..newest + 1, 0)?)
    }

    /// The last offset of `backlog` whose `delayedProcessing` delay has passed. The delay of the
    /// first offset must have passed.
    fn newest_visible(&mut self, partition: PartitionRef, backlog: Range<i64>) -> Plan<i64> {
        let delay_us = i64::from(self.options(partition.queue).delay_s) * 1_000_000;
        if delay_us == 0 {
            return Ok(backlog.end - 1);
        }
        // Unlike bisection, this probes the same offsets again after a cache miss, even if the
        // partition has grown.
        let mut newest = backlog.start;
        for bit in (0..=(backlog.end - backlog.start).ilog2()).rev() {
            let probe = newest + (1 << bit);
            if self
                .read_one(partition, probe)?
                .is_some_and(|record| record.created_us + delay_us <= self.now_us)
            {
                newest = probe;
            }
        }
        Ok(newest)
    }
}
