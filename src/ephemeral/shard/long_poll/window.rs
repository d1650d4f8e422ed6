//! Wakes the pops of a queue with a window buffer, and notifies its home shard.

use crate::shard::Shard;
use crate::shard::event::{Effect, Event};
use crate::shard::keys::{QueueId, RingSelector, WaiterId};
use queen_types::limits;

impl Shard {
    /// Re-evaluates waiters after one arrives or leaves. Only needed with a window buffer, since
    /// otherwise no pop stays parked while messages are available.
    pub(crate) fn wake_if_windowed(&mut self, event: &mut Event<'_>, selector: RingSelector) {
        if self.store.queues[selector.queue].has_window() {
            self.wake_selected(event, selector);
        }
    }

    /// Restarts the window buffer of every parked pop after that option has changed.
    pub(crate) fn reopen_windows(&mut self, event: &mut Event<'_>, queue: QueueId) {
        for waiter_id in self.store.waiters_of(queue) {
            self.store.reset_window(waiter_id);
        }
        for ring in self.store.rings_to_update_now(queue) {
            for group in self.store.rings[ring].cursors.awake_ids() {
                self.wake_waiters(event, ring, group);
            }
        }
        // Messages on other shards may satisfy the new window.
        for group in self.store.queues[queue].wildcard_groups.clone() {
            self.wake_on_all_rings(event, queue, group);
        }
    }

    /// Publishes the available message counts of dirty queues and notifies their home shards.
    pub(crate) fn publish_window_counts(&mut self, effects: &mut Vec<Effect>) {
        for (queue, generation) in std::mem::take(&mut self.store.dirty_windows) {
            let known = self.store.queues.get_mut(queue);
            let Some(local) = known.filter(|local| local.shared.generation() == generation) else {
                continue;
            };
            local.window_dirty = false;
            if !local.has_window() {
                continue;
            }
            for group in self.store.queues[queue].wildcard_groups.clone() {
                let limit = limits::BATCH_ITEMS_MAX;
                let count =
                    self.store.available_to_wildcard(queue, group, WaiterId::YOUNGEST, limit)
                        as u32;
                let shared = &self.store.queues[queue].groups[group].shared;
                let before = shared.set_available(
                    self.store.settings.shard,
                    self.store.settings.shards,
                    count,
                );
                if count > 0 && count != before {
                    self.notify_home(queue, group, effects);
                }
            }
        }
    }
}
