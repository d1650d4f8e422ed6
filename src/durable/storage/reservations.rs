//! The messages of a partition that only one consumer group receives. A replayed dead letter is
//! *reserved* for the group that failed, its *recipient*, and all other groups pass over it.
//!
//! Each such message names its recipient. The ranges here repeat that, so that pops and counts need
//! not read the messages. They are the rows of `queen.durable_reservation`, for which
//! `queen.skip_reserved` has the same rules.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use roaring::RoaringTreemap;
use tokio_postgres::{Error, Row};

use super::count_from;

/// Consecutive messages with the same recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Reservation {
    range: Range<i64>,
    group: Arc<str>,
}

/// The reserved messages of one partition.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reservations {
    /// In offset order.
    ranges: Vec<Reservation>,
    /// The same offsets, so that a count takes one step per group, however often the groups alternate.
    by_group: BTreeMap<Arc<str>, RoaringTreemap>,
}

impl Reservations {
    /// Reads three arrays, which are NULL if there are no ranges.
    pub(crate) fn from_row(row: &Row) -> Result<Reservations, Error> {
        let mut reservations = Reservations::default();
        if let Some(groups) = row.try_get::<_, Option<Vec<&str>>>("reserved_groups")? {
            let starts: Vec<i64> = row.try_get("reserved_starts")?;
            let ends: Vec<i64> = row.try_get("reserved_ends")?;
            for ((start, end), group) in starts.into_iter().zip(ends).zip(groups) {
                reservations.push(start..end, group);
            }
        }
        Ok(reservations)
    }

    /// Adds a range that follows all others.
    pub(crate) fn push(&mut self, range: Range<i64>, group: &str) {
        let group = self
            .by_group
            .get_key_value(group)
            .map_or_else(|| group.into(), |(name, _)| name.clone());
        let offsets = self.by_group.entry(Arc::clone(&group)).or_default();
        offsets.insert_range(range.start as u64..range.end as u64);
        match self.ranges.last_mut() {
            Some(last) if last.range.end == range.start && last.group == group => {
                last.range.end = range.end;
            }
            _ => self.ranges.push(Reservation { range, group }),
        }
    }

    /// Drops the ranges that end at or before `offset`.
    pub(crate) fn trim(&mut self, offset: i64) {
        self.ranges.drain(..self.index_of(offset));
        let start = self.ranges.first().map_or(u64::MAX, |one| one.range.start as u64);
        self.by_group.retain(|_, offsets| {
            offsets.remove_range(..start);
            !offsets.is_empty()
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The index of the range that contains `offset`, or else of the next one.
    fn index_of(&self, offset: i64) -> usize {
        self.ranges.partition_point(|one| one.range.end <= offset)
    }

    /// The reserved parts of `range`, with their recipients.
    pub(crate) fn within(
        &self,
        Range { start, end }: Range<i64>,
    ) -> impl DoubleEndedIterator<Item = (Range<i64>, &str)> {
        let rest = &self.ranges[self.index_of(start)..];
        let count = if start < end { rest.partition_point(|one| one.range.start < end) } else { 0 };
        let overlapping = rest[..count].iter();
        overlapping
            .map(move |one| (one.range.start.max(start)..one.range.end.min(end), &*one.group))
    }

    /// The parts of `range` that `group` passes over.
    pub(crate) fn for_others(
        &self,
        group: &str,
        range: Range<i64>,
    ) -> impl DoubleEndedIterator<Item = Range<i64>> {
        self.within(range).filter(move |(_, recipient)| *recipient != group).map(|(part, _)| part)
    }

    /// The offset of the first message in `range` that `group` receives, or else `range.end`.
    pub(crate) fn first_for(&self, group: &str, Range { mut start, end }: Range<i64>) -> i64 {
        for (part, recipient) in self.within(start..end) {
            if part.start != start || recipient == group {
                break;
            }
            start = part.end;
        }
        start
    }

    /// Shortens `range` at both ends, to the first and the last message that `group` receives. The
    /// result is `range.end..range.end` if there is none.
    pub(crate) fn narrow(&self, group: &str, range: Range<i64>) -> Range<i64> {
        let mut end = range.end;
        let start = self.first_for(group, range);
        for (part, recipient) in self.within(start..end).rev() {
            if part.end != end || recipient == group {
                break;
            }
            end = part.start;
        }
        start..end
    }

    /// Counts the messages from `start` on that are before the `position` of their recipient.
    pub(crate) fn count_consumed(&self, start: i64, position: impl Fn(&str) -> i64) -> i64 {
        let counts = self.by_group.iter().map(|(group, offsets)| {
            count_from(offsets, start) - count_from(offsets, position(group).max(start))
        });
        counts.sum()
    }

    /// Returns those of `offsets` that are not reserved.
    pub(crate) fn remove_from(&self, offsets: RoaringTreemap) -> RoaringTreemap {
        self.by_group.values().fold(offsets, |rest, reserved| rest - reserved)
    }

    /// An estimate, which assumes short names.
    pub(crate) fn memory_bytes(&self) -> usize {
        let groups = self.by_group.values().map(|offsets| 1_024 + offsets.serialized_size());
        self.ranges.capacity() * size_of::<Reservation>() + groups.sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offsets 0, 1 and 7 are for everyone.
    fn example() -> Reservations {
        let mut reservations = Reservations::default();
        for (range, group) in [(2..3, "a"), (3..5, "a"), (5..7, "b"), (8..9, "a")] {
            reservations.push(range, group);
        }
        reservations
    }

    #[test]
    fn narrows_a_range_to_the_messages_of_a_group() {
        let narrow = |group, range| example().narrow(group, range);
        assert_eq!([narrow("a", 0..9), narrow("b", 0..9), narrow("c", 0..7)], [0..9, 0..8, 0..2]);
        assert_eq!([narrow("a", 3..9), narrow("b", 3..9), narrow("c", 3..9)], [3..9, 5..8, 7..8]);
        assert_eq!([narrow("c", 2..7), narrow("c", 4..4)], [7..7, 4..4]);
    }

    #[test]
    fn merges_clips_and_trims_ranges() {
        let mut reservations = example();
        assert_eq!(Vec::from_iter(reservations.for_others("c", 0..6)), [2..5, 5..6]);
        assert_eq!(Vec::from_iter(&reservations.remove_from((1..9).collect())), [1, 7]);
        assert_eq!(reservations.count_consumed(3, |group| if group == "a" { 9 } else { 6 }), 4);
        reservations.trim(6);
        assert_eq!(reservations.count_consumed(0, |_| i64::MAX), 3);
        assert_eq!(Vec::from_iter(reservations.within(0..9)), [(5..7, "b"), (8..9, "a")]);
    }
}
