//! Sizes the pops that leave that to the broker, from the speed and number of their group's workers.
//!
//! A group starts with one message per pop. Each lease that is fully acked shows how long a message
//! takes, and the next batches are sized to take a quarter of their lease. The size is rounded up, so
//! it also grows for a handler that takes as long for any batch. A batch is at most four times as
//! large as one that has been measured, so a fast group reaches 200 with its fifth pop.
//!
//! If a worker returns the rest of a batch, the next one is no larger than the part that it has run.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, Hash};

use hashbrown::{DefaultHashBuilder, HashMap};
use hashlink::LinkedHashMap;
use uuid::Uuid;

const LEASE_DIVISOR: i64 = 4;
const GROWTH_FACTOR: i64 = 4;

/// A worker holds no lease between its ack and its next pop, so the highest count lasts this long.
const WORKERS_PEAK_US: i64 = 2_000_000;

/// Beyond these, the least recently used group starts small again, and leases are not measured.
const GROUPS_MAX: usize = 16_384;
const LEASES_MAX: usize = 65_536;

/// Identifies the pops of one group from one queue or selection of queues. It is a hash, and groups
/// that collide only get worse sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct GroupKey(u64);

#[derive(Debug, Default)]
pub(crate) struct Autopilot {
    groups: LinkedHashMap<GroupKey, Group>,
    leases: HashMap<Uuid, Lease>,
    /// The original end of each lease.
    ends: BTreeSet<(i64, Uuid)>,
    hasher: DefaultHashBuilder,
}

#[derive(Debug, Default)]
struct Group {
    batch: i64,
    /// Later jobs may be of another kind, so `batch` applies only until this time.
    valid_until_us: i64,
    leases: usize,
    peak_workers: usize,
    peak_until_us: i64,
}

#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) group: GroupKey,
    pub(crate) start_us: i64,
    pub(crate) end_us: i64,
    pub(crate) messages: i64,
    /// The partitions that it still holds.
    pub(crate) cursors: usize,
    /// A handler that fails at once says nothing about the speed.
    pub(crate) has_failed: bool,
    /// The messages that its worker has given back without running them.
    pub(crate) returned: i64,
}

/// What remains of a lease's messages in a partition that it no longer holds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Remainder {
    pub(crate) unsettled: i64,
    /// The first of them has run and failed.
    pub(crate) has_failed: bool,
}

/// The limits of one pop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PopSize {
    pub(crate) batch: i64,
    /// The workers among which the ready partitions are divided, at least 1.
    pub(crate) workers: usize,
}

impl Autopilot {
    pub(crate) fn key(&self, group: impl Hash) -> GroupKey {
        GroupKey(self.hasher.hash_one(group))
    }

    /// `waiting` is the number of long polls that may compete with this pop.
    pub(crate) fn size(&mut self, now_us: i64, key: GroupKey, waiting: usize) -> PopSize {
        while let Some(&(_, lease_id)) = self.ends.first().filter(|(end_us, _)| *end_us <= now_us) {
            if let Some((_, group)) = self.remove(lease_id) {
                group.batch = 1;
            }
        }
        if self.groups.len() >= GROUPS_MAX && !self.groups.contains_key(&key) {
            self.groups.pop_front();
        }
        // This also moves an existing entry to the back.
        let group = self.groups.entry(key).or_insert_with(Group::default);
        if group.valid_until_us <= now_us {
            group.batch = 1;
        }
        let workers = group.leases + waiting.max(1);
        if workers >= group.peak_workers || group.peak_until_us <= now_us {
            (group.peak_workers, group.peak_until_us) = (workers, now_us + WORKERS_PEAK_US);
        }
        PopSize { batch: group.batch, workers: group.peak_workers }
    }

    pub(crate) fn on_leased(&mut self, lease_id: Uuid, lease: Lease) {
        if let Some(group) =
            self.groups.get_mut(&lease.group).filter(|_| self.leases.len() < LEASES_MAX)
        {
            group.leases += 1;
            self.ends.insert((lease.end_us, lease_id));
            self.leases.insert(lease_id, lease);
        }
    }

    /// Records that a lease no longer holds one of its partitions.
    pub(crate) fn on_released(&mut self, now_us: i64, lease_id: Uuid, remainder: Remainder) {
        let Some(lease) = self.leases.get_mut(&lease_id) else {
            return;
        };
        lease.cursors -= 1;
        lease.has_failed |= remainder.unsettled > 0;
        lease.returned += (remainder.unsettled - i64::from(remainder.has_failed)).max(0);
        if lease.cursors == 0
            && let Some((lease, group)) = self.remove(lease_id)
        {
            let length_us = lease.end_us - lease.start_us;
            let target_us = length_us / LEASE_DIVISOR;
            let took_us = (now_us - lease.start_us).max(1);
            let fitting = (lease.messages.saturating_mul(target_us) - 1) / took_us + 1;
            let measured = if lease.has_failed { 0 } else { lease.messages };
            group.batch = fitting.clamp(1, group.batch.max(GROWTH_FACTOR * measured).max(1));
            if (1..lease.messages).contains(&lease.returned) {
                group.batch = group.batch.min(lease.messages - lease.returned);
            }
            group.valid_until_us = now_us + length_us;
        }
    }

