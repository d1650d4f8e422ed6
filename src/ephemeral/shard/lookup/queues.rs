//! Finds, creates and removes queues.

use std::sync::Arc;

use super::sync::{refresh_everywhere, sync_queue};
use crate::registry::SharedQueue;
use crate::shard::delivery;
use crate::shard::event::{Event, QueueEvent};
use crate::shard::keys::QueueId;
use crate::shard::store::Store;
use crate::shard::store::candidates::CandidateId;
use crate::types::{QueueRef, ShardMessage};
use queen_types::{RequestError, TenantId};

/// Returns the key of an existing queue, creating local state for it on first use.
pub(crate) fn find_queue(
    store: &mut Store,
    event: &mut Event<'_>,
    tenant: TenantId,
    name: &str,
) -> Option<QueueId> {
    if let Some(known) = find_local_queue(store, event, tenant, name) {
        return Some(known);
    }
    let shared = store.registry.find(store.settings.shard, tenant, name)?;
    Some(store.add_queue(shared, false))
}

/// Returns the key of a queue that has local state, after applying changes made on other cores.
pub(crate) fn find_local_queue(
    store: &mut Store,
    event: &mut Event<'_>,
    tenant: TenantId,
    name: &str,
) -> Option<QueueId> {
    let key = store.find_and_restore(event.now, tenant, name)?;
    if store.queues[key].is_current() {
        return Some(key);
    }
    sync_queue(store, event, tenant, name, key)
}

/// Like `find_queue`, but only if the generation matches.
pub(crate) fn find_generation(
    store: &mut Store,
    event: &mut Event<'_>,
    queue: &QueueRef,
) -> Option<QueueId> {
    let key = find_queue(store, event, queue.tenant, &queue.name)?;
    (store.queues[key].shared.generation() == queue.generation).then_some(key)
}

/// Like `find_queue`, but ignores a placeholder, which may have no rings or groups.
#[inline]
pub(crate) fn find_promoted_queue(
    store: &mut Store,
    event: &mut Event<'_>,
    tenant: TenantId,
    name: &str,
) -> Option<QueueId> {
    find_queue(store, event, tenant, name).filter(|&key| !store.queues[key].shared.is_placeholder())
}

/// Like `find_queue`, but ignores a name that only observers use.
pub(crate) fn find_listed_queue(
    store: &mut Store,
    event: &mut Event<'_>,
    tenant: TenantId,
    name: &str,
) -> Option<QueueId> {
    find_queue(store, event, tenant, name)
        .filter(|&key| !store.queues[key].shared.is_only_observed())
}

pub(crate) fn find_or_create_queue(
    store: &mut Store,
    event: &mut Event<'_>,
    tenant: TenantId,
    name: &str,
) -> Result<QueueId, RequestError> {
    if let Some(key) = find_promoted_queue(store, event, tenant, name) {
        return Ok(key);
    }
    let shared_tenant = store.tenants.admit(&store.registry, tenant, event.now)?;
    let shard = store.settings.shard;
    for queue in store.registry.make_room_for_queue(event.now, &shared_tenant, name) {
        refresh_everywhere(store, event, &queue);
    }
    let shared = store.registry.find_or_create(shard, &shared_tenant, name)?;
    shared.touch(event.now);
    if shared.is_attached() {
        // The period of `queueExpiresMs` has been running for its placeholder.
        shared.renew(event.now);
    }
    if store.settings.implicit_idle_ms > 0 {
        let generation = shared.generation();
        store.reclaimer.insert(event.now, &shared, CandidateId::Queue { generation });
    }
    // A placeholder already has local state.
    Ok(find_local_queue(store, event, tenant, name)
        .unwrap_or_else(|| add_new_queue(store, event, shared)))
}

pub(crate) fn add_new_queue(
    store: &mut Store,
    event: &mut Event<'_>,
    shared: Arc<SharedQueue>,
) -> QueueId {
    let key = store.add_queue(shared, true);
    watch_new_queue(store, event, key);
    key
}

/// Has the home shard start the timer of a new queue, if it needs one.
fn watch_new_queue(store: &mut Store, event: &mut Event<'_>, queue: QueueId) {
    let local = &store.queues[queue];
    if local.home != store.settings.shard && local.options.expires_unused() {
        let message = ShardMessage::Reload(local.queue_ref());
        event.send(local.home, message);
    }
    store.unused_timers.update(event.now, &store.queues[queue], &mut store.deadlines);
}

/// Removes a queue from all shards if it has no messages and no waiters. Returns whether it
/// did.
pub(crate) fn remove_queue(store: &mut Store, event: &mut Event<'_>, key: QueueId) -> bool {
    let local = &store.queues[key];
    let shared = Arc::clone(&local.shared);
    let queue_ref = local.queue_ref();
    if !store.registry.collect(&shared) {
        return false;
    }
    if shared.is_attached() && local.home == store.settings.shard {
        event.notify(QueueEvent::Removed(queue_ref.clone()));
    }
    store.drop_queue(key);
    delivery::send_refresh(store, event, &queue_ref, shared.shards());
    true
}
