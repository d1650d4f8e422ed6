//! An index of the messages in one ring (partition) that have their own TTL, and so can expire out
//! of order.
//!
//! It has one entry per block of 64 sequence numbers instead of one per message.

use std::collections::{BTreeMap, BTreeSet};

use queen_types::MonoTime;

pub(super) const BLOCK_SLOTS: u64 = u64::BITS as u64;

/// Returns the first sequence number of the block that contains `sequence`.
pub(super) fn block_start(sequence: u64) -> u64 {
    sequence - sequence % BLOCK_SLOTS
}

#[derive(Debug)]
struct Block {
    /// One bit per indexed message.
    slots: u64,
    /// A lower bound on their deadlines.
    earliest: MonoTime,
}

#[derive(Debug, Default)]
pub(super) struct TtlIndex {
    /// By the first sequence number of the block.
    blocks: BTreeMap<u64, Block>,
    by_deadline: BTreeSet<(MonoTime, u64)>,
    /// Runs of empty blocks, from start to exclusive end. Scans skip them.
    gaps: BTreeMap<u64, u64>,
}

impl TtlIndex {
    pub(super) fn insert(&mut self, sequence: u64, deadline: MonoTime) {
        let start = block_start(sequence);
        let block =
            self.blocks.entry(start).or_insert(Block { slots: 0, earliest: MonoTime::NEVER });
        block.slots |= 1 << (sequence - start);
        if deadline < block.earliest {
            self.set_earliest(start, deadline);
        }
    }

    /// Returns whether this was the last indexed message of its block.
    pub(super) fn remove(&mut self, sequence: u64) -> bool {
        let start = block_start(sequence);
        let block = self.blocks.get_mut(&start).expect("message is indexed");
        block.slots &= !(1 << (sequence - start));
        if block.slots != 0 {
            return false;
        }
        self.by_deadline.remove(&(block.earliest, start));
        self.blocks.remove(&start);
        true
    }

    /// Returns a lower bound on all deadlines, and the start of the block that has it.
    pub(super) fn first(&self) -> Option<(MonoTime, u64)> {
        self.by_deadline.first().copied()
    }

    /// Replaces the lower bound on a block's deadlines, if the block has indexed messages.
    pub(super) fn set_earliest(&mut self, start: u64, earliest: MonoTime) {
        if let Some(block) = self.blocks.get_mut(&start) {
            self.by_deadline.remove(&(block.earliest, start));
            self.by_deadline.insert((earliest, start));
            block.earliest = earliest;
        }
    }

    /// Records that a block is empty, and discards the gaps that end before `head`.
    pub(super) fn add_gap(&mut self, start: u64, head: u64) {
        while let Some(gap) = self.gaps.first_entry()
            && *gap.get() <= head
        {
            gap.remove();
        }
        let end = start + BLOCK_SLOTS;
        let end = self.gaps.remove(&end).unwrap_or(end);
        let adjacent = self.gap_at(start - 1);
        self.gaps.insert(adjacent.map_or(start, |(start, _)| start), end);
    }

    /// Splits the gap, if any, into which a message has been reinserted.
    pub(super) fn split_gap(&mut self, sequence: u64) {
        if let Some((start, end)) = self.gap_at(sequence) {
            let block = block_start(sequence);
            self.gaps.remove(&start);
            let parts = [(start, block), (block + BLOCK_SLOTS, end)];
            self.gaps.extend(parts.into_iter().filter(|(start, end)| start < end));
        }
    }

    /// Returns the first sequence number at or after `sequence` that is not in a gap.
    pub(super) fn skip_gap(&self, sequence: u64) -> u64 {
        self.gap_at(sequence).map_or(sequence, |(_, end)| end)
    }

    fn gap_at(&self, sequence: u64) -> Option<(u64, u64)> {
        let (&start, &end) = self.gaps.range(..=sequence).next_back()?;
        (sequence < end).then_some((start, end))
    }

    /// Counts the indexed messages. Used by tests.
    pub(super) fn count(&self) -> usize {
        assert_eq!(self.blocks.len(), self.by_deadline.len());
        self.blocks.values().map(|block| block.slots.count_ones() as usize).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_merge_and_split() {
        let mut index = TtlIndex::default();
        for start in [192, 64, 128] {
            index.add_gap(start, 1);
        }
        assert_eq!([63, 64, 255, 256].map(|at| index.skip_gap(at)), [63, 256, 256, 256]);
        index.split_gap(130);
        assert_eq!([64, 130, 192].map(|at| index.skip_gap(at)), [128, 130, 256]);
        index.add_gap(640, 300);
        assert_eq!(index.gaps.len(), 1);
    }
}