    fn remove(&mut self, lease_id: Uuid) -> Option<(Lease, &mut Group)> {
        let lease = self.leases.remove(&lease_id)?;
        self.ends.remove(&(lease.end_us, lease_id));
        let group = self.groups.get_mut(&lease.group)?;
        group.leases = group.leases.saturating_sub(1);
        Some((lease, group))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE_US: i64 = 60_000_000;

    /// One group with a backlog.
    #[derive(Default)]
    struct Workers {
        autopilot: Autopilot,
        now_us: i64,
    }

    impl Workers {
        fn pop(&mut self) -> (Uuid, PopSize) {
            let (group, lease_id) = (GroupKey(1), Uuid::new_v4());
            let size = self.autopilot.size(self.now_us, group, 0);
            let (start_us, end_us, messages) =
                (self.now_us, self.now_us + LEASE_US, size.batch.min(200));
            let lease = Lease {
                group,
                start_us,
                end_us,
                messages,
                cursors: 1,
                has_failed: false,
                returned: 0,
            };
            self.autopilot.on_leased(lease_id, lease);
            (lease_id, PopSize { batch: messages, ..size })
        }

        /// Returns the sizes of the next batches, each of which takes `duration_us` for its size.
        fn run<const N: usize>(
            &mut self,
            is_settled: bool,
            duration_us: fn(i64) -> i64,
        ) -> [i64; N] {
            [(); N].map(|()| {
                let (lease_id, size) = self.pop();
                self.now_us += duration_us(size.batch);
                let unsettled = if is_settled { 0 } else { size.batch };
                let remainder = Remainder { unsettled, has_failed: !is_settled };
                self.autopilot.on_released(self.now_us, lease_id, remainder);
                size.batch
            })
        }
    }

    #[test]
    fn batch_grows_as_far_as_it_fits_the_lease() {
        assert_eq!(Workers::default().run(true, |count| count * 100), [1, 4, 16, 64, 200]);
        assert_eq!(Workers::default().run(true, |count| count * 1_000_000), [1, 4, 15, 15]);
        assert_eq!(Workers::default().run(true, |count| count * 20_000_000), [1, 1]);
        // A bulk write takes the same time for any size.
        assert_eq!(Workers::default().run(true, |_| 2_000_000), [1, 4, 16, 64, 200]);
        assert_eq!(Workers::default().run(true, |_| 5_000_000), [1, 3, 9, 27, 81, 200]);
        assert_eq!(Workers::default().run(true, |_| 12_000_000), [1, 2, 3, 4, 5, 7]);
        assert_eq!(Workers::default().run(false, |_| 1), [1, 1]);
    }

    #[test]
    fn batch_shrinks_after_slow_jobs_an_expired_lease_or_a_pause() {
        let fast = || {
            let mut workers = Workers::default();
            workers.run::<5>(true, |_| 1);
            workers
        };
        assert_eq!(fast().run(true, |count| count * 250_000), [200, 60]);
        let mut paused = fast();
        paused.now_us += LEASE_US;
        assert_eq!(paused.pop().1.batch, 1);

        let mut crashed = fast();
        crashed.pop();
        assert_eq!(crashed.run(true, |_| LEASE_US / 8), [200; 8]);
        assert_eq!(crashed.pop().1.batch, 1);
        assert_eq!((crashed.autopilot.leases.len(), crashed.autopilot.ends.len()), (1, 1));
    }

    #[test]
    fn batch_shrinks_to_the_part_that_has_run() {
        // A batch that comes back whole shows nothing.
        for (unsettled, has_failed, next) in [(197, false, 3), (200, true, 1), (200, false, 200)] {
            let mut workers = Workers::default();
            workers.run::<5>(true, |_| 1);
            let (lease_id, _) = workers.pop();
            workers.now_us += 1_000_000;
            let remainder = Remainder { unsettled, has_failed };
            workers.autopilot.on_released(workers.now_us, lease_id, remainder);
            assert_eq!(workers.pop().1.batch, next);
        }
    }

    #[test]
    fn workers_count_between_their_ack_and_their_next_pop() {
        let mut workers = Workers::default();
        let leases = [(); 3].map(|()| workers.pop());
        assert_eq!(leases.map(|(_, size)| size.workers), [1, 2, 3]);
        for (lease_id, _) in leases {
            workers.autopilot.on_released(1, lease_id, Remainder::default());
        }
        let mut count =
            |at_us, waiting| workers.autopilot.size(at_us, GroupKey(1), waiting).workers;
        assert_eq!([count(1, 0), count(WORKERS_PEAK_US, 0), count(WORKERS_PEAK_US, 9)], [3, 1, 9]);
    }
}
