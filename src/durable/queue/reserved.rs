//! Keeps a replayed dead letter from the groups for which it is not reserved; see
//! [`Reservations`](crate::storage::Reservations).
//!
//! A pop moves its cursor past the messages of other groups, and ends its delivery before the next
//! such message. A lease therefore covers none, and acks need not know of them. The exception is the
//! lease of a conflating group, which covers undelivered messages anyway.
//!
//! `expire` calls [`Planner::pass_over_reserved`] and [`Planner::end_before_reserved`] when it finds
//! a pop's range. `conflation`, `ack` and stream claims use the other methods.

use std::ops::Range;

use super::planner::Planner;
use super::settle;
use crate::cache::CursorRef;
use crate::storage::Reservations;

impl Planner<'_> {
    /// The partition's reserved messages and the group's name, unless there are no such messages.
    fn reservations(&self, cursor: CursorRef) -> Option<(&Reservations, &str)> {
        let reservations = &self.cache.partition(cursor.partition).reservations;
        let names = &self.cache.queue(cursor.partition.queue).group_names;
        (!reservations.is_empty()).then(|| (reservations, &*names[&cursor.group_id]))
    }

    /// Removes the messages of other groups from both ends of `range`.
    pub(crate) fn own_range(&self, cursor: CursorRef, range: Range<i64>) -> Range<i64> {
        match self.reservations(cursor) {
            Some((reservations, group)) => reservations.narrow(group, range),
            None => range,
        }
    }

    /// The offset of the first message in `range` that is reserved for another group, or its end.
    pub(super) fn end_before_reserved(&self, cursor: CursorRef, range: Range<i64>) -> i64 {
        let end = range.end;
        let first =
            self.reservations(cursor).and_then(|(all, group)| all.for_others(group, range).next());
        first.map_or(end, |part| part.start)
    }

    /// Counts the messages in `range` that are reserved for other groups.
    pub(super) fn count_reserved(&self, cursor: CursorRef, range: Range<i64>) -> i64 {
        self.reservations(cursor).map_or(0, |(reservations, group)| {
            reservations.for_others(group, range).map(|part| part.end - part.start).sum()
        })
    }

    /// Moves a cursor that has no live lease past the messages of other groups in front of it.
    /// Returns whether there were any.
    pub(super) fn pass_over_reserved(&mut self, cursor: CursorRef) -> bool {
        let Some((reservations, group)) = self.reservations(cursor) else {
            return false;
        };
        let unconsumed = self.cache.partition(cursor.partition).unconsumed(cursor.group_id);
        let start = reservations.first_for(group, unconsumed.clone());
        if start > unconsumed.start {
            let state = settle::pass_over(&self.cache.cursor(cursor), start);
            self.move_cursor(cursor, state);
        }
        start > unconsumed.start
    }
}
