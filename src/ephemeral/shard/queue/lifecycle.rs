//! Lookup, creation and removal of a shard's queues and rings (partitions). Commands and messages
//! from other shards start here, to turn names into keys.
//!
//! Local state is synchronised with the registry lazily: each lookup restores a hibernated queue
//! and applies deletions, new options and new groups. [`Shard::with_ring`] works in the other
//! direction, propagating a ring's changes to the shared quotas and counters.

use std::sync::Arc;

use super::LocalQueue;
use super::name_index::QueueKey;
use crate::registry::{CURSOR_BYTES, DropCause, Hold, QueueRegistry, SharedQueue};
use crate::routing;
use crate::shard::cleanup::deadlines::DeadlineKind;
use crate::shard::cleanup::reclaim::CandidateId;
use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingId, RingRef};
use crate::shard::partition::{Changes, Ring, RingOptions, SlotState};
use crate::shard::{QueueEvent, Shard};
use crate::types::{Amount, DropCounts, GroupId, PushStamp, QueueRef};
use queen_types::{DEFAULT_PARTITION, MonoTime, RequestError, TenantId, limits};

/// The result of [`Shard::with_ring`].
pub(crate) struct RingOutcome<R> {
    pub(crate) value: R,
    /// The groups for which messages became available again. The caller wakes their waiters.
    pub(crate) redelivered: Vec<GroupId>,
}

