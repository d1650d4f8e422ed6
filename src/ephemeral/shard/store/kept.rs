//! Decides which empty rings (partitions) stay for their groups.
//!
//! Only its cursor records that a group has named a partition. Without that cursor, another reader
//! could consume the partition's next message before the group returns. A queue's only group needs no
//! such record, because a partition without cursors keeps its messages.

use super::cursor_rules::CursorRules;
use crate::registry::{GroupScope, PopMode, SharedGroup, SharedQueue};
use crate::shard::partition::Ring;
use crate::shard::queue::LocalQueue;
use crate::types::Tier;
use queen_types::MonoTime;

/// A group that acks in more partitions than this probably uses each once.
const ACKED_PARTITIONS_MAX: u32 = 4_096;

fn acks_in_few_partitions(group: &SharedGroup) -> bool {
    group.mode() == PopMode::Ack && group.named_partitions() <= ACKED_PARTITIONS_MAX
}

fn has_second_reader(queue: &SharedQueue) -> bool {
    queue.is_consumed_by_subscribers() || queue.has_second_group()
}

/// Whether the group's empty partitions stay while memory is short, given a second reader.
fn keeps_under_pressure(queue: &SharedQueue, group: &SharedGroup) -> bool {
    group.scope() == GroupScope::Partitions
        && (!group.is_default()
            || acks_in_few_partitions(group)
            || queue.is_consumed_by_subscribers())
}

/// Visits the groups whose empty partitions stay while memory is short.
pub(super) fn for_each_keeper(queue: &SharedQueue, visit: impl FnMut(&SharedGroup)) {
    if has_second_reader(queue) {
        let groups = queue.lock_groups();
        groups.iter().map(|it| &**it).filter(|it| keeps_under_pressure(queue, it)).for_each(visit);
    }
}

/// Whether an empty ring must stay after its idle time.
pub(crate) fn is_kept_when_idle(
    now: MonoTime,
    rules: CursorRules,
    queue: &LocalQueue,
    ring: &Ring,
) -> bool {
    let is_declared = queue.shared.configuration().tier == Tier::Declared;
    ring.cursors.iter().any(|cursor| {
        let group = &queue.groups[cursor.id];
        let is_promised =
            is_declared && !group.shared.is_default() && rules.abandoned_at(group, cursor) > now;
        !group.holds_all() && (is_promised || acks_in_few_partitions(&group.shared))
    }) && has_second_reader(&queue.shared)
}

/// Whether an empty ring must stay although memory is short.
pub(super) fn is_kept_under_pressure(queue: &LocalQueue, ring: &Ring) -> bool {
    let mut groups = ring.cursors.iter().map(|cursor| &queue.groups[cursor.id].shared);
    groups.any(|group| keeps_under_pressure(&queue.shared, group))
        && has_second_reader(&queue.shared)
}
