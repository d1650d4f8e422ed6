//! A FIFO with random access, stored in fixed-size segments so that growing it never copies more
//! than one segment.

use std::collections::VecDeque;

const SEGMENT_ENTRIES: usize = 16_384;

/// Up to one segment, this is a plain [`VecDeque`].
#[derive(Debug)]
pub(super) struct SegmentedDeque<T> {
    /// Empty only if there are no other segments.
    first: VecDeque<T>,
    /// The segments after the first. Never an empty list; all but the last are full.
    #[expect(clippy::box_collection, reason = "keeps the many short deques small")]
    rest: Option<Box<VecDeque<Vec<T>>>>,
}

impl<T> SegmentedDeque<T> {
    pub(super) fn new() -> SegmentedDeque<T> {
        SegmentedDeque { first: VecDeque::new(), rest: None }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.first.len()
            + self
                .rest
                .as_ref()
                .map_or(0, |rest| (rest.len() - 1) * SEGMENT_ENTRIES + rest[rest.len() - 1].len())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.first.is_empty()
    }

    #[inline]
    pub(super) fn capacity(&self) -> usize {
        self.first.capacity() + self.rest.as_ref().map_or(0, |rest| rest.len() * SEGMENT_ENTRIES)
    }

    #[inline(always)]
    pub(super) fn get(&self, index: usize) -> Option<&T> {
        let Some(index) = index.checked_sub(self.first.len()) else {
            return self.first.get(index);
        };
        self.rest.as_ref()?.get(index / SEGMENT_ENTRIES)?.get(index % SEGMENT_ENTRIES)
    }

    #[inline(always)]
    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        let Some(index) = index.checked_sub(self.first.len()) else {
            return self.first.get_mut(index);
        };
        self.rest.as_mut()?.get_mut(index / SEGMENT_ENTRIES)?.get_mut(index % SEGMENT_ENTRIES)
    }

    /// Returns the entries from `index` on, as far as they are contiguous in memory.
    #[inline]
    pub(super) fn slice_from(&self, index: usize) -> &[T] {
        let (front, back) = self.first.as_slices();
        let Some(index) = index.checked_sub(front.len()) else {
            return &front[index..];
        };
        let Some(index) = index.checked_sub(back.len()) else {
            return &back[index..];
        };
        let segment = self.rest.as_ref().and_then(|rest| rest.get(index / SEGMENT_ENTRIES));
        segment.and_then(|it| it.get(index % SEGMENT_ENTRIES..)).unwrap_or_default()
    }

    #[inline(always)]
    pub(super) fn push_back(&mut self, entry: T) {
        if self.rest.is_none() && self.first.len() < SEGMENT_ENTRIES {
            self.first.push_back(entry);
        } else {
            self.last_segment().push(entry);
        }
    }

    /// Returns a segment after the first that has room.
    #[inline(never)]
    fn last_segment(&mut self) -> &mut Vec<T> {
        let rest = self.rest.get_or_insert_default();
        if rest.back().is_none_or(|last| last.len() == SEGMENT_ENTRIES) {
            rest.push_back(Vec::with_capacity(SEGMENT_ENTRIES));
        }
        rest.back_mut().expect("added above")
    }

    #[inline(always)]
    pub(super) fn pop_front(&mut self) -> Option<T> {
        let entry = self.first.pop_front();
        if self.first.is_empty() && self.rest.is_some() {
            self.advance_segment();
        }
        entry
    }

    #[cold]
    fn advance_segment(&mut self) {
        self.first =
            self.rest.as_mut().and_then(|rest| rest.pop_front()).expect("not empty").into();
        self.rest.take_if(|rest| rest.is_empty());
    }

    /// Preallocates for `capacity` entries, up to one segment.
    pub(super) fn grow_to(&mut self, capacity: usize) {
        self.first.reserve_exact(capacity.min(SEGMENT_ENTRIES).saturating_sub(self.first.len()));
    }

    pub(super) fn shrink_to(&mut self, capacity: usize) {
        if self.len() <= SEGMENT_ENTRIES / 2
            && let Some(rest) = self.rest.take()
        {
            self.first.extend(rest.into_iter().flatten());
        }
        self.first.shrink_to(capacity);
    }

    pub(super) fn iter_from(&self, index: usize) -> impl Iterator<Item = &T> {
        (index..).map_while(|index| self.get(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_order_across_segments() {
        const FULL: usize = SEGMENT_ENTRIES;
        let mut deque = SegmentedDeque::new();
        let mut stored = 0..0;
        for (pushes, pops) in
            [(FULL, 1), (2, FULL - 3), (3 * FULL, FULL), (5, 2 * FULL + 9), (1, 0)]
        {
            (stored.end..).take(pushes).for_each(|entry| deque.push_back(entry));
            assert!(deque.first.capacity() <= FULL);
            assert!((stored.start..).take(pops).all(|entry| deque.pop_front() == Some(entry)));
            stored = stored.start + pops..stored.end + pushes;
            deque.shrink_to(stored.len().next_power_of_two());
            assert!(deque.capacity() <= 2 * stored.len() + 1);
            assert_eq!(deque.len(), stored.len());
            assert!(deque.iter_from(0).copied().eq(stored.clone()));
            for (index, entry) in stored.clone().enumerate().step_by(999) {
                let slice = deque.slice_from(index);
                assert_eq!((slice[0], slice[slice.len() - 1]), (entry, entry + slice.len() - 1));
            }
            assert!(deque.slice_from(stored.len()).is_empty());
        }
    }
}