impl Shard {
    /// Returns the key of an existing queue, creating local state for it on first use.
    pub(crate) fn find_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
    ) -> Option<QueueId> {
        if let Some(known) = self.find_local_queue(event, tenant, name) {
            return Some(known);
        }
        let shared = self.registry.find(self.settings.shard, tenant, name)?;
        Some(self.add_queue(shared, false))
    }

    /// Returns the key of a queue that has local state, after applying changes made on other cores.
    pub(crate) fn find_local_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
    ) -> Option<QueueId> {
        let key = self.find_and_restore(event.now, tenant, name)?;
        if self.queues[key].is_current() {
            return Some(key);
        }
        self.sync_queue(event, tenant, name, key)
    }

    #[cold]
    fn sync_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
        key: QueueId,
    ) -> Option<QueueId> {
        let queue = &self.queues[key];
        if queue.shared.is_dead() {
            self.discard_dead_queue(event, key);
            // Re-parking its waiters may have created a new queue with the same name.
            return self.find_and_restore(event.now, tenant, name);
        }
        if queue.group_replacements != queue.shared.group_replacements() {
            self.sync_replaced_groups(event, key);
        }
        self.sync_queue_groups(key);
        let queue = &self.queues[key];
        if queue.config_version != queue.shared.configuration_version() {
            self.reload_options(event, key);
        }
        Some(key)
    }

    #[inline(always)]
    pub(crate) fn find_name(&self, tenant: TenantId, name: &str) -> Option<QueueKey> {
        self.names.find(tenant, name, |known| match known {
            QueueKey::Active(key) => &self.queues[key].shared,
            QueueKey::Hibernated(key) => &self.hibernated[key].shared,
        })
    }

    fn find_and_restore(&mut self, now: MonoTime, tenant: TenantId, name: &str) -> Option<QueueId> {
        Some(match self.find_name(tenant, name)? {
            QueueKey::Active(key) => key,
            QueueKey::Hibernated(key) => self.restore(now, key),
        })
    }

    /// Like `find_queue`, but only if the generation matches.
    pub(crate) fn find_generation(
        &mut self,
        event: &mut Event<'_>,
        queue: &QueueRef,
    ) -> Option<QueueId> {
        let key = self.find_queue(event, queue.tenant, &queue.name)?;
        (self.queues[key].shared.generation() == queue.generation).then_some(key)
    }

    /// Like `find_queue`, but ignores a placeholder, which may have no rings or groups.
    #[inline]
    pub(crate) fn find_promoted_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
    ) -> Option<QueueId> {
        self.find_queue(event, tenant, name)
            .filter(|&key| !self.queues[key].shared.is_placeholder())
    }

    /// Like `find_queue`, but ignores a name that only observers use.
    pub(crate) fn find_listed_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
    ) -> Option<QueueId> {
        self.find_queue(event, tenant, name)
            .filter(|&key| !self.queues[key].shared.is_only_observed())
    }

    pub(crate) fn find_or_create_queue(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
    ) -> Result<QueueId, RequestError> {
        if let Some(key) = self.find_promoted_queue(event, tenant, name) {
            return Ok(key);
        }
        let shared_tenant = self.tenants.admit(&self.registry, tenant, event.now)?;
        let shard = self.settings.shard;
        for queue in self.registry.make_room_for_queue(event.now, &shared_tenant, name) {
            self.refresh_everywhere(event, &queue);
        }
        let shared = self.registry.find_or_create(shard, &shared_tenant, name)?;
        shared.touch(event.now);
        if shared.is_attached() {
            // The period of `queueExpiresMs` has been running for its placeholder.
            shared.renew(event.now);
        }
        if self.settings.implicit_idle_ms > 0 {
            let generation = shared.generation();
            self.reclaimer.insert(event.now, &shared, CandidateId::Queue { generation });
        }
        // A placeholder already has local state.
        Ok(self
            .find_local_queue(event, tenant, name)
            .unwrap_or_else(|| self.add_new_queue(event, shared)))
    }

    pub(crate) fn add_new_queue(
        &mut self,
        event: &mut Event<'_>,
        shared: Arc<SharedQueue>,
    ) -> QueueId {
        let key = self.add_queue(shared, true);
        self.watch_new_queue(event, key);
        key
    }

    /// `collects` makes this shard responsible for removing the queue once it is idle.
    fn add_queue(&mut self, shared: Arc<SharedQueue>, collects: bool) -> QueueId {
        let home = self.home_of(&shared);
        let touched = shared.touched();
        let mut queue = LocalQueue::new(shared, home);
        queue.collects = collects;
        queue.sync_groups();
        self.overhead.add_storage(&queue.shared, queue.overhead_bytes());
        let key = self.queues.insert(queue);
        self.arm_queue(touched, key);
        self.names.insert(&self.queues[key].shared, QueueKey::Active(key));
        key
    }

    /// Returns the queue's home shard, on which pops that name no partition wait.
    pub(crate) fn home_of(&self, shared: &SharedQueue) -> u16 {
        let tenant = shared.tenant().id();
        routing::owner(tenant, shared.name(), DEFAULT_PARTITION, self.settings.shards)
    }

    /// Frees the local state of a removed queue and moves its waiters to a new one of that name.
    pub(crate) fn discard_dead_queue(&mut self, event: &mut Event<'_>, key: QueueId) {
        let shared = Arc::clone(&self.queues[key].shared);
        assert!(shared.is_dead());
        if shared.is_attached() && self.queues[key].home == self.settings.shard {
            event.notify(QueueEvent::Removed(self.queues[key].queue_ref()));
        }
        let parked = self.unpark_all(event.now, key);

        self.drop_queue(key);
        for parked in parked {
            self.repark(event, shared.tenant().id(), shared.name(), parked);
        }
    }

    /// Schedules the queue's next deadline: removal one idle period after `from`, or hibernation
    /// if it has no ring.
    pub(crate) fn arm_queue(&mut self, from: MonoTime, key: QueueId) {
        let queue = &self.queues[key];
        let mut at = MonoTime::NEVER;
        if queue.collects {
            at = self.collection_at(from);
        }
        if queue.partitions.len() == 0 && self.can_hibernate(key) {
            at = at.min(self.hibernates_at(key));
        }
        let queue = &mut self.queues[key];
        if at < queue.armed.unwrap_or(MonoTime::NEVER) {
            queue.armed = Some(at);
            self.deadlines.insert(at, DeadlineKind::Queue(key, queue.shared.generation()));
        }
    }

    /// Drops a queue and its messages from this shard. It must have no waiters.
    pub(crate) fn drop_queue(&mut self, key: QueueId) {
        let queue = &mut self.queues[key];
        queue.is_dropped = true;
        queue.version += 1;
        queue.reset_version = queue.version;
        self.names.remove(&queue.shared, QueueKey::Active(key));
        let generation = queue.shared.generation();
        self.reclaimer.remove(&queue.shared, CandidateId::Queue { generation });
        self.stop_unused_timer(generation);
        for ring in self.rings_to_update_now(key) {
            self.free_ring(ring);
        }
        if !self.queues[key].is_sweeping {
            self.free_queue(key);
        }
    }

    pub(crate) fn free_queue(&mut self, key: QueueId) {
        let queue = self.queues.remove(key);
        assert_eq!(queue.partitions.len(), 0, "freed a queue that has rings");
        self.discard_traffic(&queue);
        self.overhead.add_storage(&queue.shared, -queue.overhead_bytes());
    }

    /// Frees a ring of a dropped queue, with its messages.
    pub(crate) fn free_ring(&mut self, key: RingId) {
        // `drop_queue` marked the queue as reset, so this frees the ring's messages.
        self.sync_ring(key);
        self.drop_ring(key);
    }

    fn drop_ring(&mut self, key: RingId) {
        self.index_by_expiry(key, MonoTime::NEVER);
        let ring = self.rings.remove(key);
        let queue = &mut self.queues[ring.queue];
        queue.partitions.remove(&ring.partition);
        queue.shared.remove_partition();
        if ring.had_reader && !queue.shared.was_deleted() {
            self.left_partitions.insert(&queue.shared, &ring.partition, ring.had_deliveries());
        }
        self.overhead.remove_ring(&queue.shared, &ring);
        self.reclaimer.remove(&queue.shared, CandidateId::Partition(key));
        assert_eq!(ring.slots.live(), 0, "dropped a ring with live messages");
        self.registry.update_cursors(ring.cursors.len(), 0);
        self.linger.account(&queue.shared, ring.lingering(), Default::default());
    }

    /// Removes one empty, idle ring of a live queue.
    pub(crate) fn collect_ring(&mut self, now: MonoTime, key: RingId) {
        self.wake_cursors(key);
        let ring = &mut self.rings[key];
        assert!(ring.is_idle());
        let queue = &mut self.queues[ring.queue];
        for cursor in ring.cursors.iter_mut() {
            let group = &mut queue.groups[cursor.id];
            group.set_has_stored_deliveries(cursor, false);
            group.stale += u32::from(cursor.ready);
            if cursor.is_named() {
                queue.shared.release_hold(now, &group.shared, Hold::Partition);
            }
        }
        let queue = ring.queue;
        self.drop_ring(key);
        self.drop_stale_entries(queue);
        self.arm_hibernation(now, queue);
    }

    /// Compacts ready lists in which most entries refer to collected rings.
    fn drop_stale_entries(&mut self, queue: QueueId) {
        let rings = &self.rings;
        let exists =
            |entry: &RingRef| rings.get(entry.key).is_some_and(|ring| ring.serial == entry.serial);
        let queue = &mut self.queues[queue];
        for &id in &queue.wildcard_groups {
            let group = &mut queue.groups[id];
            if group.stale as usize * 2 > group.ready.len() {
                group.ready.retain(exists);
                group.stale = 0;
            }
        }
    }

    /// Returns a partition's ring, with its groups brought up to date.
    pub(crate) fn find_ring(&mut self, queue: QueueId, partition: &str) -> Option<RingId> {
        let local = &self.queues[queue];
        let key = local.partitions.get(partition)?;
        self.sync_ring(key);
        Some(key)
    }

    /// Like `find_ring`, but only if the group has a cursor in the ring.
    pub(crate) fn find_ring_of(
        &mut self,
        queue: QueueId,
        partition: &str,
        group: GroupId,
    ) -> Option<RingId> {
        self.find_ring(queue, partition)
            .filter(|&ring| self.rings[ring].cursors.find(group).is_some())
    }

    pub(crate) fn check_partition_fits(&self, queue: QueueId) -> Result<(), RequestError> {
        let local = &self.queues[queue];
        self.check_partition_limit(local)?;
        let cursors = local.wildcard_groups.len();
        local.shared.tenant().overhead().check_storage(cursors as i64 * CURSOR_BYTES)?;
        self.check_cursors_fit(local, cursors)
    }

    /// Fails if `added` more cursors would exceed the limit of the queue, tenant or broker.
    pub(crate) fn check_cursors_fit(
        &self,
        queue: &LocalQueue,
        added: usize,
    ) -> Result<(), RequestError> {
        let in_queue = queue.shared.partitions() as usize * queue.wildcard_groups.len();
        if in_queue + added > limits::QUEUE_CURSORS_MAX {
            return Err(RequestError::QuotaExceeded {
                text: "the queue has reached its cursor limit (partitions times consumer \
                       groups that pop without one); use fewer partitions or groups",
            });
        }
        if self.registry.cursors() + added > limits::CURSORS_MAX {
            return Err(RequestError::Unavailable {
                text: "the broker has reached its cursor limit (partitions times consumer \
                       groups); delete unused queues",
            });
        }
        queue.shared.tenant().overhead().check_cursors(added, self.registry.cursors())
    }

    pub(crate) fn next_serial(&mut self) -> u32 {
        self.ring_serial = self.ring_serial.wrapping_add(1);
        self.ring_serial
    }

    /// Creates a partition's ring. The caller must have called `check_partition_fits`.
    pub(crate) fn create_ring(&mut self, now: MonoTime, queue: QueueId, partition: &str) -> RingId {
        let serial = self.next_serial();
        let local = &mut self.queues[queue];
        assert!(local.partitions.len() < limits::PARTITIONS_MAX);
        let partition = match partition {
            DEFAULT_PARTITION => Arc::clone(&self.default_partition),
            other => Arc::from(other),
        };
        let base = self.highest_sequence + 1;
        let mut ring = Ring::new(Arc::clone(&partition), queue, serial, base);
        local.wildcard_groups.iter().for_each(|&group| ring.add_cursor(group));
        self.registry.update_cursors(0, ring.cursors.len());
        ring.had_reader = self.left_partitions.contains(&local.shared, &partition);
        ring.touched = now;
        ring.version = local.version;
        self.overhead.update_ring(&local.shared, &mut ring);
        let key = self.rings.insert(ring);
        local.partitions.insert(partition, key);
        local.shared.add_partition();
        self.add_reclaim_candidate(now, key);
        self.review_cursors(now, key);
        self.arm_ring(now, key);
        key
    }

    /// Adds the ring to the group's ready list if it has messages and is not listed yet.
    pub(crate) fn mark_ready(&mut self, key: RingId, group: GroupId) {
        let ring = &mut self.rings[key];
        if ring.cursors[group].ready
            || !self.queues[ring.queue].groups[group].holds_all()
            || !ring.has_available(group)
        {
            return;
        }
        ring.cursors[group].ready = true;
        let entry = RingRef { key, serial: ring.serial };
        let key = ring.queue;
        let queue = &mut self.queues[key];
        queue.groups[group].ready.push_back(entry);
        if self.settings.shards > 1 && !queue.has_window() {
            self.set_ready_bit(key, group);
        }
    }

    /// Returns the ring's key unless the reference is stale.
    pub(crate) fn resolve_ring(&self, entry: RingRef) -> Option<RingId> {
        let ring = self.rings.get(entry.key)?;
        (ring.serial == entry.serial).then_some(entry.key)
    }

    pub(crate) fn ring_options(&self, queue: QueueId) -> RingOptions {
        let arriving = self.arriving.map_or(PushStamp::NEVER, |_| self.last_push);
        RingOptions::new(self.options(queue), self.settings.linger_ms, arriving)
    }

    /// Runs `operation` on a ring and applies its [`Changes`] to quotas, counters, ready lists and
    /// the linger limit.
    pub(crate) fn with_ring<R>(
        &mut self,
        key: RingId,
        operation: impl FnOnce(&mut Ring, &mut Changes) -> R,
    ) -> RingOutcome<R> {
        let mut ring = &mut self.rings[key];
        let Ring { queue, serial, .. } = *ring;
        let mut local = &mut self.queues[queue];
        if local.has_new_groups() || ring.version != local.version {
            self.sync_queue_groups(queue);
            self.sync_ring(key);
            ring = &mut self.rings[key];
            local = &mut self.queues[queue];
        }
        self.ring_visits += 1;
        let changes = &mut self.changes;
        let lingering = ring.lingering();
        let value = operation(ring, changes);
        self.linger.account(&local.shared, lingering, ring.lingering());
        self.overhead.update_ring(&local.shared, ring);
        changes.publish_counts(&local.shared, &self.registry, &mut self.statistics.dropped);
        local.index_by_age(key, ring);
        local.count_nonempty(ring);
        let has_window = local.has_window();
        let redelivered = std::mem::take(&mut changes.redelivered);
        if ring.cursors.has_losses {
            self.publish_losses(key);
        }
        for &group in &redelivered {
            self.mark_ready(key, group);
        }
        if !self.changes.lingered.is_empty() {
            self.add_lingering(queue, RingRef { key, serial });
        }
        if has_window {
            self.mark_window_dirty(queue);
        }
        RingOutcome { value, redelivered }
    }

    /// Adds cursors for newly registered groups. Must precede every ring operation, which could
    /// otherwise release a message that a new group has not consumed.
    #[inline]
    pub(crate) fn sync_queue_groups(&mut self, key: QueueId) {
        if self.queues[key].has_new_groups() {
            self.add_new_groups(key);
        }
    }

    #[cold]
    fn add_new_groups(&mut self, key: QueueId) {
        let queue = &mut self.queues[key];
        let known = queue.wildcard_groups.len();
        let bytes = queue.overhead_bytes();
        queue.sync_groups();
        self.overhead.add_storage(&queue.shared, queue.overhead_bytes() - bytes);
        let added = queue.wildcard_groups[known..].to_vec();
        if added.is_empty() {
            return;
        }
        queue.version += 1;
        for &group in &added {
            queue.groups[group].version = queue.version;
        }
        for ring in self.rings_to_update_now(key) {
            self.sync_ring(ring);
        }
        for group in added {
            if self.queues[key].groups[group].ready.is_empty() {
                self.clear_ready_bit(key, group);
            }
        }
        self.mark_window_dirty(key);
    }

    /// Records the messages that have started to linger, then evicts lingering messages, oldest
    /// first, until they fit the shard's limit.
    fn add_lingering(&mut self, queue: QueueId, ring: RingRef) {
        // With tenancy, the evicted messages all belong to this queue's tenant.
        let queue = &self.queues[queue].shared;
        self.linger.push(queue, ring, &self.changes.lingered);
        self.changes.lingered.clear();
        while let Some(entry) = self.linger.pop_excess(queue) {
            let ring = self.rings.get_mut(entry.ring.key);
            if let Some(ring) = ring.filter(|ring| ring.serial == entry.ring.serial) {
                let before = ring.lingering();
                ring.slots.free_lingering_through(entry.sequence);
                self.linger.account(queue, before, ring.lingering());
                self.overhead.update_ring(queue, ring);
            }
        }
        let rings = &self.rings;
        self.linger.compact(queue, |entry| {
            let ring = rings.get(entry.ring.key);
            let ring = ring.filter(|ring| ring.serial == entry.ring.serial);
            let slot = ring.and_then(|ring| ring.slots.get(entry.sequence));
            slot.is_some_and(|slot| slot.state == SlotState::Lingering)
        });
    }
}

impl Changes {
    /// Releases the quotas and counts the drops, and resets both.
    #[inline]
    pub(crate) fn publish_counts(
        &mut self,
        queue: &SharedQueue,
        registry: &QueueRegistry,
        shard_drops: &mut DropCounts,
    ) {
        if self.released > 0 {
            if self.unreserved != Amount::default() {
                self.deduct_unreserved();
            }
            let bytes = std::mem::take(&mut self.released_bytes);
            queue.release(std::mem::take(&mut self.released), bytes);
            queue.tenant().budget().release(bytes);
            registry.broker().release(bytes);
        }
        let count = |cause, dropped: &mut u64, total: &mut u64| {
            if *dropped > 0 {
                queue.count_drops(cause, *dropped);
                *total += std::mem::take(dropped);
            }
        };
        let DropCounts { bounds, ttl, retry, abandoned } = &mut self.dropped;
        count(DropCause::Bounds, bounds, &mut shard_drops.bounds);
        count(DropCause::Ttl, ttl, &mut shard_drops.ttl);
        count(DropCause::Retry, retry, &mut shard_drops.retry);
        count(DropCause::Abandoned, abandoned, &mut shard_drops.abandoned);
    }
}
