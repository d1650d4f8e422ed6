//! Deletes unused queues (`queueExpiresMs`) and consumer groups (`groupExpiresMs`).
//!
//! `due` calls [`Shard::on_unused_deadline`] when the queue's timer in `store::unused` is due.
//!
//! A group is in use while it has a waiting pop or a lease. Shards report this in `SharedGroup`. A
//! queue is in use while any of its groups is, or it has workers or subscribers.

use std::sync::Arc;

use crate::shard::event::Event;
use crate::shard::store::deadlines::DeadlineKind;
use crate::shard::{Shard, delivery, lookup};
use crate::types::Tier;
use queen_types::{MonoTime, RequestId};

impl Shard {
    /// Reports expired declared queues to the registry, so that the catalog deletes their rows.
    pub fn use_catalog(&mut self) {
        self.has_catalog = true;
    }

    /// Deletes the groups and the queue if they have been unused for long enough; re-arms the
    /// timer.
    pub(crate) fn on_unused_deadline(&mut self, event: &mut Event<'_>, generation: u64) {
        let timer =
            self.store.unused_timers.by_generation.get_mut(&generation).expect("timer is armed");
        let shared = Arc::clone(&timer.shared);
        // Time during which consumers could not reach the queue does not count as idle.
        let is_here =
            !shared.is_dead() && self.store.registry.owns(shared.tenant().id(), shared.name());
        let last_unreachable =
            if is_here { self.store.registry.last_pause(event.now).end } else { event.now };
        timer.queue.extend(last_unreachable);
        timer.groups.extend(last_unreachable);
        let mut last_use = shared.renewed();
        let mut next = timer.groups.end(event.now);
        let expired_groups = shared.delete_groups(|group| {
            let used = group.last_use(event.now);
            last_use = last_use.max(used);
            let end = timer.groups.end(used);
            if end > event.now {
                next = next.min(end);
            }
            end <= event.now
        });
        timer.queue.extend(last_use);
        let is_in_use = shared.waiters() > 0
            || shared.has_workers_or_subscribers()
            || shared.is_only_observed();
        let end = timer.queue.end(if is_in_use { event.now } else { last_use });
        timer.armed = next.min(end).max(event.now.after_ms(self.store.settings.ttl_tick_ms));
        if timer.armed == MonoTime::NEVER {
            self.store.unused_timers.stop(generation);
        } else {
            self.store.deadlines.insert(timer.armed, DeadlineKind::Unused(generation));
        }
        let queue = shared.queue_ref();
        self.store.statistics.groups_expired += expired_groups;
        if expired_groups > 0 {
            delivery::send_refresh(&self.store, event, &queue, shared.shards());
            lookup::find_generation(&mut self.store, event, &queue);
        }
        if end <= event.now {
            // Unlike an explicit deletion, this does not wait for the catalog's commit, during
            // which a consumer could return.
            self.store.statistics.queues_expired += 1;
            self.delete(event, RequestId::NONE, queue.tenant, &queue.name);
            if self.has_catalog && shared.configuration().tier == Tier::Declared {
                self.store.registry.report_expired(queue);
            }
        }
    }
}
