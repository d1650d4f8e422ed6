//! Keeps abandoned cursors out of the cost of a push.
//!
//! A push, an eviction and an expiry visit each cursor of their ring. An abandoned cursor needs only
//! two counts updated, so it becomes *dormant*: [`Dormant`] counts for all such cursors at once.
//! `Cursors` *wakes* them all before any is changed, which brings them up to date.

use super::cursor::Cursor;
use crate::types::GroupId;

/// What has happened to a ring since its cursors became dormant.
#[derive(Debug)]
pub(super) struct Dormant {
    /// The cursors that are not dormant.
    pub(super) awake: Vec<GroupId>,
    /// The lowest dormant cursor.
    pub(super) slowest: u64,
    /// The lowest one with [`Cursor::has_stored_deliveries`].
    pub(super) slowest_with_deliveries: u64,
    /// The tail at that time. Messages from here on are *new*, and every dormant cursor needs them.
    tail: u64,
    pub(super) new_live: u64,
    new_dropped: u64,
    /// The other live messages, as of the last drop of one. They are dropped oldest first, so a
    /// cursor that needed more than this has skipped the difference.
    old_live: u64,
}

impl Dormant {
    pub(super) fn new(cursors: &[Cursor], tail: u64) -> Dormant {
        let dormant = || cursors.iter().filter(|it| it.is_dormant);
        let consumers = dormant().filter(|it| it.has_stored_deliveries);
        Dormant {
            awake: cursors.iter().filter(|it| !it.is_dormant).map(|it| it.id).collect(),
            slowest: dormant().map(|it| it.position).min().unwrap_or(u64::MAX),
            slowest_with_deliveries: consumers.map(|it| it.position).min().unwrap_or(u64::MAX),
            tail,
            new_live: 0,
            new_dropped: 0,
            old_live: u64::MAX,
        }
    }

    /// Counts the drop of one of `live` messages. Returns `false` if the cursors must be woken first.
    pub(super) fn count_drop(&mut self, sequence: u64, is_oldest: bool, live: u64) -> bool {
        if sequence >= self.tail {
            self.new_live -= 1;
            self.new_dropped += 1;
        } else if is_oldest {
            // If no cursor is dormant, `new_live` includes consumed messages.
            self.old_live = (live - 1).saturating_sub(self.new_live);
        }
        sequence >= self.tail || is_oldest
    }

    pub(super) fn wake(&self, cursor: &mut Cursor) {
        let kept = cursor.unread.min(self.old_live);
        cursor.skipped += cursor.unread - kept + self.new_dropped;
        cursor.unread = kept + self.new_live;
        cursor.is_dormant = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_skips_only_the_drops_that_were_ahead_of_it() {
        // Messages 0 to 9 are live, and then 10 to 14 arrive.
        let mut dormant = Dormant::new(&[], 10);
        dormant.new_live += 5;
        assert!(dormant.count_drop(12, false, 15));
        assert!((0..4).all(|sequence| dormant.count_drop(sequence, true, 14 - sequence)));
        assert!(!dormant.count_drop(7, false, 10));

        for (position, unread_and_skipped) in
            [(0, (10, 5)), (3, (10, 2)), (4, (10, 1)), (10, (4, 1))]
        {
            let mut cursor = Cursor::new(GroupId::default(), position, 10 - position);
            dormant.wake(&mut cursor);
            assert_eq!((cursor.unread, cursor.skipped), unread_and_skipped, "{position}");
        }
    }
}
