//! Makes room at the expense of the cursors and queues that clients have left behind.
//!
//! A *review* of a ring marks its *abandoned* cursors (see `store::cursors`). They keep their messages,
//! in case their consumers return, until there is a [`Shortage`]:
//!
//! | Shortage | The ring is found through | Effect |
//! |---|---|---|
//! | A push does not fit the queue | `LocalQueue::by_expiry` | They skip what others have consumed |
//! | It still does not fit | `LocalQueue::by_age` | An unattended ring drops its old messages |
//! | A push does not fit the tenant or broker | [`AbandonedQueues`] | They skip |
//! | Overhead is short | [`AbandonedQueues`] | They skip, and are deleted |
//! | A group or cursor does not fit | Its queue | They skip, and are deleted |
//!
//! A returning consumer starts at the oldest stored message, so a shortage deletes a cursor only if
//! none that it has received is stored. A ring is *unattended* if it has old messages, had a reader,
//! and has no cursor in use. These marks can be stale, so each effect starts with a review.
//!
//! [`AbandonedQueues`]: crate::registry::AbandonedQueues

use crate::registry::{Hold, Removal};
use crate::shard::event::Event;
use crate::shard::keys::RingId;
use crate::shard::partition::{Cursor, Progress};
use crate::shard::queue::QueueGroup;
use crate::shard::{Shard, delivery, lookup};
use crate::types::Shortage;
use queen_types::{MonoTime, TenantId};

/// Commands check this often whether memory is short.
const CHECK_INTERVAL_MS: u64 = 10;

/// When a shard next checks whether memory is short.
#[derive(Debug, Default)]
pub(crate) struct MemoryCheck {
    pub(crate) next_at: MonoTime,
    /// The tenant of the last check, if that has to be repeated even without a further command.
    pub(crate) unfinished: Option<TenantId>,
}

impl Shard {
    /// Makes room for a shortage. What exceeds `steps` continues at the ring's next deadline.
    #[cold]
    pub(crate) fn make_room(
        &mut self,
        event: &mut Event<'_>,
        key: RingId,
        shortage: Shortage,
        steps: &mut usize,
    ) -> Progress {
        self.store.review_cursors(event.now, key);
        self.store.make_cursors_dormant(event.now, key);
        let progress =
            self.store.with_ring(key, |ring, changes| ring.skip_abandoned(steps, changes)).value;
        self.store.wake_cursors(key);
        *steps = steps.saturating_sub(self.store.rings[key].cursors.len());
        let Some(abandoned) = &mut self.store.rings[key].abandoned else {
            return progress;
        };
        abandoned.shortage = abandoned.shortage.max(Some(shortage));
        abandoned.needs_listing = false;
        if progress == Progress::Finished && abandoned.shortage.take() == Some(Shortage::Overhead) {
            self.delete_abandoned_cursors(event, key);
        }
        progress
    }

    fn delete_abandoned_cursors(&mut self, event: &mut Event<'_>, key: RingId) {
        self.store.review_cursors(event.now, key);
        let is_deletable = |cursor: &Cursor| cursor.is_abandoned && !cursor.has_stored_deliveries;
        let deleted =
            self.delete_cursors(event, key, |group, it| !group.holds_all() && is_deletable(it));
        let queue = self.store.rings[key].queue;
        self.store.registry.abandoned().record(
            event.now,
            Removal::Cursors,
            deleted,
            &self.store.queues[queue].shared,
        );
        // A group that holds all partitions can only go as a whole.
        if self.store.rings[key].cursors.iter().any(is_deletable) {
            lookup::delete_abandoned_groups(&mut self.store, event, queue);
            self.store.sync_ring(key);
        }
    }

    /// Deletes the ring's cursors that have been unused for `groupExpiresMs`.
    pub(crate) fn expire_cursors(&mut self, event: &mut Event<'_>, key: RingId) {
        let (now, queue) = (event.now, self.store.rings[key].queue);
        if self.store.options(queue).group_expires_ms.is_some() {
            let rules = self.store.cursor_rules(now, queue);
            self.delete_cursors(event, key, |group, cursor| rules.expires_at(group, cursor) <= now);
        }
    }

    /// Deletes the selected cursors, and returns the number that end. A group that held all
    /// partitions keeps only those that it has named.
    fn delete_cursors(
        &mut self,
        event: &mut Event<'_>,
        key: RingId,
        select: impl Fn(&QueueGroup, &Cursor) -> bool,
    ) -> u64 {
        let (now, queue) = (event.now, self.store.rings[key].queue);
        let local = &self.store.queues[queue];
        let (mut deleted, mut has_wildcard) = (0, false);
        for cursor in self.store.rings[key].cursors.iter_mut() {
            let group = &local.groups[cursor.id];
            if !select(group, cursor) {
                continue;
            }
            if cursor.is_named() {
                cursor.named_at = MonoTime::NEVER;
                deleted += local.shared.release_hold(now, &group.shared, Hold::Partition);
            }
            if group.holds_all() {
                has_wildcard = true;
                deleted += local.shared.release_hold(now, &group.shared, Hold::All);
            }
        }
        if has_wildcard {
            delivery::send_refresh(&self.store, event, &local.queue_ref(), local.shared.shards());
            lookup::sync_replaced_groups(&mut self.store, event, queue);
        }
        self.store.apply_queue_changes(key);
        deleted
    }

    /// Removes some of the tenant's abandoned state if it is short of overhead, or a push of `bytes`
    /// has just been rejected. Returns whether a rejected push should be tried again.
    #[cold]
    pub(crate) fn free_memory(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        bytes: u64,
    ) -> bool {
        let shared = self.store.tenants.admit(&self.store.registry, tenant, event.now).ok();
        let changed = shared.and_then(|it| self.store.registry.free_memory(event.now, &it, bytes));
        self.memory_check = MemoryCheck {
            next_at: event.now.after_ms(CHECK_INTERVAL_MS),
            unfinished: changed.is_some().then_some(tenant),
        };
        for queue in changed.iter().flatten() {
            lookup::refresh_everywhere(&mut self.store, event, queue);
        }
        changed.is_some()
    }
}

#[cfg(test)]
mod tests;
