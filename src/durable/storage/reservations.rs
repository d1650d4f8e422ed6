//! The messages of a partition that only one consumer group receives. A replayed dead letter is
//! *reserved* for the group that failed, its *recipient*, and all other groups pass over it.
//!
//! Each such message names its recipient. The ranges here repeat that, so that pops and counts need
//! not read the messages. They are the rows of `queen.durable_reservation`, for which
//! `queen.skip_reserved` has the same rules.

use std::ops::Range;
use std::sync::Arc;

use roaring::RoaringTreemap;
use tokio_postgres::{Error, Row};

/// Consecutive messages with the same recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Reservation {
    range: Range<i64>,
    group: Arc<str>,
}

/// The reserved ranges of one partition, in offset order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reservations(Vec<Reservation>);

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
        match self.0.last_mut() {
            Some(last) if last.range.end == range.start && *last.group == *group => {
                last.range.end = range.end;
            }
            _ => self.0.push(Reservation { range, group: group.into() }),
        }
    }

    /// Drops the ranges that end at or before `offset`.
    pub(crate) fn trim(&mut self, offset: i64) {
        self.0.drain(..self.index_of(offset));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The index of the range that contains `offset`, or else of the next one.
    fn index_of(&self, offset: i64) -> usize {
        self.0.partition_point(|one| one.range.end <= offset)
    }

    /// The reserved parts of `range`, with their recipients.
    pub(crate) fn within(
        &self,
        Range { start, end }: Range<i64>,
    ) -> impl DoubleEndedIterator<Item = (Range<i64>, &str)> {
        let rest = &self.0[self.index_of(start)..];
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

    /// Shortens `range` at both ends, to the first and the last message that `group` receives. The
    /// result is `range.end..range.end` if there is none.
    pub(crate) fn narrow(
        &self,
        group: &str,
        Range { mut start, mut end }: Range<i64>,
    ) -> Range<i64> {
        for (part, recipient) in self.within(start..end) {
            if part.start != start || recipient == group {
                break;
            }
            start = part.end;
        }
        for (part, recipient) in self.within(start..end).rev() {
            if part.end != end || recipient == group {
                break;
            }
            end = part.start;
        }
        start..end
    }

    /// Returns those of `offsets` that are not reserved.
    pub(crate) fn remove_from(&self, mut offsets: RoaringTreemap) -> RoaringTreemap {
        let span = offsets.min().zip(offsets.max());
        let span = span.map_or(0..0, |(first, last)| first as i64..last as i64 + 1);
        for (part, _) in self.within(span) {
            offsets.remove_range(part.start as u64..part.end as u64);
        }
        offsets
    }

    /// An estimate, which assumes short names.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.capacity() * (size_of::<Reservation>() + 64)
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
        reservations.trim(6);
        assert_eq!(Vec::from_iter(reservations.within(0..9)), [(5..7, "b"), (8..9, "a")]);
    }
}
