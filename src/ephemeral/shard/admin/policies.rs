//! Applies changed policies to existing queues.
//!
//! The core calls [`Shard::rematch`], and `Shard::run_due` continues its work.

use crate::registry::SharedQueue;
use crate::routing;
use crate::shard::event::{Effect, Event};
use crate::shard::{Shard, lookup};
use crate::types::{QueueRef, ShardMessage};
use queen_types::{DEFAULT_PARTITION, MonoTime, TenantId, cores_of};

impl Shard {
    /// Applies changed policies to a tenant's queues: one page now, and the rest in
    /// [`Shard::run_due`]. With a database the catalog thread does this instead.
    pub fn rematch(&mut self, now: MonoTime, tenant: TenantId, effects: &mut Vec<Effect>) {
        self.rematches.insert(tenant, None);
        self.run_due(now, effects);
    }

    pub(crate) fn continue_rematch(&mut self, event: &mut Event<'_>) {
        let Some((tenant, after)) = self.rematches.pop_first() else {
            return;
        };
        let (changed, last) = self.store.registry.rematch_page(tenant, after.as_deref());
        if last.is_some() {
            self.rematches.insert(tenant, last);
        }
        for (shard, queue) in changed
            .iter()
            .flat_map(|queue| reloads(queue, self.store.settings.shards))
            .collect::<Vec<_>>()
        {
            if shard == self.store.settings.shard {
                self.on_reload(event, &queue);
            } else {
                event.send(shard, ShardMessage::Reload(queue));
            }
        }
    }

    /// Handles [`ShardMessage::Reload`].
    pub(crate) fn on_reload(&mut self, event: &mut Event<'_>, queue: &QueueRef) {
        if let Some(key) = lookup::find_generation(&mut self.store, event, queue) {
            self.store.unused_timers.update(
                event.now,
                &self.store.queues[key],
                &mut self.store.deadlines,
            );
        }
    }
}

/// Returns the [`ShardMessage::Reload`]s to send, by shard, after the registry has changed a
/// queue's options.
pub fn reloads(shared: &SharedQueue, shards: u16) -> impl Iterator<Item = (u16, QueueRef)> {
    let queue = shared.queue_ref();
    let home = routing::owner(queue.tenant, &queue.name, DEFAULT_PARTITION, shards);
    cores_of(shared.shards() | (1 << home)).map(move |shard| (shard, queue.clone()))
}
