//! Messages that a group has not passed and that are too old.

use super::pops::Look;
use super::{CursorRef, Found, Judge, Judged};
use crate::engine::durable::settle::{self, GivenUp};
use crate::limits::{POP_EXPIRED_BYTES, POP_EXPIRED_MAX};
use crate::model::durable::Record;
use crate::postgres::durable::Expired;

/// Why such a message is among the dead letters.
const EXPIRED: &str = "expired";

impl Judge<'_> {
    /// The group passes what is too old, leased or not; it becomes dead letters where those are kept.
    pub(in crate::engine::durable) fn expire(&mut self, expired: &Expired) -> Judged<()> {
        let slot = self.queue(expired.tenant, &expired.queue)?;
        let queue = self.memory.queue(slot);
        let group = queue.group_of_id(expired.group_id);
        let place = group.zip(queue.partition_of_id(expired.partition_id));
        // What is not known is gone, or another broker has just made it: the next round finds it.
        let Some((group, partition)) = place else {
            return Ok(());
        };
        let kept = &queue.partitions[partition];
        let (first_offset, end) = (kept.first_offset, expired.offset.min(kept.next_offset));
        let cursor = CursorRef {
            queue: slot,
            group,
            partition,
        };
        let state = self.cursor_state(cursor);
        if state.committed >= end {
            return Ok(());
        }
        let records = match self.options(slot).keeps_dead_letters() {
            true => self.records(slot, partition, state.committed.max(first_offset)..end)?,
            false => Vec::new(),
        };
        self.pass_expired(cursor, &records, end);
        Ok(())
    }

    /// Before a pop takes anything, the group passes what has become too old since the last round. False:
    /// there is more of it than one batch gives up.
    pub(super) fn pass_too_old(&mut self, cursor: CursorRef) -> Judged<bool> {
        let wait_us = i64::from(self.options(cursor.queue).max_wait_s) * 1_000_000;
        // Mostly the first one is young, and then all are.
        let mut count = 1;
        while wait_us > 0
            && let Look::Ready { from, to } = self.look(cursor, count)?
        {
            let Found {
                mut records,
                damaged,
            } = self.find(cursor.queue, cursor.partition, from..to)?;
            records.retain(|(offset, record)| {
                record.created_us < self.now_us - wait_us && damaged.is_none_or(|at| *offset < at)
            });
            let Some(&(last, _)) = records.last() else {
                break;
            };
            let draft = &mut self.draft;
            if draft.expired >= POP_EXPIRED_MAX || draft.expired_bytes >= POP_EXPIRED_BYTES {
                return Ok(false);
            }
            draft.expired += records.len();
            draft.expired_bytes += records
                .iter()
                .map(|(_, one)| one.payload.len())
                .sum::<usize>();
            self.pass_expired(cursor, &records, last + 1);
            count = 2 * records.len() as i64;
        }
        Ok(true)
    }

    /// The group passes all before `end`, which are these messages.
    fn pass_expired(&mut self, cursor: CursorRef, records: &[(i64, Record)], end: i64) {
        let state = self.cursor_state(cursor);
        if self.options(cursor.queue).keeps_dead_letters() {
            for (offset, record) in records {
                let is_first = *offset == state.committed;
                let given_up = GivenUp {
                    offset: *offset,
                    error: EXPIRED.to_owned(),
                    retries: if is_first { state.retries } else { 0 },
                };
                self.bury(cursor, &given_up, record);
            }
        }
        self.move_cursor(cursor, settle::expire(&state, end, self.now_us));
    }
}
