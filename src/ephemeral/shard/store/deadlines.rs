//! A priority queue of a shard's deadlines.
//!
//! Cancellation is lazy: a rescheduled deadline leaves a stale entry behind, which `due` skips.
//! Entries are grouped into time buckets and only the nearest are kept in a heap, so insertion cost
//! does not depend on the number of entries. With a million entries, a single heap was nearly twice
//! as slow.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use crate::shard::keys::{HibernatedId, QueueId, RingRef};
use queen_types::MonoTime;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DeadlineKind {
    /// Lease expiry, TTL, a review, a shortage, shrinking or idle collection of a ring (partition).
    Ring(RingRef),
    /// Collection of a queue, or hibernation of one without a ring: (key, generation).
    Queue(QueueId, u64),
    /// Collection of a hibernated queue: (key, generation).
    Hibernated(HibernatedId, u64),
    /// Expiry of an unused queue or of its groups, by generation.
    Unused(u64),
    /// End of a window buffer or retry of an interrupted pop, by waiter serial.
    Wake(u64),
    /// Long-poll timeout, by waiter serial.
    Timeout(u64),
    /// Retry of blocked pushes, by token.
    BlockedPush(u64),
    /// Continuation of an eviction, or a check of its progress, by queue generation.
    Eviction(u64),
}

pub(crate) type Entry = (MonoTime, DeadlineKind);

const _: () = assert!(size_of::<Entry>() <= 24);

/// A bucket spans 2^16 µs (65 ms): quick to heapify, while an hour needs few buckets.
const BUCKET_BITS: u32 = 16;

/// Number of stale entries that is always tolerated before compacting.
const STALE_SLACK: usize = 1_024;

/// The entries that one event examines for staleness, apart from the rest of a bucket.
pub(crate) const STALE_STEP_MAX: usize = 1_024;

/// A heap of this size that spans several buckets is divided into them, because it is compacted as a
/// whole.
const NEAR_MAX: usize = 2_048;

#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    /// Min-heap of the entries in buckets before `later_from`.
    near: BinaryHeap<Reverse<Entry>>,
    later_from: u64,
    /// The size of the heap when it was last built. Dividing it must not cost more than the insertions since.
    loaded: usize,
    /// The other entries, unsorted, by bucket.
    later: BTreeMap<u64, Vec<Entry>>,
    count: usize,
    /// The bucket from which compaction continues. 0 stands for the heap.
    compact_from: u64,
}

fn bucket_of(at: MonoTime) -> u64 {
    at.as_us() >> BUCKET_BITS
}

impl Deadlines {
    pub(crate) fn insert(&mut self, at: MonoTime, kind: DeadlineKind) {
        if at == MonoTime::NEVER {
            return;
        }
        self.count += 1;
        let bucket = bucket_of(at);
        if bucket < self.later_from {
            self.near.push(Reverse((at, kind)));
            if self.near.len() >= NEAR_MAX.max(2 * self.loaded) && bucket + 1 < self.later_from {
                self.divide_near();
            }
        } else {
            self.later.entry(bucket).or_default().push((at, kind));
        }
    }

    /// Returns the earliest entry, refilling the heap from the next bucket if necessary.
    #[inline]
    pub(crate) fn first(&mut self) -> Option<Entry> {
        if self.near.is_empty() && self.count > 0 {
            self.load_next_bucket();
        }
        self.near.peek().map(|&Reverse(entry)| entry)
    }

    #[cold]
    fn divide_near(&mut self) {
        for Reverse(entry) in self.near.drain() {
            self.later.entry(bucket_of(entry.0)).or_default().push(entry);
        }
        self.load_next_bucket();
    }

    #[cold]
    fn load_next_bucket(&mut self) {
        let (bucket, entries) = self.later.pop_first().expect("entries are counted");
        self.later_from = bucket + 1;
        self.loaded = entries.len();
        self.near = entries.into_iter().map(Reverse).collect();
    }

    pub(crate) fn pop_due(&mut self, now: MonoTime) -> Option<Entry> {
        self.first().filter(|&(at, _)| at <= now)?;
        self.count -= 1;
        self.near.pop().map(|Reverse(entry)| entry)
    }

    /// The time of the earliest entry. Valid only after [`Deadlines::first`] has refilled the heap.
    pub(crate) fn next(&self) -> Option<MonoTime> {
        self.near.peek().map(|Reverse((at, _))| *at)
    }

