//! Gives a gap to the groups of the queues that have moved to this broker.
//!
//! A former owner may accept pushes after the consumers have left. Only the cluster can tell when
//! that has ended, and the core then calls `Shard::set_gaps`. `Shard::run_due` scans the queues in steps:
//! first the hibernated ones, which stay so, and then the others. A queue that is restored meanwhile
//! is thus still visited, and one that hibernates gets its gaps at that time.

use std::collections::VecDeque;

use super::Store;
use super::sweeps::RING_VISIT_STEPS;
use crate::registry::{GroupScope, SharedQueue};
use crate::shard::keys::{HibernatedId, QueueId, RingSelector, SlabKey};
use crate::shard::queue::LocalQueue;
use queen_types::{MonoTime, MovedQueues, PlacementKey, limits};

#[derive(Debug, Default)]
pub(crate) struct MoveScans {
    /// The first is in progress.
    pub(crate) pending: VecDeque<MovedQueues>,
    /// The keys that it has visited in `Store::hibernated`, and in `Store::queues`.
    hibernated: u32,
    active: u32,
}

impl MoveScans {
    /// Whether the scan in progress gives this queue a gap.
    fn covers(&self, queue: &SharedQueue) -> bool {
        let key = || PlacementKey::new(queue.tenant().id(), queue.name());
        self.pending.front().is_some_and(|moved| moved.contains(key()))
    }
}

impl Store {
    pub(crate) fn continue_move_scan(&mut self, now: MonoTime) {
        let mut steps = 0;
        while steps < limits::EXPIRE_STEP_MAX && !self.moves.pending.is_empty() {
            let MoveScans { hibernated, active, .. } = self.moves;
            steps += RING_VISIT_STEPS;
            if active == 0 && hibernated < self.hibernated.key_end() {
                self.moves.hibernated += 1;
                steps += self.set_hibernated_gaps(HibernatedId::from_raw(hibernated));
            } else if active < self.queues.key_end() {
                self.moves.active += 1;
                steps += self.set_active_gaps(now, QueueId::from_raw(active));
            } else {
                self.moves.pending.pop_front();
                (self.moves.hibernated, self.moves.active) = (0, 0);
            }
        }
    }

    /// Sets the queue's gaps if the scan in progress covers it. Returns the steps that it has used.
    pub(super) fn set_hibernated_gaps(&mut self, key: HibernatedId) -> usize {
        let Some(queue) = self.hibernated.get_mut(key).filter(|it| self.moves.covers(&it.shared))
        else {
            return 0;
        };
        queue.has_gap = true;
        let shared = &self.hibernated[key].shared;
        // Only the home shard knows that no wildcard pop has to be woken.
        if self.home_of(shared) == self.settings.shard {
            for group in shared.lock_groups().iter().filter(|it| it.scope() == GroupScope::All) {
                group.losses.set_gap();
            }
        }
        shared.group_version() as usize
    }

    /// The same for a queue that is not hibernated. If it has many rings, a sweep visits them.
    fn set_active_gaps(&mut self, now: MonoTime, queue: QueueId) -> usize {
        let is_covered = |it: &&mut LocalQueue| !it.is_dropped && self.moves.covers(&it.shared);
        let Some(local) = self.queues.get_mut(queue).filter(is_covered) else {
            return 0;
        };
        local.version += 1;
        local.gap_version = local.version;
        let steps = (1 + local.partitions.len()) * (RING_VISIT_STEPS + local.groups.len());
        if local.home == self.settings.shard {
            for group in local.wildcard_groups.clone() {
                self.set_gap(RingSelector { queue, ring: None, group });
            }
        }
        self.sync_rings(now, queue);
        steps
    }
}
