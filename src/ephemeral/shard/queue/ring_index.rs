//! An ordered index of a queue's rings (partitions) by a timestamp, such as their next expiry.

use std::collections::BTreeSet;

use crate::shard::keys::RingId;
use crate::types::PushStamp;
use queen_types::MonoTime;

pub(crate) trait IndexKey: Copy + Ord {
    /// Stands for no entry.
    const NONE: Self;
}

impl IndexKey for MonoTime {
    const NONE: Self = MonoTime::NEVER;
}

impl IndexKey for PushStamp {
    const NONE: Self = PushStamp::NEVER;
}

/// The earliest entry is stored inline, so a queue with one ring needs no tree.
#[derive(Debug, Default)]
pub(crate) struct RingIndex<K> {
    /// `None` only if `rest` is empty.
    first: Option<(K, RingId)>,
    rest: BTreeSet<(K, RingId)>,
}

impl<K: IndexKey> RingIndex<K> {
    pub(crate) fn first(&self) -> Option<(K, RingId)> {
        self.first
    }

    pub(crate) fn second_key(&self) -> K {
        self.rest.first().map_or(K::NONE, |&(key, _)| key)
    }

    pub(crate) fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.rest.len()
    }

    /// Moves a ring's entry from one key to another.
    pub(crate) fn update(&mut self, ring: RingId, from: K, to: K) {
        if self.first == Some((from, ring)) {
            self.first = self.rest.pop_first();
        } else if from != K::NONE {
            self.rest.remove(&(from, ring));
        }
        if to != K::NONE {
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
    use crate::shard::keys::SlabKey;

    proptest! {
        #[test]
        fn first_is_the_earliest(updates in prop::collection::vec((0..5_u32, prop::option::of(0..5_u64)), 0..50)) {
            let mut index = RingIndex::default();
            let mut times = [MonoTime::NEVER; 5];
            for (ring, to) in updates {
                let to = to.map_or(MonoTime::NEVER, MonoTime::from_us);
                let from = std::mem::replace(&mut times[ring as usize], to);
                index.update(RingId::from_raw(ring), from, to);
                let rings = (0..).map(RingId::from_raw);
                let entries = times.into_iter().zip(rings).filter(|&(at, _)| at < MonoTime::NEVER);
                prop_assert_eq!(index.len(), entries.clone().count());
                prop_assert_eq!(index.first(), entries.min());
            }
        }
    }
}
