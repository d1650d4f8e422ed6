//! Tells the other shards of a queue about messages, gaps and changes.

use crate::shard::event::{Effect, Event};
use crate::shard::keys::{QueueId, WaiterId};
use crate::shard::store::Store;
use crate::types::{GroupId, QueueRef, ShardMessage};
use queen_types::{cores_of, limits};

/// Sends [`ShardMessage::Refresh`] to every other shard in the bitmask.
pub(crate) fn send_refresh(store: &Store, event: &mut Event<'_>, queue: &QueueRef, shards: u64) {
    for shard in cores_of(shards & !(1 << store.settings.shard)) {
        let message = ShardMessage::Refresh(queue.clone());
        event.send(shard, message);
    }
}

/// Sends the scheduled `Ready` notifications for groups that still have messages or a gap.
pub(crate) fn send_ready_notifications(store: &mut Store, event: &mut Event<'_>) {
    for (queue, generation, group) in std::mem::take(&mut store.notifications.ready) {
        let Some(local) = store.queues.get(queue) else {
            continue;
        };
        if local.shared.generation() == generation
            && (store.ready_lists().prune_ready_list(queue, group)
                || store.queues[queue].groups[group].shared.losses.has_new_gap())
        {
            notify_home(store, queue, group, event.effects);
        }
    }
}

/// Flushes the available message counts of dirty queues and notifies their home shards.
pub(crate) fn flush_window_counts(store: &mut Store, effects: &mut Vec<Effect>) {
    for (queue, generation) in std::mem::take(&mut store.notifications.dirty_windows) {
        let known = store.queues.get_mut(queue);
        let Some(local) = known.filter(|local| local.shared.generation() == generation) else {
            continue;
        };
        local.window_dirty = false;
        if !local.has_window() {
            continue;
        }
        for group in store.queues[queue].wildcard_groups.clone() {
            let limit = limits::BATCH_ITEMS_MAX;
            let count = store.available_to_wildcard(queue, group, WaiterId::YOUNGEST, limit) as u32;
            let shared = &store.queues[queue].groups[group].shared;
            let before = shared.set_available(store.settings.shard, store.settings.shards, count);
            if count > 0 && count != before {
                notify_home(store, queue, group, effects);
            }
        }
    }
}

/// Sends `Ready` if the group has waiters and no earlier notification is in flight.
fn notify_home(store: &Store, queue: QueueId, group: GroupId, effects: &mut Vec<Effect>) {
    let local = &store.queues[queue];
    let shared = &local.groups[group].shared;
    if shared.has_waiters() && shared.begin_notification(store.settings.shard) {
        let message = ShardMessage::Ready { queue: local.queue_ref(), group };
        effects.push(Effect::Send { shard: local.home, message });
    }
}
