//! The leases of one consumer group in one ring (partition), by sequence number and by deadline.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use hashbrown::HashMap;

use super::garbage::Garbage;
use queen_types::MonoTime;

/// Tables up to this capacity are kept until the ring is idle.
const RETAINED_MAX: usize = 16;
/// Maximum number of leases in the hash table. Further leases are kept in B-trees, which are slower
/// but never stall the shard to resize.
const HASHED_MAX: usize = 14_000;

/// A delivery that has not been acknowledged yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    pub(super) deadline: MonoTime,
    pub(crate) attempts: u32,
    /// Unique within the ring. Distinguishes successive leases of the same message.
    pub(super) delivery: u64,
}

#[derive(Debug, Default)]
pub(super) struct Leases {
    hashed: HashMap<u64, Lease>,
    /// Min-heap of (deadline, sequence, delivery). Entries of settled leases are removed lazily.
    expiries: BinaryHeap<Reverse<(MonoTime, u64, u64)>>,
    /// The leases that were added while `hashed` was full.
    overflow: BTreeMap<u64, Lease>,
    overflow_expiries: BTreeSet<(MonoTime, u64)>,
}

impl Leases {
    pub(super) fn len(&self) -> usize {
        self.hashed.len() + self.overflow.len()
    }

    pub(super) fn get(&self, sequence: u64) -> Option<Lease> {
        self.hashed.get(&sequence).or_else(|| self.overflow.get(&sequence)).copied()
    }

    pub(super) fn insert(&mut self, sequence: u64, lease: Lease) {
        let before = if self.hashed.len() < HASHED_MAX {
            self.expiries.push(Reverse((lease.deadline, sequence, lease.delivery)));
            self.hashed.insert(sequence, lease)
        } else {
            self.overflow_expiries.insert((lease.deadline, sequence));
            self.overflow.insert(sequence, lease)
        };
        assert!(before.is_none(), "{sequence} was leased twice to one group");
    }

    pub(super) fn remove(&mut self, sequence: u64) -> Option<Lease> {
        let Leases { hashed, expiries, .. } = self;
        let Some(lease) = hashed.remove(&sequence) else {
            let lease = self.overflow.remove(&sequence)?;
            self.overflow_expiries.remove(&(lease.deadline, sequence));
            return Some(lease);
        };
        if expiries.len() > 64 && expiries.len() > 4 * hashed.len() {
            expiries.retain(|Reverse(expiry)| is_current(hashed, expiry));
        }
        if hashed.capacity() > RETAINED_MAX && hashed.len() * 8 < hashed.capacity() {
            self.shrink();
        }
        Some(lease)
    }

    /// Returns the deadline and sequence number of the lease that expires first.
    pub(super) fn next_end(&mut self) -> Option<(MonoTime, u64)> {
        while let Some(Reverse(expiry)) = self.expiries.peek()
            && !is_current(&self.hashed, expiry)
        {
            self.expiries.pop();
        }
        let hashed =
            self.expiries.peek().map(|&Reverse((deadline, sequence, _))| (deadline, sequence));
        hashed.into_iter().chain(self.overflow_expiries.first().copied()).min()
    }

    pub(super) fn shrink(&mut self) {
        self.hashed.shrink_to_fit();
        self.expiries.shrink_to_fit();
    }

    pub(super) fn discard(self, garbage: &mut Garbage) {
        garbage.add(self.overflow.len(), self.overflow.into_iter().zip(self.overflow_expiries));
    }
}

fn is_current(
    leases: &HashMap<u64, Lease>,
    &(_, sequence, delivery): &(MonoTime, u64, u64),
) -> bool {
    leases.get(&sequence).is_some_and(|lease| lease.delivery == delivery)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_leases_end_in_deadline_order() {
        let mut leases = Leases::default();
        let mut expected = BTreeSet::new();
        for sequence in 0..3 * HASHED_MAX as u64 {
            let deadline = MonoTime::from_us(sequence % 97);
            leases.insert(sequence, Lease { deadline, attempts: 1, delivery: sequence });
            expected.insert((deadline, sequence));
        }
        assert!(leases.hashed.capacity() < 2 * HASHED_MAX);
        for (deadline, sequence) in expected {
            assert_eq!(leases.next_end(), Some((deadline, sequence)));
            assert_eq!(leases.get(sequence).unwrap(), leases.remove(sequence).unwrap());
        }
        assert_eq!((leases.len(), leases.next_end()), (0, None));
    }
}
