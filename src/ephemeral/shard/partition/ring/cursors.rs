//! Adds consumer groups to a ring (partition) and removes them.
//!
//! The shard calls these methods when it creates a ring or brings it up to date with its queue.
//! [`Ring::refresh`] does the recounting.
//!
//! Removing a group does not scan the messages, so their `consumed_by` counts may still include it.
//! They are recounted incrementally, or earlier if a count suggests that every group has consumed
//! the message.

use super::{Changes, Garbage, Progress, Ring, RingOptions};
use crate::shard::partition::cursor::Cursor;
use crate::shard::partition::cursors::Cursors;
use crate::types::GroupId;
use queen_types::lower_limit;

/// Checking this many groups costs one step, the unit of work that equals freeing one message.
const GROUPS_PER_STEP: usize = 16;

/// A ring's cursors, arranged so that a recount need not visit each of them for every message.
/// Pops and pushes wait for a recount, and each deletion of a group starts one.
#[derive(Default)]
struct CursorIndex {
    /// The sorted positions of the cursors that need no earlier message.
    positions: Vec<u64>,
    /// The groups that have leases or redeliveries.
    unsettled: Vec<GroupId>,
}

impl CursorIndex {
    fn new(cursors: &Cursors) -> CursorIndex {
        let mut index = CursorIndex::default();
        for cursor in cursors.iter() {
            if cursor.lease_count() == 0 && cursor.redeliveries.is_empty() {
                index.positions.push(cursor.position);
            } else {
                index.unsettled.push(cursor.id);
            }
        }
        index.positions.sort_unstable();
        index
    }

    fn count_needing(&self, cursors: &Cursors, sequence: u64) -> u16 {
        let unread = self.positions.partition_point(|&position| position <= sequence);
        let unsettled = self.unsettled.iter().filter(|&&id| cursors[id].needs(sequence));
        (unread + unsettled.count()) as u16
    }
}

impl Ring {
    /// Starts a group at the oldest stored message, unless it has a cursor.
    pub(crate) fn add_cursor(&mut self, id: GroupId) {
        if self.cursors.find(id).is_none() {
            let position = self.slots.oldest_stored().unwrap_or(self.slots.tail());
            self.cursors.insert(Cursor::new(id, position, self.slots.live()));
        }
    }

    /// Retires the newest `count` messages, because subscribers have them. If there are groups, which
    /// must be transient, they may skip the messages instead.
    pub(crate) fn retire_unclaimed(
        &mut self,
        count: u32,
        options: RingOptions,
        changes: &mut Changes,
    ) {
        let tail = self.slots.tail();
        let first = tail - u64::from(count);
        if self.cursors.is_empty() {
            return (first..tail)
                .for_each(|sequence| self.retire(sequence..sequence + 1, options, changes));
        }
        let start = if self.sent_to_subscribers.end == first {
            self.sent_to_subscribers.start
        } else {
            first
        };
        self.sent_to_subscribers = start..tail;
        self.note_needed_by(first, self.cursor_count());
    }

    /// Discards the cursors and leases of the selected groups, which must have no waiters.
    pub(crate) fn remove_cursors(
        &mut self,
        garbage: &mut Garbage,
        mut select: impl FnMut(&mut Cursor) -> bool,
    ) {
        let before = self.cursors.len();
        self.cursors.retain(|cursor| {
            if !select(cursor) {
                return true;
            }
            assert!(cursor.waiters.is_empty());
            cursor.reset(0, garbage);
            false
        });
        if self.cursors.len() == before {
            return;
        }
        let expiring = self.expiring.keys().next().copied();
        if let Some(oldest) = lower_limit(self.slots.oldest_live(), expiring) {
            self.recount = oldest..self.slots.tail();
            self.restart_skipping();
        }
    }

    /// Corrects the counts of the messages in `Ring::recount`.
    pub(super) fn recount_messages(
        &mut self,
        options: RingOptions,
        steps: &mut usize,
        changes: &mut Changes,
    ) -> Progress {
        if self.recount.is_empty() {
            return Progress::Finished;
        }
        if *steps == 0 {
            return Progress::OutOfSteps;
        }
        let index = CursorIndex::new(&self.cursors);
        let message_steps = index.unsettled.len().div_ceil(GROUPS_PER_STEP).max(1);
        // At least one message is recounted, however few steps remain.
        *steps = steps.saturating_sub(self.cursors.len() / GROUPS_PER_STEP).max(1);
        while !self.recount.is_empty() {
            if *steps == 0 {
                return Progress::OutOfSteps;
            }
            *steps = steps.saturating_sub(message_steps);
            let from = self.recount.start;
            let expiring = self.expiring.range(from..).next().map(|(&sequence, _)| sequence);
            let end = expiring.unwrap_or(self.recount.end);
            let sequence = self.slots.first_stored_in(from..end).unwrap_or(end);
            self.recount.start = sequence + 1;
            self.recount_leases(&index, sequence, changes);
            let consumed_by = self.cursor_count() - index.count_needing(&self.cursors, sequence);
            self.set_consumed(sequence, consumed_by, options, changes);
        }
        Progress::Finished
    }

    fn recount_leases(&mut self, index: &CursorIndex, sequence: u64, changes: &mut Changes) {
        if let Some(expiring) = self.expiring.get_mut(&sequence) {
            let leases = index.unsettled.iter().filter_map(|&id| self.cursors[id].lease(sequence));
            expiring.leases = leases.count() as u32;
            if expiring.leases == 0 {
                self.finish_expiring(sequence, changes);
            }
        }
    }

    /// Corrects a message's `consumed_by`, and retires it if every group has consumed it. A ring
    /// without groups keeps the messages that none of its last groups had consumed.
    pub(super) fn set_consumed(
        &mut self,
        sequence: u64,
        consumed_by: u16,
        options: RingOptions,
        changes: &mut Changes,
    ) {
        let Some(before) = self.slots.set_consumed(sequence, consumed_by) else {
            return;
        };
        let is_done = match self.cursor_count() {
            0 => before > 0,
            groups => consumed_by == groups,
        };
        if is_done {
            self.retire(sequence..sequence + 1, options, changes);
        }
    }

    pub(super) fn count_consumed(&self, sequence: u64) -> u16 {
        self.cursor_count()
            - self.cursors.iter().filter(|cursor| cursor.needs(sequence)).count() as u16
    }
}
