//! Applies what has changed in the registry to a queue: its options, its groups or its deletion.

use std::sync::Arc;

use super::groups::resolve;
use super::queues::find_local_queue;
use super::{LOOKUP_ATTEMPTS_MAX, REMOVED_REPEATEDLY};
use crate::registry::SharedQueue;
use crate::shard::delivery;
use crate::shard::event::{Event, QueueEvent};
use crate::shard::keys::{QueueId, RingSelector, WaiterId};
use crate::shard::partition::Progress;
use crate::shard::queue::options_of;
use crate::shard::store::Store;
use crate::shard::store::parking::DetachedWaiter;
use crate::shard::store::waiters::Waiter;
use crate::types::{Popped, Reply};
use queen_types::{DEADLINE_RESOLUTION_MS, MonoTime, TenantId, limits};

#[cold]
pub(super) fn sync_queue(
    store: &mut Store,
    event: &mut Event<'_>,
    tenant: TenantId,
    name: &str,
    key: QueueId,
) -> Option<QueueId> {
    let queue = &store.queues[key];
    if queue.shared.is_dead() {
        discard_dead_queue(store, event, key);
        // Re-parking its waiters may have created a new queue with the same name.
        return store.find_and_restore(event.now, tenant, name);
    }
    if queue.group_replacements != queue.shared.group_replacements() {
        sync_replaced_groups(store, event, key);
    }
    store.sync_queue_groups(key);
    let queue = &store.queues[key];
    if queue.config_version != queue.shared.configuration_version() {
        reload_options(store, event, key);
    }
    Some(key)
}

/// Has every shard of the queue apply the changes in the registry, this one at once.
pub(crate) fn refresh_everywhere(store: &mut Store, event: &mut Event<'_>, queue: &SharedQueue) {
    delivery::send_refresh(store, event, &queue.queue_ref(), queue.shards());
    find_local_queue(store, event, queue.tenant().id(), queue.name());
    store.overhead.flush(&store.registry);
}

/// Has every shard review the queue's rings, this one at once.
pub(crate) fn review_everywhere(store: &mut Store, event: &mut Event<'_>, queue: QueueId) {
    let local = &store.queues[queue];
    local.shared.request_reload();
    delivery::send_refresh(store, event, &local.queue_ref(), local.shared.shards());
    reload_options(store, event, queue);
}

/// Applies the registry's current options to the local rings, deadlines and open windows.
pub(crate) fn reload_options(store: &mut Store, event: &mut Event<'_>, queue: QueueId) {
    let local = &store.queues[queue];
    let before = local.options;
    let (version, after) = options_of(&local.shared);
    if let Some(ttl_ms) = before.ttl_ms
        && after.ttl_ms != before.ttl_ms
    {
        // Expire under the old TTL first, so that a longer TTL cannot revive messages.
        let next_tick_us = event.now.ttl_deadline(DEADLINE_RESOLUTION_MS).as_us();
        let cutoff = MonoTime::from_us(next_tick_us.saturating_sub(ttl_ms * 1_000)).min(event.now);
        let mut steps = limits::EXPIRE_STEP_MAX;
        for ring in store.rings_to_update_now(queue) {
            if delivery::refresh_ring_within(store, event, ring, &mut steps) == Progress::OutOfSteps
            {
                store.rings[ring].keep_expired(cutoff);
            }
        }
        let local = &mut store.queues[queue];
        if local.is_sweeping {
            local.expired_before = local.expired_before.max(cutoff);
        }
    }
    let local = &mut store.queues[queue];
    local.config_version = version;
    local.options = after;
    local.version += 1;
    if after.policy != before.policy {
        local.by_age_version = local.version;
    }
    if after.ttl_ms != before.ttl_ms {
        refresh_rings(store, event, queue);
    }
    store.sync_rings(event.now, queue);
    store.unused_timers.update(event.now, &store.queues[queue], &mut store.deadlines);
    store.report_oldest(queue);
    // Always report again: pops may have parked under intermediate options that this shard never
    // saw.
    store.ready_lists().recompute_ready_bits(queue);
    if after.window_buffer != before.window_buffer {
        delivery::reopen_windows(store, event, queue);
    }
}

