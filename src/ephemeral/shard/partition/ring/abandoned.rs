//! Drops the messages of a ring (partition) that only abandoned cursors keep.
//!
//! `store::cursors` marks those cursors, and `reclaim::abandoned` calls these methods.
//! message as if it were evicted, so the cursor stays and the loss is counted.

use super::{Changes, Progress, Ring, SlotState};
use crate::types::{PushStamp, Shortage};
use queen_types::MonoTime;

/// The state of a ring that had abandoned cursors at its last review.
#[derive(Debug, Default)]
pub(crate) struct Abandoned {
    pub(crate) cursors: u16,
    /// The first message that they may be able to skip. A full queue would otherwise scan the same
    /// messages for every push.
    pub(crate) skip_from: Option<u64>,
    /// Whether there is more to skip or delete, so that `AbandonedQueues` has to list the queue.
    pub(crate) needs_listing: bool,
    /// The shortage for which the ring has yet to make room.
    pub(crate) shortage: Option<Shortage>,
    /// The last `SharedQueue::shortage_at` that the ring has seen.
    pub(crate) seen_shortage_at: MonoTime,
}

impl Ring {
    pub(crate) fn shortage(&self) -> Option<Shortage> {
        self.abandoned.as_ref()?.shortage
    }

    pub(crate) fn may_skip(&self) -> bool {
        self.abandoned.as_ref().is_some_and(|abandoned| abandoned.skip_from.is_some())
    }

    /// Whether a deadline has to review the cursors, which wakes the dormant ones.
    pub(crate) fn needs_review(&mut self, now: MonoTime) -> bool {
        let oldest = self.slots.oldest_stored().unwrap_or(self.slots.tail());
        self.review_at <= now
            || self.cursors.dormant.as_ref().is_none_or(|it| it.slowest_with_deliveries <= oldest)
    }

    pub(super) fn is_needed_by_dormant(&self, sequence: u64) -> bool {
        self.cursors.dormant.as_ref().is_some_and(|dormant| dormant.slowest <= sequence)
    }

    /// Records that only `groups` groups still need a message, which may all be abandoned.
    pub(super) fn note_needed_by(&mut self, sequence: u64, groups: u16) {
        if let Some(abandoned) = self.abandoned.as_mut().filter(|it| groups <= it.cursors) {
            abandoned.needs_listing |= abandoned.skip_from.is_none();
            abandoned.skip_from = Some(sequence.min(abandoned.skip_from.unwrap_or(u64::MAX)));
        }
    }

    /// Has the next skip start at the oldest message, because the cursors in use have changed.
    pub(crate) fn restart_skipping(&mut self) {
        let oldest = self.slots.oldest_live().filter(|&oldest| oldest < self.skip_end());
        if let Some(abandoned) = &mut self.abandoned {
            abandoned.skip_from = oldest;
            abandoned.needs_listing = true;
        }
    }

    /// No message from here on can be skipped.
    fn skip_end(&self) -> u64 {
        let slowest_in_use =
            self.cursors.iter().filter(|it| !it.is_abandoned).map(|it| it.position).min();
        let furthest = || {
            self.cursors.iter().map(|it| it.position).fold(self.sent_to_subscribers.end, u64::max)
        };
        slowest_in_use.unwrap_or_else(furthest)
    }

    /// Drops the messages that some group has consumed, and that only abandoned cursors need.
    pub(crate) fn skip_abandoned(&mut self, steps: &mut usize, changes: &mut Changes) -> Progress {
        let Some(mut from) = self.abandoned.as_mut().and_then(|it| it.skip_from.take()) else {
            return Progress::Finished;
        };
        let in_use =
            Vec::from_iter(self.cursors.awake_ids().filter(|&id| !self.cursors[id].is_abandoned));
        let end = self.skip_end();
        while let Some(sequence) = self.slots.first_stored_in(from.min(end)..end) {
            if *steps == 0 {
                self.note_needed_by(sequence, 0);
                return Progress::OutOfSteps;
            }
            *steps = steps.saturating_sub(self.removal_steps());
            let state = self.slots.get(sequence).expect("message is stored").state;
            if let SlotState::Live { consumed_by } = state
                && (consumed_by > 0 || self.sent_to_subscribers.contains(&sequence))
                && !in_use.iter().any(|&id| self.cursors[id].needs(sequence))
            {
                // Without `record_drop`, a group in use can still requeue an undelivered copy.
                self.drop_live(sequence, changes);
                changes.dropped.abandoned += 1;
            }
            from = sequence + 1;
        }
        Progress::Finished
    }

    /// Drops the messages whose stamp `is_old`.
    pub(crate) fn drop_old(
        &mut self,
        is_old: impl Fn(PushStamp) -> bool,
        steps: &mut usize,
        changes: &mut Changes,
    ) {
        while *steps > 0 && self.oldest_pushed().is_some_and(&is_old) {
            *steps = steps.saturating_sub(self.removal_steps());
            let sequence = self.slots.oldest_live().expect("it has a stamp");
            self.drop_live(sequence, changes);
            changes.dropped.abandoned += 1;
        }
    }
}
