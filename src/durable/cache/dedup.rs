//! A compact index from transaction ids to offsets in one partition, used to detect duplicate
//! pushes.
//!
//! The index has false positives but no false negatives: it returns short offset ranges that may
//! contain an id, and the caller compares the stored messages. A full block takes 5.3 bytes per
//! id. Blocks have a fixed capacity, so nothing is ever rehashed, and expiry drops whole blocks.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::LazyLock;

use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::storage::HashRow;

/// A block's offsets are divided into up to 4,096 equal ranges, or *zones*. A slot holds a 20-bit
/// fingerprint of an id and the number of its zone. A lookup compares about eight slots, which
/// gives a false positive once in 100,000 lookups per block.
const ZONE_BITS: u32 = 12;
/// Ids in the smallest and the largest block (4 MiB).
const BLOCK_IDS: Range<i64> = 6..786_432;

/// The stored hashes are public, so a client could choose ids that fill consecutive slots, and make
/// each lookup visit all of them. A secret seed prevents that.
static SEED: LazyLock<u64> =
    LazyLock::new(|| if cfg!(test) { 1 } else { Uuid::new_v4().as_u64_pair().1 });

/// Indexes the ids of the newest messages of a partition.
#[derive(Debug)]
pub(crate) struct DedupIndex {
    /// The indexed offsets.
    pub(crate) range: Range<i64>,
    /// No message before `range` was created later than this.
    pub(crate) unindexed_us: i64,
    /// The index is not extended backwards before this time, because it exceeded the budget.
    pub(crate) frozen_until_us: i64,
    /// Blocks do not expire before this time, because a spool replay needs an earlier window.
    pub(super) kept_until_us: i64,
    /// In offset order.
    blocks: VecDeque<Block>,
}

/// An open-addressing hash table for a fixed range of offsets.
#[derive(Debug)]
struct Block {
    range: Range<i64>,
    newest_us: i64,
    /// Zero marks an empty slot.
    slots: Box<[u32]>,
}

impl DedupIndex {
    /// An empty index at the end of a partition whose last message was created at `written_us`.
    pub(super) fn new(next_offset: i64, written_us: i64) -> DedupIndex {
        DedupIndex {
            range: next_offset..next_offset,
            unindexed_us: written_us,
            frozen_until_us: 0,
            kept_until_us: 0,
            blocks: VecDeque::with_capacity(1),
        }
    }

    /// Indexes the next message. Returns whether the index allocated memory.
    pub(super) fn append(&mut self, hash: u64, created_us: i64) -> bool {
        let offset = self.range.end;
        let is_full = self.blocks.back().is_none_or(|last| last.range.end <= offset);
        if is_full {
            self.blocks.push_back(Block::new(offset..offset + self.next_block_ids()));
        }
        let block = self.blocks.back_mut().expect("a block has capacity");
        block.insert(hash, offset, created_us);
        self.range.end += 1;
        is_full
    }

    /// Extends the index back to `start`. `rows` are in offset order; offsets that they do not
    /// cover were removed by retention.
    pub(super) fn prepend(&mut self, start: i64, rows: &[HashRow]) {
        for row in rows.iter().rev() {
            let wanted = start..self.range.start;
            for (offset, hash) in row.entries().rev().filter(|(at, _)| wanted.contains(at)) {
                if self.blocks.front().is_none_or(|first| offset < first.range.start) {
                    let end = self.range.start;
                    let first = (end - self.next_block_ids()).clamp(0, start);
                    self.blocks.push_front(Block::new(first..end));
                }
                self.blocks[0].insert(hash, offset, row.created_us);
                self.range.start = offset;
            }
            self.unindexed_us = row.created_us;
        }
        self.range.start = start;
    }

    /// The capacity of the next block. It doubles the index, so the number of blocks grows slowly.
    fn next_block_ids(&self) -> i64 {
        (self.range.end - self.range.start).clamp(BLOCK_IDS.start, BLOCK_IDS.end)
    }

    /// The offset ranges that may contain an id with this hash.
    pub(crate) fn candidates(&self, hash: u64) -> Vec<Range<i64>> {
        let mut zones = Vec::new();
        for block in self.blocks.iter().rev() {
            block.find(hash, &mut zones);
        }
        zones
    }

