//! Skips or retries the message that blocks a group in one partition.
//!
//! `engine::dispatch` calls [`Planner::unblock`]. It is planned like an ack, so no pop or ack can
//! come between its condition and its effect, and the dead letter commits with the cursor.

use uuid::Uuid;

use super::planner::{Plan, Planner};
use super::settle::{self, FailedMessage};
use crate::cache::CursorRef;
use crate::storage::CursorState;
use crate::types::{DeadLetterReason, Remedy, Skipped, Unblock, UnblockOutcome};

impl Planner<'_> {
    pub(crate) fn unblock(&mut self, request: &Unblock) -> Plan<UnblockOutcome> {
        let queue = self.queue(&request.queue)?;
        let partition = self.partition_by_id(request.partition_id)?;
        let cursor = match partition.filter(|partition| partition.queue == queue) {
            Some(partition) => self.cursor_of(partition, &request.group)?,
            None => None,
        };
        self.finish_validation()?;
        let Some(cursor) = cursor else {
            return Ok(UnblockOutcome::NotFound);
        };
        if self.blocking_offset(cursor) != Some(request.offset) {
            return Ok(UnblockOutcome::NotBlocking);
        }
        match &request.remedy {
            Remedy::Skip { error, discards_damaged } => {
                self.skip_blocking(cursor, request, error, *discards_damaged)
            }
            Remedy::Retry => Ok(self.retry_blocking(cursor, request.lease_id)),
        }
    }

    /// The message that the group must settle next, unless it has none. `queen.blocking_offset`
    /// names the same one.
    fn blocking_offset(&self, cursor: CursorRef) -> Option<i64> {
        let unconsumed = self.cache.partition(cursor.partition).unconsumed(cursor.group_id);
        let delivered = self.delivered_range(cursor);
        if !delivered.is_empty() && unconsumed.contains(&delivered.start) {
            return Some(delivered.start);
        }
        let mut offset = unconsumed.start;
        while offset < unconsumed.end {
            let own = self.own_range(cursor, offset..unconsumed.end);
            if own.is_empty() {
                return None;
            }
            offset = self.next_unsettled(cursor, own.start);
            if offset == own.start {
                return Some(offset);
            }
        }
        None
    }

    fn skip_blocking(
        &mut self,
        cursor: CursorRef,
        request: &Unblock,
        error: &str,
        discards_damaged: bool,
    ) -> Plan<UnblockOutcome> {
        let offset = request.offset;
        let before = self.cache.cursor(cursor);
        let skipped = if self.cache.partition(cursor.partition).is_expired(offset) {
            self.end_deferral(cursor, offset)?;
            Skipped::Expired
        } else if let Some(record) = self.read_one(cursor.partition, offset)? {
            self.finish_validation()?;
            let failure = FailedMessage {
                offset,
                error: error.to_owned(),
                retries: before.retries,
                reason: DeadLetterReason::Rejected,
            };
            // Even if the queue keeps no dead letters, as with `maxDeliveries`.
            self.dead_letter(cursor.partition, &request.group, failure, record);
            Skipped::DeadLettered
        } else if discards_damaged {
            Skipped::Discarded
        } else {
            return Ok(UnblockOutcome::Damaged);
        };

        // An expired message does not supersede the older ones of a conflating group.
        let keeps_older = skipped == Skipped::Expired && self.is_conflated(cursor);
        let committed = if keeps_older { before.committed } else { offset + 1 };
        let mut state = settle::expire(&before, committed, self.now_us);
        state.settled_count -= self.count_reserved(cursor, before.committed..committed);
        // Otherwise the next message of the same delivery would be reported as stuck at once.
        state.acked_us = self.now_us;
        // A worker whose lease is not named may be finishing the rest of its batch, which would run
        // again if it could no longer ack it.
        let keeps_lease = before.is_leased(self.now_us) && before.lease_id != request.lease_id;
        let still_leased = if keeps_lease { before.batch_end - (offset + 1) } else { 0 };
        if still_leased > 0 {
            state.lease_id = before.lease_id;
            state.lease_until_us = before.lease_until_us;
        }
        self.move_cursor(cursor, state);
        Ok(UnblockOutcome::Applied { still_leased, skipped: Some(skipped) })
    }

    /// Keeps the counts of failures and deliveries, so the queue's limits still apply.
    fn retry_blocking(&mut self, cursor: CursorRef, lease_id: Option<Uuid>) -> UnblockOutcome {
        let mut state = CursorState { held_until_us: 0, ..self.cache.cursor(cursor) };
        if state.is_leased(self.now_us) {
            if state.lease_id != lease_id {
                return UnblockOutcome::Leased;
            }
            settle::release(&mut state);
        }
        self.move_cursor(cursor, state);
        UnblockOutcome::Applied { still_leased: 0, skipped: None }
    }
}
