//! Cached segments (rows of consecutive messages of one partition) and the indexes of transaction
//! ids that detect duplicate pushes.
//!
//! Committed messages never change and partition ids are never reused, so these entries stay valid
//! when their queue is evicted or invalidated.
//!
//! `load` inserts the segments that workers have read, and `queue::batch` those that a batch
//! writes. The planner reads them in `queue::read`, `queue::search` and `queue::ack`, and requests
//! a load after a miss.

use std::ops::Range;

use super::dedup::DedupIndex;
use super::{Cache, CacheEntry, PartitionRef};
use crate::storage::{Segment, SegmentContent};

/// How long an index that exceeded the budget is not rebuilt.
const DEDUP_FREEZE_US: i64 = 60_000_000;

/// How long a spool replay keeps an index from expiring. Longer than the pause between two replay
/// steps, so that each step need not load the same ids again.
const DEDUP_KEEP_US: i64 = 10_000_000;

impl Cache {
    pub(crate) fn insert_segment(&mut self, partition_id: i64, segment: Segment) {
        let base_offset = segment.range.start;
        let entry = CacheEntry::Segment { partition_id, base_offset };
        if segment.content == SegmentContent::Corrupt {
            // A repair of the row should take effect at once.
            self.transient.push(entry);
        }
        self.usage.charge(entry, segment.payload.len() + size_of::<Segment>());
        self.assign_by_partition(entry, partition_id);
        self.segments.insert((partition_id, base_offset), segment);
    }

    /// The cached segment that contains an offset.
    pub(crate) fn segment(&mut self, partition_id: i64, offset: i64) -> Option<&Segment> {
        let (&(id, base_offset), segment) =
            self.segments.range(..=(partition_id, offset)).next_back()?;
        if id != partition_id || offset >= segment.range.end {
            return None;
        }
        self.usage.touch(CacheEntry::Segment { partition_id, base_offset });
        Some(segment)
    }

    /// The first offset of `range` that is not cached.
    pub(crate) fn first_uncached(
        &mut self,
        partition_id: i64,
        mut range: Range<i64>,
    ) -> Option<i64> {
        while !range.is_empty() {
            match self.segment(partition_id, range.start) {
                Some(segment) => range.start = segment.range.end,
                None => return Some(range.start),
            }
        }
        None
    }

    /// Returns a partition's dedup index, to look up the messages since `since_us`. Drops the
    /// blocks that are older than the deduplication window.
    pub(crate) fn dedup_index(
        &mut self,
        partition: PartitionRef,
        window_us: i64,
        since_us: i64,
        now_us: i64,
    ) -> &DedupIndex {
        let cached = &self.queues[&partition.queue].partitions[&partition.id];
        let index = self.dedup.entry(partition.id).or_insert_with(|| DedupIndex::new(-1, 0));
        // An index falls behind while its queue has deduplication turned off.
        let mut resized = index.range.end != cached.next_offset;
        if resized {
            *index = DedupIndex::new(cached.next_offset, cached.written_us);
        }
        if since_us < now_us - window_us {
            index.kept_until_us = now_us + DEDUP_KEEP_US;
        }
        while index.kept_until_us <= now_us && index.drop_block_before(now_us - window_us) {
            resized = true;
        }
        let entry = CacheEntry::Dedup { partition_id: partition.id };
        if resized {
            self.usage.charge(entry, index.memory_bytes());
            self.usage.assign(entry, self.queues[&partition.queue].tenant);
        }
        self.usage.touch(entry);
        index
    }

    /// Adds an appended message to the partition's dedup index, if it has a current one.
    pub(crate) fn index_message(
        &mut self,
        partition_id: i64,
        offset: i64,
        hash: u64,
        created_us: i64,
    ) {
        if let Some(index) = self.dedup.get_mut(&partition_id)
            && index.range.end == offset
            && index.append(hash, created_us)
        {
            self.usage.charge(CacheEntry::Dedup { partition_id }, index.memory_bytes());
        }
    }

    /// Frees the oldest block of an index, or the index itself once it is empty.
    pub(super) fn shrink_dedup_index(&mut self, partition_id: i64, now_us: i64) {
        let entry = CacheEntry::Dedup { partition_id };
        let Some(index) = self.dedup.get_mut(&partition_id) else {
            return;
        };
        let is_needed = self.usage.is_pinned(entry);
        if is_needed {
            index.frozen_until_us = now_us + DEDUP_FREEZE_US;
        }
        if index.drop_block_before(i64::MAX) {
            self.dedup_evicted_us = self.dedup_evicted_us.max(index.unindexed_us);
            return self.usage.charge(entry, index.memory_bytes());
        }
        self.usage.remove(entry);
        if is_needed {
            self.transient.push(entry);
        } else {
            self.dedup.remove(&partition_id);
        }
    }
}
