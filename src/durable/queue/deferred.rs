//! Decides when an expired message ends for a group, and keeps the group's cursor in step.
//!
//! The end is *deferred* for a group that holds a lease on the message, or whose dead letter does
//! not fit in the batch. There is one rule: **a deferred message is unsettled, like a live one, and
//! any other expired message is settled.** A cursor thus stops at the first kind and never rests on
//! the second, so that during a delivery it names the message that blocks the group.
//! `queen.blocking_offset` relies on that.
//!
//! `expire` and the expiry checks call [`Planner::dispose_deferred`], and `unblock` calls
//! [`Planner::end_deferral`]. Every move of a cursor calls [`Planner::expiry_follows_cursor`].

use super::planner::{ExpiryPlan, Plan, Planner};
use super::settle;
use crate::cache::{CursorRef, PartitionRef};
use crate::storage::{CheckSubject, CursorState};

impl Planner<'_> {
    /// The first offset at or after `offset` that expiry has not settled for the group.
    pub(super) fn next_unsettled(&self, cursor: CursorRef, offset: i64) -> i64 {
        let expired = self.cache.partition(cursor.partition).expired.as_ref();
        expired.map_or(offset, |expired| expired.next_for(cursor.group_id, offset))
    }

    /// Whether the message has expired, and is not deferred for the group.
    pub(super) fn is_settled_by_expiry(&self, cursor: CursorRef, offset: i64) -> bool {
        self.cache.partition(cursor.partition).expired.as_ref().is_some_and(|expired| {
            expired.contains(offset) && !expired.deferred.contains(&(offset, cursor.group_id))
        })
    }

    /// When the cursor's lease ends, if it is live and covers `offset`.
    pub(super) fn lease_end_us(&self, cursor: CursorRef, offset: i64) -> Option<i64> {
        let state = self.cache.cursor(cursor);
        (state.is_leased(self.now_us) && (state.committed..state.batch_end).contains(&offset))
            .then_some(state.lease_until_us)
    }

    /// Disposes of the deferred messages, of all groups or of one, that no lease can complete any
    /// more. Returns when the first of the remaining leases ends.
    pub(crate) fn dispose_deferred(
        &mut self,
        partition: PartitionRef,
        only_group_id: Option<i64>,
    ) -> ExpiryPlan<Option<i64>> {
        let expired = self.cache.partition(partition).expired.iter();
        let deferred = expired
            .flat_map(|expired| expired.deferred.iter().copied())
            .filter(|&(_, group_id)| only_group_id.is_none_or(|only| only == group_id));
        let mut lease_ends_us = Vec::new();
        for (offset, group_id) in Vec::from_iter(deferred) {
            let cursor = partition.cursor(group_id);
            if let Some(end_us) = self.lease_end_us(cursor, offset) {
                lease_ends_us.push(end_us);
                continue;
            }
            self.reserve_expiry_work(partition.queue)?;
            if self.cache.queue(partition.queue).group_names.contains_key(&group_id) {
                self.end_deferral(cursor, offset)?;
                self.skip_holes(cursor);
            } else {
                self.update_expired(partition, |expired| expired.resolve(offset, group_id));
            }
        }
        Ok(lease_ends_us.into_iter().min())
    }

    /// Disposes of a message if it is deferred for the group. Does not move the cursor.
    pub(super) fn end_deferral(&mut self, cursor: CursorRef, offset: i64) -> Plan<()> {
        let CursorRef { partition, group_id } = cursor;
        let expired = self.cache.partition(partition).expired.as_ref();
        let Some(expired) = expired.filter(|all| all.deferred.contains(&(offset, group_id))) else {
            return Ok(());
        };
        let mut is_disposed = false;
        // A seek can have moved the cursor past the message.
        if !expired.disposed.contains(&offset)
            && self.cache.cursor(cursor).committed <= offset
            && let Some(record) = self.read_one(partition, offset)?
        {
            is_disposed = self.dispose(partition, offset, &record, &mut vec![group_id])?;
        }
        self.update_expired(partition, |expired| {
            expired.disposed.extend(is_disposed.then_some(offset));
            expired.resolve(offset, group_id);
        });
        Ok(())
    }

    /// Moves a cursor past the messages in front of it that expiry has settled. A live lease
    /// continues on the rest of its messages.
    pub(super) fn skip_holes(&mut self, cursor: CursorRef) {
        let cached = self.cache.partition(cursor.partition);
        let before = self.cache.cursor(cursor);
        let start = cached.unconsumed(cursor.group_id).start;
        let end = self.next_unsettled(cursor, start);
        if end == start && (start == before.committed || !cached.is_expired(before.committed)) {
            return;
        }
        let mut state = settle::expire(&before, end, self.now_us);
        if self.lease_end_us(cursor, end).is_some() {
            let CursorState { lease_id, lease_until_us, .. } = before;
            state = CursorState { lease_id, lease_until_us, ..state };
        }
        self.move_cursor(cursor, state);
    }

    /// Updates expiry state after a cursor has moved from offset `previous`: forgets the deferred
    /// messages that it has settled, rewrites the stored hole counts if it passed a hole, and
    /// schedules a check if the ended lease had delayed an expiry.
    pub(super) fn expiry_follows_cursor(
        &mut self,
        cursor: CursorRef,
        previous: i64,
        lease_ended: bool,
    ) {
        let CursorRef { partition, group_id } = cursor;
        let committed = self.cache.cursor(cursor).committed;
        let Some(expired) = &self.cache.partition(partition).expired else {
            return;
        };
        let settled = Vec::from_iter(expired.deferred_for(group_id, previous..committed));
        let needs_check = lease_ended && expired.deferred.len() > settled.len();
        if !settled.is_empty() || expired.holes_from(previous) != expired.holes_from(committed) {
            self.update_expired(partition, |expired| {
                settled.into_iter().for_each(|offset| expired.resolve(offset, group_id));
            });
        }
        if needs_check {
            self.schedule_check(partition.queue, CheckSubject::Head(partition.id), self.now_us);
        }
        self.skip_holes(cursor);
    }
}
