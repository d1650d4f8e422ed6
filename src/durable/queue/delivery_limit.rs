//! `maxDeliveries`: dead-letters a message that is delivered repeatedly and never settled.
//!
//! An expired lease does not show which of its messages stopped the worker. They are therefore
//! delivered again one at a time, and only a message that was leased alone is dead-lettered. An
//! ack that fails a single message does show it, so only that one is delivered alone. If that was
//! its last delivery, `settle` dead-letters it at once.
//!
//! Without `maxDeliveries`, only the limit of [`crashes`] applies.
//!
//! `pop` calls [`Planner::apply_delivery_limit`] before it reads a partition. The dead letter commits
//! with the batch.

use super::crashes;
use super::planner::{ExpiryPlan, Planner};
use super::settle::{self, FailedMessage};
use crate::cache::CursorRef;
use crate::failures::Outcomes;
use crate::types::DeadLetterReason;

impl Planner<'_> {
    /// Dead-letters the cursor's next message if it has reached the limit. The cursor must have no
    /// live lease. If its messages are isolated, returns how many the next pop may take: one, or
    /// without a limit half of them, which finds a bad message by bisection.
    pub(super) fn apply_delivery_limit(
        &mut self,
        cursor: CursorRef,
        omits_batch: bool,
    ) -> ExpiryPlan<Option<i64>> {
        let limit = self.options(cursor.partition.queue).max_deliveries as i32;
        let mut state = self.cache.cursor(cursor);
        let unsettled = self.delivered_range(cursor);
        let offset = unsettled.start;
        let was_alone = unsettled.end == offset + 1 && state.isolated_end > offset;
        let error = match limit {
            0 => crashes::limit_error(&state, self.options(cursor.partition.queue)),
            _ => (was_alone && state.attempts >= limit)
                .then(|| format!("not acknowledged after {} deliveries", state.attempts)),
        };
        if let Some(error) = error
            && !self.has_expired(cursor.partition, offset)?
            && let Some(record) = self.read_one(cursor.partition, offset)?
        {
            self.reserve_expiry_work(cursor.partition.queue)?;
            let outcomes =
                Outcomes { failed: 1, error: Some(error.as_str().into()), ..Outcomes::default() };
            self.events(cursor.partition.queue).add_outcomes(cursor.group_id, outcomes);
            let failure = FailedMessage {
                offset,
                error,
                retries: state.retries,
                reason: DeadLetterReason::DeliveryLimit,
            };
            let group =
                self.cache.queue(cursor.partition.queue).group_names[&cursor.group_id].clone();
            self.dead_letter(cursor.partition, &group, failure, record);
            state = settle::expire(&state, offset + 1, self.now_us);
            self.move_cursor(cursor, state);
        }
        let isolated = state.committed..self.isolated_end(cursor, omits_batch);
        if limit > 0 {
            return Ok((!isolated.is_empty()).then_some(1));
        }
        let partition = self.cache.partition(cursor.partition);
        let live = isolated.filter(|&offset| !partition.is_expired(offset)).count() as i64;
        Ok((live > 0).then_some((live / 2).max(1)))
    }

    /// The offset before which messages are delivered apart from all others. It is extended over
    /// the last delivery if that lease expired or the limit is about to be reached. Without a limit,
    /// it applies only to a pop that has left out `batch`.
    pub(super) fn isolated_end(&self, cursor: CursorRef, omits_batch: bool) -> i64 {
        let limit = self.options(cursor.partition.queue).max_deliveries as i32;
        let state = self.cache.cursor(cursor);
        let is_near_limit = state.attempts >= (limit - 1).max(1);
        let is_isolated = state.committed < state.isolated_end;
        match limit {
            0 if omits_batch => state.isolated_end,
            0 => 0,
            _ if state.lease_id.is_some() || (is_near_limit && !is_isolated) => {
                state.isolated_end.max(state.batch_end)
            }
            _ => state.isolated_end,
        }
    }
}
