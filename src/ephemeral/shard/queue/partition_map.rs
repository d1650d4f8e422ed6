//! Maps the names of a queue's partitions on this shard to keys in `Store::rings`, which stores
//! their messages. The common single-partition case needs no hash table.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::Bound;
use std::sync::Arc;

use hashbrown::DefaultHashBuilder;

use crate::shard::collections::split_table::SplitTable;
use crate::shard::keys::RingId;

#[derive(Debug, Default)]
pub(crate) enum PartitionMap {
    #[default]
    None,
    One(Arc<str>, RingId),
    /// Used from the second partition on, until the map is empty again.
    Many(Box<Maps>),
}

#[derive(Debug, Default)]
pub(crate) struct Maps {
    hashed: SplitTable<(Arc<str>, RingId)>,
    hasher: DefaultHashBuilder,
    /// The same entries in name order, so that a sweep can resume while
    /// partitions are added and removed.
    sorted: BTreeMap<Arc<str>, RingId>,
}

impl Maps {
    fn get(&self, partition: &str) -> Option<RingId> {
        let found = self.hashed.find(self.hasher.hash_one(partition), |it| &*it.0 == partition);
        found.map(|&(_, ring)| ring)
    }

    fn insert(&mut self, partition: Arc<str>, ring: RingId) {
        let before = self.sorted.insert(Arc::clone(&partition), ring);
        assert!(before.is_none(), "duplicate partition");
        self.hashed.insert((partition, ring), |it| self.hasher.hash_one(&*it.0));
    }

    fn remove(&mut self, partition: &str) {
        self.sorted.remove(partition);
        let hash = |name: &str| self.hasher.hash_one(name);
        self.hashed.remove(hash(partition), |it| &*it.0 == partition, |it| hash(&it.0));
    }
}

impl PartitionMap {
    pub(crate) fn len(&self) -> usize {
        match self {
            PartitionMap::None => 0,
            PartitionMap::One(..) => 1,
            PartitionMap::Many(rings) => rings.hashed.len(),
        }
    }

    pub(crate) fn get(&self, partition: &str) -> Option<RingId> {
        match self {
            PartitionMap::None => None,
            PartitionMap::One(name, ring) => (&**name == partition).then_some(*ring),
            PartitionMap::Many(rings) => rings.get(partition),
        }
    }

    /// Returns the ring if there is exactly one.
    pub(crate) fn only(&self) -> Option<RingId> {
        match self {
            PartitionMap::One(_, ring) => Some(*ring),
            PartitionMap::Many(rings) if rings.sorted.len() == 1 => {
                rings.sorted.values().next().copied()
            }
            PartitionMap::None | PartitionMap::Many(_) => None,
        }
    }

    /// Panics if the partition already has a ring.
    pub(crate) fn insert(&mut self, partition: Arc<str>, ring: RingId) {
        *self = match std::mem::take(self) {
            PartitionMap::None => PartitionMap::One(partition, ring),
            PartitionMap::One(first, first_ring) => {
                let mut rings = Box::<Maps>::default();
                rings.insert(first, first_ring);
                rings.insert(partition, ring);
                PartitionMap::Many(rings)
            }
            PartitionMap::Many(mut rings) => {
                rings.insert(partition, ring);
                PartitionMap::Many(rings)
            }
        };
    }

    pub(crate) fn remove(&mut self, partition: &str) {
        match self {
            PartitionMap::Many(rings) => {
                rings.remove(partition);
                if rings.sorted.is_empty() {
                    *self = PartitionMap::None;
                }
            }
            PartitionMap::One(name, _) if &**name == partition => *self = PartitionMap::None,
            PartitionMap::One(..) | PartitionMap::None => {}
        }
    }

    /// Returns the first partition whose name sorts after `after`, and its ring.
    pub(crate) fn next_after(&self, after: Option<&str>) -> Option<(Arc<str>, RingId)> {
        let (name, ring) = match self {
            PartitionMap::One(name, ring) if after < Some(name) => (name, ring),
            PartitionMap::One(..) | PartitionMap::None => return None,
            PartitionMap::Many(rings) => {
                let start = after.map_or(Bound::Unbounded, Bound::Excluded);
                rings.sorted.range::<str, _>((start, Bound::Unbounded)).next()?
            }
        };
        Some((Arc::clone(name), *ring))
    }

    /// Iterates in name order.
    pub(crate) fn rings(&self) -> impl Iterator<Item = RingId> {
        let (one, many) = match self {
            PartitionMap::None => (None, None),
            PartitionMap::One(_, ring) => (Some(*ring), None),
            PartitionMap::Many(rings) => (None, Some(rings.sorted.values().copied())),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::keys::SlabKey;

    #[test]
    fn insert_get_remove() {
        let mut partitions = PartitionMap::default();
        for ring in 0..5 {
            partitions.insert(ring.to_string().into(), RingId::from_raw(ring));
            assert_eq!(partitions.len(), ring as usize + 1);
            assert_eq!(partitions.only(), (ring == 0).then_some(RingId::from_raw(0)));
        }
        let mut rings: Vec<u32> = partitions.rings().map(RingId::raw).collect();
        rings.sort_unstable();
        assert_eq!(rings, [0, 1, 2, 3, 4]);
        partitions.remove("other");
        for ring in (0..5).rev() {
            assert_eq!(partitions.get(&ring.to_string()), Some(RingId::from_raw(ring)));
            partitions.remove(&ring.to_string());
            assert_eq!(partitions.get(&ring.to_string()), None);
            assert_eq!(partitions.only(), (ring == 1).then_some(RingId::from_raw(0)));
        }
        assert!(matches!(partitions, PartitionMap::None));
    }
}
