//! Adds consumer groups to a ring (partition) and removes them.
//!
//! The shard calls these methods when it creates a ring or brings it up to date with its queue.
//! [`Ring::refresh`] does the recounting.
//!
//! Removing a group does not scan the messages, so their `consumed_by` counts may still include it.
//! They are recounted incrementally, or earlier if a count suggests that every group has consumed
//! the message.

use super::{Changes, Garbage, Progress, Ring, RingOptions};
use crate::shard::partition::group::Group;
use crate::types::GroupId;
use queen_types::lower_limit;

/// Checking this many groups costs one step, the unit of work that equals freeing one message.
const GROUPS_PER_STEP: usize = 16;

impl Ring {
    /// Appends the queue's groups that the ring does not have yet. `deleted` says for each group of
    /// the queue whether it has been deleted.
    pub(crate) fn sync_groups(&mut self, deleted: impl ExactSizeIterator<Item = bool>) {
        self.groups.reserve(deleted.len() - self.groups.len());
        for is_deleted in deleted.skip(self.groups.len()) {
            let group = self.groups.push(Group::vacant());
            if !is_deleted {
                self.add_group(group);
            }
        }
    }

    /// Starts a group in a vacant entry, from the oldest stored message.
    pub(crate) fn add_group(&mut self, group: GroupId) {
        let cursor = self.slots.oldest_stored().unwrap_or(self.slots.tail());
        *self.group(group) = Group::new(cursor, self.slots.live());
        self.members += 1;
    }

    /// Discards a group's cursor and leases. It must have no waiters.
    pub(crate) fn remove_group(&mut self, group: GroupId, garbage: &mut Garbage) {
        let mut removed = std::mem::replace(self.group(group), Group::vacant());
        assert!(!removed.is_vacant() && removed.waiters.is_empty());
        self.members -= 1;
        removed.reset(0, garbage);
        let expiring = self.expiring.keys().next().copied();
        if let Some(oldest) = lower_limit(self.slots.oldest_live(), expiring) {
            self.recount = oldest..self.slots.tail();
        }
    }

    /// Corrects the counts of the messages in `Ring::recount`.
    pub(super) fn recount_messages(
        &mut self,
        options: RingOptions,
        steps: &mut usize,
        changes: &mut Changes,
    ) -> Progress {
        while !self.recount.is_empty() {
            if *steps == 0 {
                return Progress::OutOfSteps;
            }
            *steps = steps.saturating_sub(self.groups.len().div_ceil(GROUPS_PER_STEP));
            let from = self.recount.start;
            let expiring = self.expiring.range(from..).next().map(|(&sequence, _)| sequence);
            let end = expiring.unwrap_or(self.recount.end);
            let sequence = self.slots.first_stored_in(from..end).unwrap_or(end);
            self.recount.start = sequence + 1;
            self.recount_leases(sequence, changes);
            self.recount_message(sequence, options, changes);
        }
        Progress::Finished
    }

    fn recount_leases(&mut self, sequence: u64, changes: &mut Changes) {
        if let Some(expiring) = self.expiring.get_mut(&sequence) {
            expiring.leases =
                self.groups.iter().filter_map(|group| group.lease(sequence)).count() as u32;
            if expiring.leases == 0 {
                self.finish_expiring(sequence, changes);
            }
        }
    }

    /// Recomputes a message's `consumed_by`, and retires it if every group has consumed it. A ring
    /// without groups keeps its messages for the next group.
    pub(super) fn recount_message(
        &mut self,
        sequence: u64,
        options: RingOptions,
        changes: &mut Changes,
    ) {
        let consumed_by = self.count_consumed(sequence);
        let is_live = self.slots.set_consumed(sequence, consumed_by);
        if is_live && consumed_by == self.members && self.members > 0 {
            self.retire(sequence, options, changes);
        }
    }

    pub(super) fn count_consumed(&self, sequence: u64) -> u16 {
        self.members - self.groups.iter().filter(|group| group.needs(sequence)).count() as u16
    }
}
