//! The messages that a consumer group has missed, on all shards.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

/// No pop has asked for gaps, so the first one gets one, and none needs to be woken.
const NEVER_ASKED: u8 = 0;
const NO_GAP: u8 = 1;
const NEW_GAP: u8 = 2;

/// A group's `skipped` count, and the *gap* that its next pop with `gaps=true` reports.
///
/// A shard sets the gap and then looks for waiters, and a pop parks and then looks for the gap. All
/// of that is `SeqCst`, so one side observes the other.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    skipped: AtomicU64,
    gap: AtomicU8,
    /// A cursor has become dormant, and reports its losses only when it wakes.
    is_incomplete: AtomicBool,
}

impl Losses {
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.load(Ordering::Relaxed)
    }

    pub(crate) fn add_skipped(&self, messages: u64) {
        self.skipped.fetch_add(messages, Ordering::Relaxed);
    }

    pub(crate) fn set_incomplete(&self) {
        self.is_incomplete.store(true, Ordering::Relaxed);
    }

    pub(crate) fn take_incomplete(&self) -> bool {
        self.is_incomplete.swap(false, Ordering::Relaxed)
    }

    /// Returns `false` if there was a gap already.
    pub(crate) fn set_gap(&self) -> bool {
        !self.has_gap() && self.gap.swap(NEW_GAP, Ordering::SeqCst) == NO_GAP
    }

    pub(crate) fn has_gap(&self) -> bool {
        self.gap.load(Ordering::SeqCst) != NO_GAP
    }

    /// Like [`Self::has_gap`], but `false` for a group that does not use gaps.
    pub(crate) fn has_new_gap(&self) -> bool {
        !matches!(self.gap.load(Ordering::SeqCst), NEVER_ASKED | NO_GAP)
    }

    pub(crate) fn take_gap(&self) -> bool {
        self.gap.swap(NO_GAP, Ordering::SeqCst) != NO_GAP
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_is_reported_once_and_wakes_only_groups_that_ask() {
        let losses = Losses::default();
        assert!(!losses.set_gap() && !losses.has_new_gap());
        assert_eq!([losses.take_gap(), losses.take_gap()], [true, false]);
        assert!(losses.set_gap() && losses.has_new_gap());
        assert_eq!([losses.take_gap(), losses.take_gap()], [true, false]);
    }
}
