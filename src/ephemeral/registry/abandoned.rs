//! Frees what a tenant's clients have left behind, oldest first, when that tenant runs out of memory.
//! One tenant's shortage never costs another its messages.
//!
//! Shards list a queue when it has an abandoned cursor, or is implicit and still has messages after
//! the idle time. A listing is only a hint: the queue is examined when its turn comes. It is then
//! deleted if that is allowed, and otherwise its abandoned cursors make room.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use super::{QueueRegistry, SharedQueue, SharedTenant, lock};
use crate::types::Shortage;
use queen_types::{MonoTime, TenantId};

/// A batch ends at this many queues or messages, or at this fraction of the payload bytes in use.
const BATCH_QUEUES_MAX: usize = 32;
const BATCH_MESSAGES_MAX: u64 = 1_000;
const BATCH_BYTES_DIVISOR: u64 = 32;

/// The longest wait for the shards to free a deleted queue, and the wait for cursors to make room.
const DELETION_WAIT_MS: u64 = 1_000;
const CURSORS_WAIT_MS: u64 = 10;

/// The search for room under `maxQueues` ends after this many queues that cannot be deleted.
const EXAMINED_QUEUES_MAX: usize = 128;

const LOG_INTERVAL_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
pub enum Removal {
    Cursors,
    Queues,
}

/// The queues with abandoned state, and the counts of its removals.
#[derive(Debug, Default)]
pub struct AbandonedQueues {
    /// The time without use after which state is abandoned; 0 means never.
    pub(crate) idle_ms: u64,
    list: Mutex<List>,
    /// The queues of the last batch, and its time. Their memory counts until shards have freed it,
    /// so an early second batch would remove too much. It is locked before any stripe.
    batch: Mutex<(Vec<Weak<SharedQueue>>, MonoTime)>,
    /// This and `next_log_us` are indexed by [`Removal`].
    totals: [AtomicU64; 2],
    next_log_us: [AtomicU64; 2],
}

#[derive(Debug, Default)]
struct List {
    /// By tenant, time and generation.
    queues: BTreeMap<(TenantId, MonoTime, u64), Arc<SharedQueue>>,
    /// The time of each generation.
    times: BTreeMap<u64, MonoTime>,
}

impl List {
    fn remove(&mut self, queue: &SharedQueue) {
        if let Some(since) = self.times.remove(&queue.generation()) {
            self.queues.remove(&(queue.tenant().id(), since, queue.generation()));
        }
    }
}

impl AbandonedQueues {
    /// Lists a queue that has had abandoned state `since` some time, unless it has a later listing.
    pub(crate) fn insert(&self, since: MonoTime, queue: &Arc<SharedQueue>) {
        let mut list = lock(&self.list);
        if self.idle_ms > 0
            && !queue.is_dead()
            && list.times.get(&queue.generation()) < Some(&since)
        {
            list.remove(queue);
            list.times.insert(queue.generation(), since);
            list.queues.insert((queue.tenant().id(), since, queue.generation()), Arc::clone(queue));
        }
    }

    pub(super) fn remove(&self, queue: &SharedQueue) {
        lock(&self.list).remove(queue);
    }

    fn pop_oldest(&self, tenant: TenantId) -> Option<Arc<SharedQueue>> {
        let mut list = lock(&self.list);
        let mut listed =
            list.queues.range((tenant, MonoTime::ZERO, 0)..(tenant, MonoTime::NEVER, 0));
        let queue = Arc::clone(listed.next()?.1);
        list.remove(&queue);
        Some(queue)
    }

    pub fn total(&self, removal: Removal) -> u64 {
        self.totals[removal as usize].load(Ordering::Relaxed)
    }

    /// Counts removals, and logs them unless others of the kind were logged recently.
    pub(crate) fn record(&self, now: MonoTime, removal: Removal, count: u64, queue: &SharedQueue) {
        let total = self.totals[removal as usize].fetch_add(count, Ordering::Relaxed) + count;
        let next_log_us = &self.next_log_us[removal as usize];
        if count == 0 || now.as_us() < next_log_us.load(Ordering::Relaxed) {
            return;
        }
        next_log_us.store(now.after_ms(LOG_INTERVAL_MS).as_us(), Ordering::Relaxed);
        let text = match removal {
            Removal::Cursors => "removed the abandoned cursors of consumer groups",
            Removal::Queues => "deleted an abandoned implicit queue; declare a queue to keep it",
        };
        tracing::info!(tenant = %queue.tenant().id(), queue = ?queue.name(), total, "{text}");
    }
}