    /// Whether most entries are stale, given that at most `current` are valid.
    pub(crate) fn is_mostly_stale(&self, current: usize) -> bool {
        self.count > 2 * current + STALE_SLACK
    }

    /// Removes stale entries, and the duplicates left by re-arming for the same time, from the next
    /// few buckets.
    pub(crate) fn compact(&mut self, is_current: impl Fn(&Entry) -> bool) {
        let mut compact = |entries: &mut Vec<Entry>| {
            let before = entries.len();
            entries.retain(&is_current);
            entries.sort_unstable();
            entries.dedup();
            entries.shrink_to(2 * entries.len());
            self.count -= before - entries.len();
            before
        };
        let mut examined = 0;
        if self.compact_from == 0 {
            let mut near = self.near.drain().map(|Reverse(entry)| entry).collect();
            examined += compact(&mut near);
            self.near = near.into_iter().map(Reverse).collect();
        }
        while let Some((&bucket, entries)) = self.later.range_mut(self.compact_from..).next() {
            examined += compact(entries);
            if entries.is_empty() {
                self.later.remove(&bucket);
            }
            self.compact_from = bucket + 1;
            if examined >= STALE_STEP_MAX {
                return;
            }
        }
        self.compact_from = 0;
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Entry> {
        let near = self.near.iter().map(|Reverse(entry)| entry);
        near.chain(self.later.values().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(at_us: u64, number: u64) -> Entry {
        (MonoTime::from_us(at_us), DeadlineKind::BlockedPush(number))
    }

    #[test]
    fn entries_pop_in_time_order() {
        let mut deadlines = Deadlines::default();
        let mut expected = Vec::new();
        for number in 0..1_000 {
            let (at, kind) = entry(number * 7_919_777 % 10_000_019, number);
            deadlines.insert(at, kind);
            expected.push((at, kind));
            if number % 3 == 0 {
                // Peek between inserts, so that later inserts land both in the heap and in buckets.
                expected.sort_unstable();
                assert_eq!(deadlines.first(), expected.first().copied());
            }
        }
        deadlines.insert(MonoTime::NEVER, DeadlineKind::BlockedPush(0));
        let taken: Vec<Entry> = std::iter::from_fn(|| deadlines.pop_due(MonoTime::NEVER)).collect();
        expected.sort_unstable();
        assert_eq!(taken, expected);
        assert_eq!((deadlines.next(), deadlines.count), (None, 0));
    }

    #[test]
    fn stale_entries_are_dropped_in_steps() {
        let mut deadlines = Deadlines::default();
        // The heap starts to cover all times before this one.
        deadlines.insert(MonoTime::from_us(3_600_000_000), DeadlineKind::Wake(0));
        deadlines.first();
        for number in 0..10_000 {
            let (at, kind) = entry(number * 1_000, number);
            deadlines.insert(at, kind);
        }
        assert!(deadlines.is_mostly_stale(4_000) && !deadlines.is_mostly_stale(5_000));
        let examined = std::cell::Cell::new(0);
        for _ in 0..20 {
            deadlines.compact(|(_, kind)| {
                examined.set(examined.get() + 1);
                matches!(kind, DeadlineKind::BlockedPush(number) if number % 100 == 0)
            });
            assert!(examined.take() < 2 * STALE_STEP_MAX);
        }
        assert_eq!((deadlines.count, deadlines.iter().count()), (100, 100));
        assert_eq!(deadlines.pop_due(MonoTime::NEVER), Some(entry(0, 0)));
        assert_eq!(deadlines.pop_due(MonoTime::NEVER), Some(entry(100_000, 100)));
    }

    #[test]
    fn duplicates_are_dropped() {
        let mut deadlines = Deadlines::default();
        for (at, kind) in [entry(0, 0), entry(3_600_000_000, 1)] {
            for _ in 0..1_000 {
                deadlines.insert(at, kind);
            }
        }
        deadlines.first();
        deadlines.compact(|_| true);
        assert!(!deadlines.is_mostly_stale(0));
        let left: Vec<Entry> = std::iter::from_fn(|| deadlines.pop_due(MonoTime::NEVER)).collect();
        assert_eq!(left, [entry(0, 0), entry(3_600_000_000, 1)]);
    }
}
