//! Removes the cursors and queues that clients have left behind, once they are in the way.
//!
//! Each ring knows when its first cursor may be *abandoned*, and has a deadline for that time. An
//! abandoned cursor stays, in case its consumer returns, until one of these happens:
//!
//! - A push does not fit the queue. The ring is listed like one with expired messages, so the push
//!   finds it on any shard (see `capacity`).
//! - A deadline of the ring finds the queue nearly full.
//! - A new group does not fit the queue.
//! - Memory is short. The registry then picks the queues; see [`AbandonedQueues`].
//!
//! [`AbandonedQueues`]: crate::registry::AbandonedQueues

use std::sync::Arc;

use crate::registry::{Hold, Removal, SharedGroup, SharedQueue};
use crate::shard::Shard;
use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingId};
use crate::shard::partition::Group;
use crate::shard::queue::{QueueGroup, queue_ref};
use crate::types::{EffectiveOptions, Policy};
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

/// Decides when the cursors of one queue are abandoned.
#[derive(Clone, Copy)]
struct AbandonRule {
    now: MonoTime,
    /// How long a cursor must be unused, if its group has only used `autoAck`. `None` means for ever.
    auto_ack_ms: Option<u64>,
    /// Likewise for a group that acks, which may lose only what the options allow.
    acks_ms: Option<u64>,
}

impl AbandonRule {
    fn new(now: MonoTime, idle_ms: u64, options: &EffectiveOptions) -> AbandonRule {
        let auto_ack_ms = (idle_ms > 0).then_some(idle_ms);
        let acks_ms = match options.policy {
            Policy::DropOldest => auto_ack_ms,
            Policy::Reject => auto_ack_ms.and(options.ttl_ms).map(|ttl_ms| ttl_ms.max(idle_ms)),
        };
        AbandonRule { now, auto_ack_ms, acks_ms }
    }

    fn deadline(self, group: &SharedGroup, last_use: MonoTime) -> MonoTime {
        let unused_ms = if group.uses_acks() { self.acks_ms } else { self.auto_ack_ms };
        unused_ms.map_or(MonoTime::NEVER, |ms| last_use.after_ms(ms))
    }

    /// The time from which the cursor is abandoned, unless it is used before.
    fn abandoned_at(self, group: &QueueGroup, cursor: &Group) -> MonoTime {
        let by_name = cursor.is_named().then_some(cursor.named_at);
        let by_wildcard = group.holds_all().then(|| group.shared.last_wildcard_use(self.now));
        let last_use = by_name.max(by_wildcard).filter(|_| !cursor.is_busy());
        self.deadline(&group.shared, last_use.unwrap_or(self.now))
    }
}

impl Shard {
    fn abandon_rule(&self, now: MonoTime, queue: QueueId) -> AbandonRule {
        AbandonRule::new(now, self.registry.abandoned().idle_ms, self.options(queue))
    }

    /// Updates `Ring::abandoned_at`, and reports the ring's backlog. The caller must arm the ring.
    pub(crate) fn review_cursors(&mut self, now: MonoTime, key: RingId) {
        let rule = self.abandon_rule(now, self.rings[key].queue);
        let ring = &mut self.rings[key];
        let queue = &self.queues[ring.queue];
        queue.report_backlog(now, self.settings.shard, ring);
        let times = ring.groups.iter().map(|it| rule.abandoned_at(&queue.groups[it.id], it));
        ring.abandoned_at = times.min().unwrap_or(MonoTime::NEVER);
        if ring.abandoned_at <= now && ring.abandoned_at > queue.shared.memory_short_at() {
            self.registry.abandoned().insert(ring.abandoned_at, &queue.shared);
        }
    }

    /// Removes the ring's abandoned cursors. Its next refresh frees their messages.
    #[cold]
    pub(crate) fn remove_abandoned_cursors(&mut self, event: &mut Event<'_>, key: RingId) {
        self.sync_ring(key);
        let (now, queue) = (event.now, self.rings[key].queue);
        let rule = self.abandon_rule(now, queue);
        let local = &self.queues[queue];
        let (mut removed, mut has_wildcard) = (0, false);
        for cursor in self.rings[key].groups.iter_mut() {
            let group = &local.groups[cursor.id];
            if rule.abandoned_at(group, cursor) > now {
                continue;
            }
            if cursor.is_named() {
                cursor.named_at = MonoTime::NEVER;
                removed += local.shared.release_hold(now, &group.shared, Hold::Partition);
            }
            if group.holds_all() {
                has_wildcard = true;
                removed += local.shared.release_hold(now, &group.shared, Hold::All);
            }
        }
        self.registry.abandoned().record(now, Removal::Cursors, removed, &local.shared);
        if has_wildcard {
            self.send_refresh(event, &local.queue_ref(), local.shared.shards());
            self.sync_replaced_groups(event, queue);
        }
        self.apply_queue_changes(key);
        self.review_cursors(now, key);
    }

    /// Deletes the groups whose cursors are all abandoned. Returns whether there were any.
    pub(crate) fn delete_abandoned_groups(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
    ) -> bool {
        let (now, rule) = (event.now, self.abandon_rule(event.now, queue));
        let shared = Arc::clone(&self.queues[queue].shared);
        let mut cursors = 0;
        let deleted = shared.delete_groups(|group| {
            let is_abandoned = rule.deadline(group, group.last_use(now)) <= now;
            if is_abandoned {
                cursors += group.cursors(shared.partitions()) as u64;
                group.mark_abandoned();
            }
            is_abandoned
        });
        if deleted > 0 {
            self.registry.abandoned().record(now, Removal::Cursors, cursors, &shared);
            self.send_refresh(event, &queue_ref(&shared), shared.shards());
            self.sync_replaced_groups(event, queue);
        }
        deleted > 0
    }

    /// Removes some abandoned state if the tenant or the broker is short of memory, or has no room
    /// for `bytes` of payloads. Returns whether memory is about to be freed.
    #[cold]
    pub(crate) fn free_memory(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        bytes: u64,
    ) -> bool {
        let shared = self.tenants.get(&self.registry, tenant).ok();
        let changed = shared.and_then(|it| self.registry.free_memory(event.now, &it, bytes));
        self.memory_check = MemoryCheck {
            next_at: event.now.after_ms(CHECK_INTERVAL_MS),
            unfinished: changed.is_some().then_some(tenant),
        };
        for queue in changed.iter().flatten() {
            self.refresh_everywhere(event, queue);
        }
        changed.is_some()
    }

    /// Has every shard of the queue apply the changes in the registry, this one at once.
    pub(crate) fn refresh_everywhere(&mut self, event: &mut Event<'_>, queue: &SharedQueue) {
        self.send_refresh(event, &queue_ref(queue), queue.shards());
        self.find_local_queue(event, queue.tenant().id(), queue.name());
        self.publish_overhead();
    }
}
