//! Sums the backlog of a queue's rings (partitions) on this shard, for the depth command.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::LocalQueue;
use crate::shard::partition::{Cursor, Ring};
use crate::types::{Depth, GroupDepth, GroupId, PartitionDepth};
use queen_types::BufferCharge;

/// Accumulates a depth report, one ring at a time.
#[derive(Debug)]
pub(crate) struct DepthScan {
    group_filter: Option<Box<str>>,
    partitions: Vec<PartitionDepth>,
    groups: BTreeMap<GroupId, GroupDepth>,
}

impl DepthScan {
    pub(crate) fn new(group_filter: Option<&str>) -> DepthScan {
        DepthScan {
            group_filter: group_filter.map(Box::from),
            partitions: Vec::new(),
            groups: BTreeMap::new(),
        }
    }

    /// Adds a ring's backlog. `Store::sync_ring` must have brought `ring` up to date with `queue`.
    pub(crate) fn add(&mut self, queue: &LocalQueue, ring: &Ring) {
        for cursor in ring.cursors.iter() {
            let name = queue.groups[cursor.id].name();
            let empty = || GroupDepth { group: Arc::clone(name), pending: 0, skipped: 0 };
            let sum = self.groups.entry(cursor.id).or_insert_with(empty);
            // The id may have been reused during the scan.
            if !Arc::ptr_eq(&sum.group, name) {
                *sum = empty();
            }
            sum.pending += cursor.pending();
        }
        let pending_of = |group| ring.cursors.find(group).map_or(0, Cursor::pending);
        let pending = match self.group_filter.as_deref() {
            // An unknown group has every live message ahead of it.
            Some(name) => queue.group(name).map_or(ring.slots.live(), pending_of),
            None => largest_backlog(queue, ring),
        };
        self.partitions.push(PartitionDepth {
            partition: Arc::clone(&ring.partition),
            pending,
            bytes: ring.slots.live_bytes(),
        });
    }

    /// Adds the queue-wide counters.
    pub(crate) fn finish(mut self, queue: &LocalQueue) -> Depth {
        let shared = &queue.shared;
        let partitions = self.partitions;
        let mut groups = Vec::new();
        for (id, group) in queue.groups.entries().filter(|(_, group)| !group.is_deleted()) {
            let sum = self.groups.remove(&id).filter(|sum| sum.group == *group.name());
            let skipped = group.shared.losses.skipped();
            if sum.is_some() || skipped > 0 {
                let pending = sum.map_or(0, |sum| sum.pending);
                groups.push(GroupDepth { group: Arc::clone(group.name()), pending, skipped });
            }
        }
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
    let is_named = |group: GroupId| !queue.groups[group].shared.is_default();
    let largest = ring.cursors.iter().map(|it| (is_named(it.id), it.pending())).max();
    largest.map_or(ring.slots.live(), |(_, pending)| pending)
}