    /// Drops the oldest block if all its messages were created before `time_us`.
    pub(super) fn drop_block_before(&mut self, time_us: i64) -> bool {
        let Some(block) = self.blocks.pop_front_if(|block| block.newest_us < time_us) else {
            return false;
        };
        self.range.start = block.range.end.min(self.range.end);
        self.unindexed_us = block.newest_us;
        true
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let slots: usize = self.blocks.iter().map(|block| size_of_val(&*block.slots)).sum();
        size_of::<DedupIndex>() + self.blocks.capacity() * size_of::<Block>() + slots
    }
}

impl Block {
    fn new(range: Range<i64>) -> Block {
        let slots = ((range.end - range.start) as usize * 4).div_ceil(3);
        Block { range, newest_us: i64::MIN, slots: vec![0; slots].into() }
    }

    fn zone_len(&self) -> i64 {
        ((self.range.end - self.range.start - 1) >> ZONE_BITS) + 1
    }

    /// The fingerprint of a hash, and the slots to probe for it.
    fn probe(&self, hash: u64) -> (u32, impl Iterator<Item = usize> + use<>) {
        let hash = xxh3_64_with_seed(&hash.to_le_bytes(), *SEED);
        let first = (((hash >> 32) * self.slots.len() as u64) >> 32) as usize;
        ((hash as u32 >> ZONE_BITS).max(1), (first..self.slots.len()).chain(0..first))
    }

    fn insert(&mut self, hash: u64, offset: i64, created_us: i64) {
        let (fingerprint, mut probe) = self.probe(hash);
        let zone = (offset - self.range.start) / self.zone_len();
        let value = fingerprint << ZONE_BITS | zone as u32;
        let free = probe.find(|&slot| self.slots[slot] == 0 || self.slots[slot] == value);
        self.slots[free.expect("a block has more slots than offsets")] = value;
        self.newest_us = self.newest_us.max(created_us);
    }

    fn find(&self, hash: u64, zones: &mut Vec<Range<i64>>) {
        let (fingerprint, probe) = self.probe(hash);
        for value in probe.map(|slot| self.slots[slot]).take_while(|&value| value != 0) {
            if value >> ZONE_BITS == fingerprint {
                let zone = i64::from(value % (1 << ZONE_BITS));
                let start = self.range.start + zone * self.zone_len();
                zones.push(start..start + self.zone_len());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::hash_of;

    fn hash(offset: i64) -> u64 {
        hash_of(&offset.to_le_bytes())
    }

    fn contains(index: &DedupIndex, offset: i64) -> bool {
        index.candidates(hash(offset)).iter().any(|zone| zone.contains(&offset))
    }

    #[test]
    fn finds_appended_and_loaded_ids_in_little_memory() {
        let mut index = DedupIndex::new(50_000, 0);
        for page in (0..50).rev() {
            let base_offset = page * 1_000;
            let hashes = (base_offset..base_offset + 1_000).flat_map(|at| hash(at).to_le_bytes());
            index.prepend(
                base_offset,
                &[HashRow { base_offset, created_us: 0, hashes: hashes.collect() }],
            );
            for _ in 0..1_000 {
                index.append(hash(index.range.end), 0);
            }
        }
        assert!((0..100_000).all(|offset| contains(&index, offset)));
        let false_positives = (100_000..200_000).flat_map(|id| index.candidates(hash(id)));
        assert!(false_positives.count() < 50);
        assert!(index.memory_bytes() < 11 * 100_000);
    }

    #[test]
    fn similar_hashes_do_not_fill_consecutive_slots() {
        let mut block = Block::new(0..3_000);
        let hashes = (0..3_000).map(|offset| (offset, (offset as u64) << ZONE_BITS));
        hashes.for_each(|(offset, hash)| block.insert(hash, offset, 0));
        let longest_run = block.slots.split(|slot| *slot == 0).map(<[u32]>::len).max();
        assert!(longest_run < Some(500), "{longest_run:?}");
    }

    #[test]
    fn expiry_drops_only_older_ids() {
        let mut index = DedupIndex::new(0, 0);
        for offset in 0..1_000 {
            index.append(hash(offset), offset);
        }
        while index.drop_block_before(500) {}
        assert!(!contains(&index, 0));
        assert!((500..1_000).all(|offset| contains(&index, offset)));
        assert_eq!(index.unindexed_us, index.range.start - 1);
    }
}
