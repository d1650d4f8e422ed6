//! Finds the consumer group and the ring (partition) of a pop, and creates them if there is room.

use std::sync::Arc;

use super::queues::{find_generation, find_or_create_queue, find_promoted_queue, remove_queue};
use super::sync::{review_everywhere, sync_replaced_groups};
use crate::registry::{CURSOR_BYTES, GroupScope, Hold, Removal};
use crate::shard::delivery;
use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingSelector};
use crate::shard::partition::Cursor;
use crate::shard::queue::LocalQueue;
use crate::shard::store::Store;
use crate::shard::store::partition_limit::{check_cursor_limit, name_holder};
use crate::types::{GroupId, Popped, Shortage};
use queen_types::{RequestError, TenantId, limits};

/// Groups and cursors that do not fit cause a review of all partitions at most this often.
const ADMISSION_INTERVAL_MS: u64 = 1_000;

/// Resolves the queue, group and ring of a pop, creating any that are missing.
pub(crate) fn resolve(
    store: &mut Store,
    event: &mut Event<'_>,
    tenant: TenantId,
    name: &str,
    group: &str,
    partition: Option<&str>,
) -> Result<RingSelector, RequestError> {
    let existing = find_promoted_queue(store, event, tenant, name);
    let queue = match existing {
        Some(queue) => queue,
        None => find_or_create_queue(store, event, tenant, name)?,
    };
    let mut selector = resolve_in_queue(store, event, queue, group, partition);
    if selector.is_err() && make_room_for_cursor(store, event, queue) {
        selector = resolve_in_queue(store, event, queue, group, partition);
    }
    // A rejected pop must not leave a new queue behind.
    if selector.is_err() && existing.is_none() {
        remove_queue(store, event, queue);
    }
    selector.map_err(|err| name_holder(&store.registry, tenant, name, err))
}

fn resolve_in_queue(
    store: &mut Store,
    event: &mut Event<'_>,
    queue: QueueId,
    group: &str,
    partition: Option<&str>,
) -> Result<RingSelector, RequestError> {
    let known = partition.and_then(|partition| store.find_ring(queue, partition));
    let local = &store.queues[queue];
    let has_hold = |&group: &GroupId| match known {
        Some(ring) => store.rings[ring].cursors.find(group).is_some_and(Cursor::is_named),
        None => partition.is_none() && local.groups[group].holds_all(),
    };
    if let Some(group) = local.group(group).filter(has_hold) {
        return Ok(RingSelector { queue, ring: known, group });
    }

    if partition.is_some() && known.is_none() {
        store.check_partition_fits(queue)?;
    }
    let group = add_hold(store, event, queue, group, Hold::of(partition))?;
    let create =
        |partition| known.unwrap_or_else(|| store.create_ring(event.now, queue, partition));
    let ring = partition.map(create);
    if let Some(ring) = ring {
        let added = store.with_ring(ring, |ring, _| {
            let before = ring.cursors.len();
            ring.add_cursor(group);
            ring.cursors[group].named_at = event.now;
            ring.cursors[group].has_gap |= ring.cursors.len() > before;
            ring.cursors.len() - before
        });
        store.registry.update_cursors(0, added.value);
        store.review_cursors(event.now, ring);
        store.arm_ring(event.now, ring);
    }
    Ok(RingSelector { queue, ring, group })
}

/// Gives a group a hold that it does not have, and returns its id. Creates the group if it is new.
#[cold]
fn add_hold(
    store: &mut Store,
    event: &mut Event<'_>,
    queue: QueueId,
    name: &str,
    hold: Hold,
) -> Result<GroupId, RequestError> {
    let local = &store.queues[queue];
    if !local.group(name).is_some_and(|group| local.groups[group].holds_all()) {
        let cursors = if hold == Hold::All { local.shared.partitions() } else { 1 };
        store.check_cursors_fit(local, cursors as usize)?;
        // The first group is always admitted, so that a full broker can be drained.
        if local.groups.iter().any(|group| !group.is_deleted() && &**group.name() != name) {
            check_cursor_limit(local, store.settings.shards, cursors)?;
            local.shared.tenant().overhead().check_storage(cursors as i64 * CURSOR_BYTES)?;
        }
    }
    let (id, shared) = local.shared.add_hold(event.now, name, hold)?;
    if hold == Hold::All && (local.has_window() || local.shared.group_replacements() > 0) {
        // The group's window needs message counts from the other shards. They also apply a
        // replacement only at a lookup, and until then would not count expiries for the group.
        delivery::send_refresh(store, event, &local.queue_ref(), local.shared.shards());
    }
    // Rings schedule the expiry of a group's cursors only once it names a partition.
    let starts_expiry = local.options.group_expires_ms.is_some()
        && (shared.scope(), shared.named_partitions()) == (GroupScope::All, 1);
    sync_replaced_groups(store, event, queue);
    store.sync_queue_groups(queue);
    if starts_expiry {
        review_everywhere(store, event, queue);
    }
    let group = &store.queues[queue].groups[id];
    let has_hold = if hold == Hold::All { group.holds_all() } else { !group.is_deleted() };
    (has_hold && Arc::ptr_eq(&group.shared, &shared)).then_some(id).ok_or(
        RequestError::Overloaded {
            text: "the group was deleted during the request; retry shortly",
        },
    )
}

/// Makes room for a group or cursor, and returns whether that has deleted any group yet. Those
/// that have to skip first follow at the deadlines of their rings.
#[cold]
pub(crate) fn make_room_for_cursor(
    store: &mut Store,
    event: &mut Event<'_>,
    queue: QueueId,
) -> bool {
    if store.queues[queue].partitions.len() >= limits::PARTITIONS_MAX {
        // Deleting groups would not admit another partition.
        return false;
    }
    let has_deleted = delete_abandoned_groups(store, event, queue);
    let rules = store.cursor_rules(event.now, queue);
    let LocalQueue { shared, groups, .. } = &store.queues[queue];
    if shared.shortage_at(Shortage::Overhead).after_ms(ADMISSION_INTERVAL_MS) <= event.now
        && groups.iter().any(|group| !group.is_deleted() && rules.is_abandoned(&group.shared))
    {
        shared.report_shortage(event.now, Shortage::Overhead);
        review_everywhere(store, event, queue);
    }
    has_deleted
}

pub(crate) fn delete_abandoned_groups(
    store: &mut Store,
    event: &mut Event<'_>,
    queue: QueueId,
) -> bool {
    let (now, rules) = (event.now, store.cursor_rules(event.now, queue));
    let shared = Arc::clone(&store.queues[queue].shared);
    let mut cursors = 0;
    let deleted = shared.delete_groups(|group| {
        let is_deletable = rules.is_abandoned(group) && !group.has_stored_deliveries();
        if is_deletable {
            cursors += group.cursors(shared.partitions()) as u64;
        }
        is_deletable
    });
    if deleted > 0 {
        store.registry.abandoned().record(now, Removal::Cursors, cursors, &shared);
        delivery::send_refresh(store, event, &shared.queue_ref(), shared.shards());
        sync_replaced_groups(store, event, queue);
    }
    deleted > 0
}

/// Returns the queue of a pop, unless the queue or the group has been deleted since.
pub(crate) fn find_group_of(
    store: &mut Store,
    event: &mut Event<'_>,
    popped: &Popped,
) -> Option<QueueId> {
    let queue = find_generation(store, event, &popped.queue_ref())?;
    let group = &store.queues[queue].groups[popped.group];
    (!group.is_deleted() && group.shared.serial() == popped.group_serial).then_some(queue)
}
