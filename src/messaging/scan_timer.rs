//! Decides when to search a table for entries whose deadline has passed.
//!
//! Nearly all calls end long before their deadline, so a timer for each would be wasted. A table
//! instead keeps a lower bound on its deadlines, and is searched when that has passed. The search also
//! frees the capacity that a burst has left, which no budget counts.

use queen_types::MonoTime;

/// The time between two searches, for each entry that the first has visited. Visiting one takes a
/// few nanoseconds, so searches use a few percent of a core at most.
const PAUSE_NS_PER_ENTRY: u64 = 100;

/// How soon a table with entries is searched, however distant their deadlines are.
const INTERVAL_MS_MAX: u64 = 1_000;

#[derive(Debug)]
pub(crate) struct ScanTimer {
    earliest: MonoTime,
    not_before: MonoTime,
}

impl Default for ScanTimer {
    fn default() -> ScanTimer {
        ScanTimer { earliest: MonoTime::NEVER, not_before: MonoTime::ZERO }
    }
}

impl ScanTimer {
    #[inline]
    pub(super) fn add(&mut self, now: MonoTime, deadline: MonoTime) {
        self.add_deadline(deadline.min(now.after_ms(INTERVAL_MS_MAX)));
    }

    /// Like [`Self::add`], for a table that frees its capacity without a search.
    #[inline]
    pub(super) fn add_deadline(&mut self, deadline: MonoTime) {
        self.earliest = self.earliest.min(deadline);
    }

    #[inline]
    pub(super) fn due_at(&self) -> MonoTime {
        self.earliest.max(self.not_before)
    }

    /// Returns whether to search the table now. The search must [add](Self::add) the deadlines that
    /// remain.
    pub(super) fn begin_scan(&mut self, now: MonoTime, entries: usize) -> bool {
        if self.due_at() > now {
            return false;
        }
        self.restart(now, entries);
        true
    }

    /// Like [`Self::begin_scan`], for a search that happens whether or not it is due.
    pub(super) fn restart(&mut self, now: MonoTime, entries: usize) {
        self.earliest = MonoTime::NEVER;
        let pause_us = entries as u64 * PAUSE_NS_PER_ENTRY / 1_000;
        self.not_before = MonoTime::from_us(now.as_us() + pause_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_table_is_searched_less_often() {
        let at = |ms| MonoTime::ZERO.after_ms(ms);
        let mut timer = ScanTimer::default();
        timer.add(at(0), at(20));
        timer.add(at(0), at(10));
        assert!(!timer.begin_scan(at(9), 1_000_000));
        assert!(timer.begin_scan(at(10), 1_000_000));
        timer.add(at(10), at(20));
        assert_eq!(timer.due_at(), at(110));
        assert!(timer.begin_scan(at(110), 10));
        assert_eq!(timer.due_at(), MonoTime::NEVER);
    }
}
