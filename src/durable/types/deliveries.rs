//! Counts how often a group has received each unsettled message of a partition, for
//! `deliveryAttempt`.
//!
//! A delivery always starts at the cursor, so the count never increases with the offset, and a few
//! *steps* describe it. The cursor's own range shows its last delivery. Only a redelivery therefore
//! needs steps, and other cursors store nothing.

use std::ops::Range;

use bytes::{Buf, BufMut};

/// With more different counts than this, those just before the last are lowered to it. A count of
/// zero and the counts of the first messages thus stay exact.
const STEPS_MAX: usize = 3;

/// The deliveries that precede a cursor's last one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deliveries {
    /// The exclusive end offset of each step, in ascending order. Unused ones follow, and are 0.
    ends: [i64; STEPS_MAX],
    counts: [u16; STEPS_MAX],
    /// The steps already include as much of the last delivery as counts.
    includes_last: bool,
}

impl Deliveries {
    pub const NONE: Deliveries =
        Deliveries { ends: [0; STEPS_MAX], counts: [0; STEPS_MAX], includes_last: false };

    fn of_steps(steps: impl Iterator<Item = (i64, u16)>) -> Deliveries {
        let mut deliveries = Deliveries::NONE;
        for (index, (end, count)) in steps.enumerate() {
            let index = index.min(STEPS_MAX - 1);
            deliveries.ends[index] = end;
            deliveries.counts[index] = count;
        }
        deliveries
    }

    /// The steps that cover `offset` or a later message.
    fn steps_from(&self, offset: i64) -> impl Iterator<Item = (i64, u16)> + use<> {
        self.ends.into_iter().zip(self.counts).filter(move |&(end, _)| end > offset)
    }

    pub(crate) fn count_at(&self, offset: i64) -> u16 {
        self.steps_from(offset).next().map_or(0, |(_, count)| count)
    }

    /// Adds the last delivery, whose unsettled part is `last`, unless it is already included.
    pub(crate) fn with_last(self, last: Range<i64>) -> Deliveries {
        if self.includes_last || last.is_empty() {
            return Deliveries { includes_last: false, ..self };
        }
        let inner = self.steps_from(last.start).filter(|&(end, _)| end < last.end);
        let repeated = inner.chain([(last.end, self.count_at(last.end - 1))]);
        let repeated = repeated.map(|(end, count)| (end, count.saturating_add(1)));
        Deliveries::of_steps(repeated.chain(self.steps_from(last.end)))
    }

    /// Counts only this part of the last delivery, because the rest was given back unprocessed.
    pub(crate) fn with_only(self, counted: Range<i64>) -> Deliveries {
        Deliveries { includes_last: true, ..self.with_last(counted) }
    }

    /// Encodes `includes_last` as one byte, then each step as an `i64` end and a `u16` count, both
    /// little-endian. Returns `None` if the range of the `last` delivery says it all.
    pub(crate) fn encode(&self, last: Range<i64>) -> Option<Vec<u8>> {
        let includes_last = self.includes_last && !last.is_empty();
        if !includes_last && self.count_at(last.start) == 0 {
            return None;
        }
        let mut bytes = vec![u8::from(includes_last)];
        for (end, count) in self.steps_from(last.start) {
            bytes.put_i64_le(end);
            bytes.put_u16_le(count);
        }
        Some(bytes)
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Deliveries {
        let includes_last = bytes.try_get_u8().is_ok_and(|flag| flag != 0);
        let step = || bytes.try_get_i64_le().ok().zip(bytes.try_get_u16_le().ok());
        Deliveries { includes_last, ..Deliveries::of_steps(std::iter::from_fn(step)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(ends: &[i64]) -> Deliveries {
        ends.iter().fold(Deliveries::NONE, |deliveries, &end| deliveries.with_last(0..end))
    }

    fn counts(deliveries: Deliveries) -> [u16; 6] {
        [0, 1, 2, 3, 4, 5].map(|offset| deliveries.count_at(offset))
    }

    #[test]
    fn counts_deliveries_of_different_sizes() {
        assert_eq!(counts(after(&[3, 3, 3, 3])), [4, 4, 4, 0, 0, 0]);
        assert_eq!(counts(after(&[3, 1, 5, 3])), [4, 3, 3, 1, 1, 0]);
    }

    #[test]
    fn many_steps_lower_only_later_counts_and_never_to_zero() {
        assert_eq!(counts(after(&[1, 2, 3, 4, 5])), [5, 4, 1, 1, 1, 0]);
        assert_eq!(counts(after(&[5, 4, 3, 2, 1])), [5, 4, 1, 1, 1, 0]);
    }

    #[test]
    fn returned_part_is_not_counted() {
        let returned = after(&[4]).with_only(0..1).with_only(0..2);
        assert_eq!(counts(returned.with_last(0..5)), [2, 1, 1, 1, 0, 0]);
    }

    #[test]
    fn stores_only_what_concerns_unsettled_messages() {
        let deliveries = after(&[4, 2]).with_only(0..1);
        assert_eq!(Deliveries::decode(&deliveries.encode(0..3).unwrap()), deliveries);
        assert_eq!(deliveries.encode(4..4), None);
        assert_eq!(Deliveries::NONE.encode(0..3), None);
    }
}
