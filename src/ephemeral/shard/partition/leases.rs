//! The leases of one consumer group in one ring (partition), by sequence number and by deadline.
//!
//! Messages that were taken as a run share one entry, for as long as they are acked in order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::Range;

use hashbrown::HashMap;

use super::garbage::Garbage;
use queen_types::MonoTime;

/// Tables up to this capacity are kept until the ring is idle.
const RETAINED_MAX: usize = 16;
/// Maximum number of leases in the hash table. Further leases are kept in B-trees, which are slower
/// but never stall the shard to resize.
const HASHED_MAX: usize = 14_000;

/// Shorter runs do not pay for the nodes of the B-trees.
const RUN_MESSAGES_MIN: u64 = 8;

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
    /// Runs, and the leases that were added while `hashed` was full. The key is the end of a run and
    /// the value has its start, so acks in order change the entry in place.
    runs: BTreeMap<u64, (u64, Lease)>,
    /// The deadline and the key of each run.
    run_expiries: BTreeSet<(MonoTime, u64)>,
    /// The number of messages in `runs`.
    in_runs: usize,
}

impl Leases {
    pub(super) fn len(&self) -> usize {
        self.hashed.len() + self.in_runs
    }

    pub(super) fn get(&self, sequence: u64) -> Option<Lease> {
        self.hashed.get(&sequence).copied().or_else(|| Some(self.run_at(sequence)?.1))
    }

    /// Returns the run that has this message.
    #[inline]
    pub(super) fn run_at(&self, sequence: u64) -> Option<(Range<u64>, Lease)> {
        if self.in_runs == 0 {
            return None;
        }
        let (&end, &(start, lease)) = self.runs.range(sequence.checked_add(1)?..).next()?;
        (start <= sequence).then_some((start..end, lease))
    }

    pub(super) fn insert(&mut self, sequences: Range<u64>, lease: Lease) {
        debug_assert!(sequences.clone().all(|it| self.get(it).is_none()), "one is leased twice");
        if sequences.end - sequences.start < RUN_MESSAGES_MIN {
            self.insert_singly(sequences, lease);
        } else {
            self.insert_run(sequences, lease);
        }
    }

    /// Adds an entry for each message, or one for all if the hash table has no room.
    #[inline]
    fn insert_singly(&mut self, sequences: Range<u64>, lease: Lease) {
        if self.hashed.len() + (sequences.end - sequences.start) as usize > HASHED_MAX {
            return self.insert_run(sequences, lease);
        }
        for sequence in sequences {
            self.expiries.push(Reverse((lease.deadline, sequence, lease.delivery)));
            let before = self.hashed.insert(sequence, lease);
            assert!(before.is_none(), "{sequence} was leased twice to one group");
        }
    }

    fn insert_run(&mut self, Range { start, end }: Range<u64>, lease: Lease) {
        self.in_runs += (end - start) as usize;
        self.run_expiries.insert((lease.deadline, end));
        let before = self.runs.insert(end, (start, lease));
        assert!(before.is_none(), "{} was leased twice to one group", end - 1);
    }

    /// Ends the leases of messages that belong to one run.
    pub(super) fn remove_run(&mut self, sequences: Range<u64>) {
        let (&end, entry) = self.runs.range_mut(sequences.end..).next().expect("they are leased");
        let (start, lease) = *entry;
        assert!(start <= sequences.start, "they belong to several runs");
        if start == sequences.start && sequences.end < end {
            entry.0 = sequences.end;
            self.in_runs -= (sequences.end - start) as usize;
            return;
        }
        self.runs.remove(&end);
        self.run_expiries.remove(&(lease.deadline, end));
        self.in_runs -= (end - start) as usize;
        // The other acks are probably out of order too, and splitting a run for each costs more.
        for rest in [start..sequences.start, sequences.end..end] {
            if !rest.is_empty() {
                self.insert_singly(rest, lease);
            }
        }
    }

    pub(super) fn remove(&mut self, sequence: u64) -> Option<Lease> {
        let Leases { hashed, expiries, .. } = self;
        let Some(lease) = hashed.remove(&sequence) else {
            let (_, lease) = self.run_at(sequence)?;
            self.remove_run(sequence..sequence + 1);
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
        let run = self.run_expiries.first().map(|(deadline, end)| (*deadline, self.runs[end].0));
        hashed.into_iter().chain(run).min()
    }

    pub(super) fn shrink(&mut self) {
        self.hashed.shrink_to_fit();
        self.expiries.shrink_to_fit();
    }

    pub(super) fn discard(self, garbage: &mut Garbage) {
        garbage.add(self.runs.len(), self.runs.into_iter().zip(self.run_expiries));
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
            leases.insert(
                sequence..sequence + 1,
                Lease { deadline, attempts: 1, delivery: sequence },
            );
            expected.insert((deadline, sequence));
        }
        assert!(leases.hashed.capacity() < 2 * HASHED_MAX);
        for (deadline, sequence) in expected {
            assert_eq!(leases.next_end(), Some((deadline, sequence)));
            assert_eq!(leases.get(sequence).unwrap(), leases.remove(sequence).unwrap());
        }
        assert_eq!((leases.len(), leases.next_end()), (0, None));
    }

    #[test]
    fn run_lasts_while_it_is_removed_in_order() {
        let lease =
            |delivery| Lease { deadline: MonoTime::from_us(delivery), attempts: 1, delivery };
        let mut leases = Leases::default();
        leases.insert(10..20, lease(2));
        leases.insert(20..30, lease(1));
        leases.remove_run(13..16);
        assert_eq!((leases.remove(19), leases.remove(20)), (Some(lease(2)), Some(lease(1))));
        assert_eq!((leases.remove(14), leases.remove(u64::MAX)), (None, None));
        let leased = Vec::from_iter((0..40).filter(|&sequence| leases.get(sequence).is_some()));
        assert!(leased.iter().copied().eq((10..13).chain(16..19).chain(21..30)));
        assert_eq!(leases.len(), leased.len());
        assert_eq!((leases.run_at(11), leases.run_at(25)), (None, Some((21..30, lease(1)))));
        assert_eq!(leases.next_end(), Some((MonoTime::from_us(1), 21)));
        leases.remove_run(21..30);
        assert_eq!(leases.next_end(), Some((MonoTime::from_us(2), 10)));
    }
}