impl QueueRegistry {
    /// Allows the removal of cursors and queues that have been unused for `idle_ms`, unless that is 0.
    #[must_use]
    pub fn with_abandoned_after(mut self, idle_ms: u64) -> QueueRegistry {
        self.abandoned.idle_ms = idle_ms;
        self
    }

    pub fn abandoned(&self) -> &AbandonedQueues {
        &self.abandoned
    }

    /// Whether the tenant is short of overhead, or has no room for a push of `bytes`.
    fn shortage(&self, tenant: &SharedTenant, bytes: u64) -> Option<Shortage> {
        if tenant.overhead().is_short(self.cursors()) {
            return Some(Shortage::Overhead);
        }
        (bytes > 0 && self.check_bytes(tenant, bytes).is_err()).then_some(Shortage::Payload)
    }

    /// Removes a batch of abandoned state, unless shards are still freeing the last. Returns the
    /// queues whose shards must be notified, or `None` if nothing needs to be or can be freed.
    pub(crate) fn free_memory(
        &self,
        now: MonoTime,
        tenant: &SharedTenant,
        rejected_bytes: u64,
    ) -> Option<Vec<Arc<SharedQueue>>> {
        let bytes = if self.can_ever_fit(tenant, rejected_bytes) { rejected_bytes } else { 0 };
        let Some(shortage) = self.shortage(tenant, bytes) else {
            // Another shard has made room since the push was rejected.
            return (bytes > 0).then(Vec::new);
        };
        let used_bytes = tenant.budget().used();
        let (last, last_at) = &mut *lock(&self.abandoned.batch);
        let is_freeing = |queue: Arc<SharedQueue>| {
            let wait_ms = if queue.is_dead() { DELETION_WAIT_MS } else { CURSORS_WAIT_MS };
            queue.length() > 0 && now < last_at.after_ms(wait_ms)
        };
        let mut batch = Vec::new();
        if last.iter().filter_map(Weak::upgrade).any(is_freeing) {
            return Some(batch);
        }
        let (mut messages, mut bytes) = (0, 0);
        while batch.len() < BATCH_QUEUES_MAX
            && messages < BATCH_MESSAGES_MAX
            && bytes <= used_bytes / BATCH_BYTES_DIVISOR
            && let Some(queue) = self.abandoned.pop_oldest(tenant.id())
        {
            if !self.delete_if_abandoned(now, &queue) {
                queue.report_shortage(now, shortage);
            }
            messages += queue.length();
            bytes += queue.bytes();
            batch.push(queue);
        }
        (*last, *last_at) = (batch.iter().map(Arc::downgrade).collect(), now);
        (!batch.is_empty()).then_some(batch)
    }

    /// Deletes the tenant's oldest abandoned queues until `name` fits within `maxQueues`, and returns
    /// them. Deletes at most one batch, and changes no other queue.
    #[must_use = "the shards that use the deleted queues must be notified"]
    pub fn make_room_for_queue(
        &self,
        now: MonoTime,
        tenant: &SharedTenant,
        name: &str,
    ) -> Vec<Arc<SharedQueue>> {
        let key = (tenant.id(), name);
        let needs_room = || {
            // No deletion helps against a limit of 0.
            (1..=tenant.queues().used()).contains(&tenant.max_queues())
                && !lock(self.stripe(key)).is_counted(key)
        };
        let (mut deleted, mut kept) = (Vec::new(), Vec::new());
        while deleted.len() < BATCH_QUEUES_MAX
            && kept.len() < EXAMINED_QUEUES_MAX
            && needs_room()
            && let Some(queue) = self.abandoned.pop_oldest(tenant.id())
        {
            if self.delete_if_abandoned(now, &queue) {
                deleted.push(queue);
            } else {
                kept.push(queue);
            }
        }
        kept.iter().for_each(|queue| self.abandoned.insert(now, queue));
        deleted
    }

    fn delete_if_abandoned(&self, now: MonoTime, queue: &Arc<SharedQueue>) -> bool {
        let (pause, idle_ms) = (self.last_pause(now), self.abandoned.idle_ms);
        let is_deleted = self.remove(queue, |it| it.mark_dead_if_abandoned(now, pause, idle_ms));
        self.abandoned.record(now, Removal::Queues, is_deleted.into(), queue);
        is_deleted
    }
}