/// Does a bounded amount of expiry on a queue's rings, and schedules the rest.
fn refresh_rings(store: &mut Store, event: &mut Event<'_>, queue: QueueId) {
    let mut steps = limits::EXPIRE_STEP_MAX;
    for ring in store.rings_to_update_now(queue) {
        delivery::refresh_ring_within(store, event, ring, &mut steps);
        store.review_cursors(event.now, ring);
        store.arm_ring(event.now, ring);
    }
}

/// Applies group deletions, the reuse of their ids, and changes of scope.
pub(crate) fn sync_replaced_groups(store: &mut Store, event: &mut Event<'_>, queue: QueueId) {
    let local = &mut store.queues[queue];
    let replacements = local.shared.group_replacements();
    if std::mem::replace(&mut local.group_replacements, replacements) == replacements {
        return;
    }
    let version = local.version;
    // Listed only once, because thousands of groups can be deleted at once.
    let mut waiters = None;
    for (id, new) in local.changed_groups() {
        let old = &store.queues[queue].groups[id];
        let mut ended = Vec::from_iter(old.waiters.iter().copied());
        if !new.continues(old) && !old.is_deleted() && old.shared.is_in_use() {
            let waiters = waiters.get_or_insert_with(|| store.waiters_by_group(queue));
            ended = waiters.remove(&id).unwrap_or_default();
        }
        for waiter_id in ended {
            delivery::reply_empty(store, event, waiter_id);
        }
        store.queues[queue].replace_group(id, new);
    }
    if store.queues[queue].version == version {
        return;
    }
    store.sync_rings(event.now, queue);
    for id in store.queues[queue].groups.ids() {
        if store.queues[queue].groups[id].version > version {
            store.ready_lists().prune_ready_list(queue, id);
        }
    }
    store.ready_lists().mark_window_dirty(queue);
    refresh_rings(store, event, queue);
}

/// Frees the local state of a removed queue and moves its waiters to a new one of that name.
pub(crate) fn discard_dead_queue(store: &mut Store, event: &mut Event<'_>, key: QueueId) {
    let shared = Arc::clone(&store.queues[key].shared);
    assert!(shared.is_dead());
    if shared.is_attached() && store.queues[key].home == store.settings.shard {
        event.notify(QueueEvent::Removed(store.queues[key].queue_ref()));
    }
    let parked = store.unpark_all(event.now, key);

    store.drop_queue(key);
    for parked in parked {
        repark(store, event, shared.tenant().id(), shared.name(), parked);
    }
}

/// Parks a pop of a deleted queue on a new queue with the same name, keeping its position and
/// deadline. If the queue has moved to another broker, the pop returns without messages.
fn repark(
    store: &mut Store,
    event: &mut Event<'_>,
    tenant: TenantId,
    name: &str,
    parked: DetachedWaiter,
) {
    let DetachedWaiter { waiter_id, waiter, group, partition } = parked;
    if !store.registry.owns(tenant, name) {
        let reply = Reply::Popped(Popped { gap: waiter.gaps, ..store.empty_pop(tenant, name) });
        event.reply(waiter.request_id, reply);
        return;
    }
    let mut failure = REMOVED_REPEATEDLY;
    for _ in 0..LOOKUP_ATTEMPTS_MAX {
        let selector = match resolve(store, event, tenant, name, group.name(), partition.as_deref())
        {
            Ok(selector) => selector,
            Err(err) => {
                failure = err;
                break;
            }
        };
        store.queues[selector.queue].groups[selector.group].shared.raise_mode(group.mode());
        let waiter = Waiter { selector, wake_at: None, ..waiter };
        if store.park(event.now, waiter_id, waiter).is_ok() {
            wake_reparked(store, event, selector, waiter_id);
            return;
        }
    }
    let reply = Reply::Rejected(failure);
    event.reply(waiter.request_id, reply);
}

/// Wakes a pop that was just re-parked: other cores may already have pushed to the new queue.
fn wake_reparked(
    store: &mut Store,
    event: &mut Event<'_>,
    selector: RingSelector,
    waiter_id: WaiterId,
) {
    let windowed = store.queues[selector.queue].has_window();
    let ready_mask = store.ready_lists().ready_remote_shards(selector);
    if !windowed && ready_mask != 0 {
        delivery::resume_across_shards(store, event, waiter_id, ready_mask, None);
    } else {
        delivery::wake_selected(store, event, selector);
    }
}
