//! An ordered index of a queue's rings (partitions) by a timestamp, such as their next expiry.

use std::collections::BTreeSet;

use queen_types::MonoTime;

/// A time and a key into `Shard::rings`.
type Entry = (MonoTime, u32);

/// The earliest entry is stored inline, so a queue with one ring needs no tree.
#[derive(Debug, Default)]
pub(super) struct RingIndex {
    /// `None` only if `rest` is empty.
    first: Option<Entry>,
    rest: BTreeSet<Entry>,
}

impl RingIndex {
    pub(super) fn first(&self) -> Option<Entry> {
        self.first
    }

    pub(super) fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.rest.len()
    }

    /// Moves a ring's entry from one time to another. `NEVER` stands for no entry.
    pub(super) fn update(&mut self, ring: u32, from: MonoTime, to: MonoTime) {
        if self.first == Some((from, ring)) {
            self.first = self.rest.pop_first();
        } else if from < MonoTime::NEVER {
            self.rest.remove(&(from, ring));
        }
        if to < MonoTime::NEVER {
            let entry = (to, ring);
            if let Some(first) = self.first {
                self.rest.insert(first.max(entry));
            }
            self.first = Some(self.first.map_or(entry, |first| first.min(entry)));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn first_is_the_earliest(updates in prop::collection::vec((0..5_u32, prop::option::of(0..5_u64)), 0..50)) {
            let (mut index, mut times) = (RingIndex::default(), [MonoTime::NEVER; 5]);
            for (ring, to) in updates {
                let to = to.map_or(MonoTime::NEVER, MonoTime::from_us);
                index.update(ring, std::mem::replace(&mut times[ring as usize], to), to);
                let entries = times.into_iter().zip(0..).filter(|&(at, _)| at < MonoTime::NEVER);
                prop_assert_eq!(index.len(), entries.clone().count());
                prop_assert_eq!(index.first(), entries.min());
            }
        }
    }
}
