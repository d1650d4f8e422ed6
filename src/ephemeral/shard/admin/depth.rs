//! Sums the backlog of a queue's rings (partitions) on this shard, for the depth command.

use std::sync::Arc;

use crate::shard::partition::Ring;
use crate::shard::queue::LocalQueue;
use crate::types::{Depth, GroupDepth, GroupId, PartitionDepth};
use queen_types::{BufferCharge, QUEUE_MODE_GROUP};

/// Accumulates a depth report, one ring at a time.
#[derive(Debug)]
pub(crate) struct DepthScan {
    group_filter: Option<Box<str>>,
    partitions: Vec<PartitionDepth>,
    /// By group index.
    groups: Vec<GroupDepth>,
}

impl DepthScan {
    pub(crate) fn new(group_filter: Option<&str>) -> DepthScan {
        DepthScan {
            group_filter: group_filter.map(Box::from),
            partitions: Vec::new(),
            groups: Vec::new(),
        }
    }

    /// Adds a ring's backlog. `Shard::sync_ring` must have brought `ring` up to date with `queue`.
    pub(crate) fn add(&mut self, queue: &LocalQueue, ring: &Ring) {
        for ((id, group), state) in queue.groups.entries().zip(ring.groups.iter()) {
            let index = id.index();
            let empty = || GroupDepth { group: Arc::clone(group.name()), pending: 0, skipped: 0 };
            match self.groups.get_mut(index) {
                None => self.groups.push(empty()),
                // The id was reused during the scan.
                Some(sum) if !Arc::ptr_eq(&sum.group, group.name()) => *sum = empty(),
                Some(_) => {}
            }
            self.groups[index].pending += ring.pending(id);
            self.groups[index].skipped += state.skipped;
        }
        let pending = match self.group_filter.as_deref() {
            // An unknown group has every live message ahead of it.
            Some(name) => queue.group(name).map_or(ring.slots.live(), |group| ring.pending(group)),
            None => largest_backlog(queue, ring),
        };
        self.partitions.push(PartitionDepth {
            partition: Arc::clone(&ring.partition),
            pending,
            bytes: ring.slots.live_bytes(),
        });
    }

    /// Adds the queue-wide counters.
    pub(crate) fn finish(self, queue: &LocalQueue) -> Depth {
        let shared = &queue.shared;
        let partitions = self.partitions;
        let sums = self.groups.into_iter().zip(queue.groups.iter());
        let mut groups: Vec<_> =
            sums.filter_map(|(sum, group)| (!group.is_deleted).then_some(sum)).collect();
        groups.sort_unstable_by(|left, right| left.group.cmp(&right.group));
        Depth {
            tier: shared.configuration().tier,
            pending: partitions.iter().map(|partition| partition.pending).sum(),
            partitions_pending: partitions.iter().filter(|depth| depth.pending > 0).count() as u64,
            bytes: shared.bytes(),
            drops: shared.drops(),
            waiting: shared.waiters(),
            groups,
            partitions,
            charge: BufferCharge::NONE,
        }
    }
}

/// Returns the largest backlog of any named group, or the default group's if there is no other.
fn largest_backlog(queue: &LocalQueue, ring: &Ring) -> u64 {
    let is_named = |group: GroupId| &**queue.groups[group].name() != QUEUE_MODE_GROUP;
    let groups = ring.groups.entries().filter(|(_, group)| !group.is_vacant());
    let largest = groups.map(|(group, _)| (is_named(group), ring.pending(group))).max();
    largest.map_or(ring.slots.live(), |(_, pending)| pending)
}
