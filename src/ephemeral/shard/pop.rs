//! The pop command: resolves the queue, consumer group and ring (partition), then takes messages.
//!
//! If there are none, the pop may be *parked* to wait for some (see `long_poll`). A *wildcard* pop
//! names no partition, and may be forwarded to other shards (see `cross_shard_pop`).

use std::sync::Arc;

use super::keys::{QueueId, RingId, WaiterId};
use super::overhead::CURSOR_BYTES;
use super::partition::{TakeLimits, TakeParams};
use super::queue::LocalQueue;
use super::sweep::RING_STEPS;
use super::waiters::{Requester, RingSelector, Waiter};
use super::{Effect, LOOKUP_ATTEMPTS_MAX, Shard};
use crate::types::{Delivered, GroupId, Pop, Popped, Reply};
use queen_types::limits;
use queen_types::{Charge, MonoTime, RESPONSE_BUDGET_FULL, RequestError, RequestId, TenantId};

impl Shard {
    /// Returns `None` if the reply is deferred because the pop was parked or forwarded.
    pub(super) fn pop(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        tenant: TenantId,
        pop: &Pop<'_>,
        effects: &mut Vec<Effect>,
    ) -> Result<Option<Reply>, RequestError> {
        if !pop.auto_ack {
            self.registry.overhead().check_leases()?;
        }
        let partition = pop.partition.as_ref().map(|partition| partition.as_str());
        let (queue, group) = (pop.queue.as_str(), pop.group.as_str());
        for _ in 0..LOOKUP_ATTEMPTS_MAX {
            let selector = self.resolve(now, tenant, queue, group, partition, effects)?;
            if let Some(result) = self.pop_from(now, request_id, selector, pop, effects) {
                return Ok(result);
            }
        }
        Err(Shard::REMOVED_REPEATEDLY)
    }

    /// Takes messages, or parks or forwards the pop. Returns `Some(None)` if the reply is deferred,
    /// and `None` if the queue was removed before the pop could park, so that the caller retries.
    fn pop_from(
        &mut self,
        now: MonoTime,
        request_id: RequestId,
        selector: RingSelector,
        pop: &Pop<'_>,
        effects: &mut Vec<Effect>,
    ) -> Option<Option<Reply>> {
        self.queues[selector.queue].shared.touch(now);
        self.touch_group(now, selector.queue, selector.group);
        if let Some(ring) = selector.ring {
            self.refresh_ring(now, ring, effects);
        }
        let take = TakeParams {
            group: selector.group,
            auto_ack: pop.auto_ack,
            batch: pop.batch as usize,
            peer: request_id.peer(),
        };
        let wait_ms = pop.wait_ms.unwrap_or(0);
        let windowed = pop.wait_ms.is_some() && self.queues[selector.queue].has_window();
        if !windowed {
            let ready_mask = self.ready_remote_shards(selector);
            if ready_mask != 0 {
                let requester = Requester { request_id, waits: wait_ms > 0, first: None };
                return Some(
                    self.start_cross_shard_pop(now, selector, take, ready_mask, requester, effects),
                );
            }
            let messages = self.take(now, selector, take, None);
            if messages.is_empty() && self.response_size.is_full {
                return Some(Some(Reply::Rejected(RESPONSE_BUDGET_FULL)));
            }
            if (wait_ms == 0 && !self.is_interrupted(selector)) || !messages.is_empty() {
                return Some(Some(Reply::Popped(self.popped(selector, take, messages))));
            }
        }
        let waiter = Waiter {
            request_id,
            selector,
            batch: pop.batch,
            auto_ack: pop.auto_ack,
            waits: wait_ms > 0,
            deadline: now.after_ms(wait_ms),
            window_closes: None,
        };
        let waiter_id = self.waiters.next_id(pop.since.unwrap_or(now));
        if !self.park(now, waiter_id, waiter) {
            return None;
        }
        self.retry_if_interrupted(now, waiter_id);
        if windowed {
            self.serve_if_windowed(now, selector, effects);
            return Some(None);
        }
        let ready_mask = self.ready_remote_shards(selector);
        if ready_mask != 0 {
            // Another shard became ready before it could observe this waiter, so it will not notify
            // us.
            self.forward_waiter(now, waiter_id, ready_mask, None, effects);
        }
        Some(None)
    }

    /// Whether a pop that has found nothing may have missed messages, and must continue later. That
    /// is so if the event's steps ran out, or a sweep is still adding the pop's group to the rings.
    pub(super) fn is_interrupted(&self, selector: RingSelector) -> bool {
        self.pop_steps == 0
            || (selector.ring.is_none() && self.queues[selector.queue].is_joining(selector.group))
    }

    /// Resolves the queue, group and ring of a pop, creating any that are missing.
    pub(super) fn resolve(
        &mut self,
        now: MonoTime,
        tenant: TenantId,
        queue: &str,
        group: &str,
        partition: Option<&str>,
        effects: &mut Vec<Effect>,
    ) -> Result<RingSelector, RequestError> {
        let existing = self.find_queue(now, tenant, queue, effects);
        let queue = match existing {
            Some(queue) => queue,
            None => self.find_or_create_queue(now, tenant, queue, effects)?,
        };
        let selector = self.resolve_in_queue(now, queue, group, partition, effects);
        // A rejected pop must not leave a new queue behind.
        if selector.is_err() && existing.is_none() {
            self.remove_queue(queue, effects);
        }
        selector
    }

    fn resolve_in_queue(
        &mut self,
        now: MonoTime,
        queue: QueueId,
        group: &str,
        partition: Option<&str>,
        effects: &mut Vec<Effect>,
    ) -> Result<RingSelector, RequestError> {
        let known = partition.and_then(|partition| self.find_ring(queue, partition));
        if partition.is_some() && known.is_none() {
            self.check_partition_fits(queue)?;
        }
        let group = self.register_group(now, queue, group, effects)?;
        let create = |partition| known.unwrap_or_else(|| self.create_ring(now, queue, partition));
        let ring = partition.map(create);
        if let Some(ring) = ring {
            self.sync_ring(ring);
        }
        Ok(RingSelector { queue, ring, group })
    }

    /// Returns the group's id. A new group starts at the oldest stored message of every ring.
    fn register_group(
        &mut self,
        now: MonoTime,
        queue: QueueId,
        name: &str,
        effects: &mut Vec<Effect>,
    ) -> Result<GroupId, RequestError> {
        let local = &self.queues[queue];
        if let Some(group) = local.group(name) {
            return Ok(group);
        }
        if !local.groups.iter().any(|group| group.is_deleted) {
            self.check_cursors_fit(local, local.shared.partitions() as usize)?;
        }
        // The first group is always admitted, so that a full broker can be drained.
        if local.groups.iter().any(|group| !group.is_deleted) {
            self.registry
                .overhead()
                .check_storage(local.shared.partitions() as i64 * CURSOR_BYTES)?;
        }
        local.shared.register_group(name)?;
        if local.has_window() {
            // The new group's window needs message counts from the other shards.
            self.send_refresh(&local.queue_ref(), local.shared.shards(), effects);
        }
        self.sync_replaced_groups(now, queue, effects);
        self.sync_queue_groups(queue);
        let local = &self.queues[queue];
        let group = local.group(name).ok_or(RequestError::Overloaded {
            text: "the group was deleted during the request; retry shortly",
        })?;
        local.groups[group].shared.touch(now);
        Ok(group)
    }

    /// Takes up to one batch. A wildcard `waiter` skips rings on which an older pop is parked.
    pub(super) fn take(
        &mut self,
        now: MonoTime,
        selector: RingSelector,
        take: TakeParams,
        waiter: Option<WaiterId>,
    ) -> Vec<Delivered> {
        let mut delivered = Vec::new();
        self.begin_take(take.peer, &delivered);
        match selector.ring {
            Some(ring) => {
                self.take_from_ring(now, ring, take, &mut delivered);
                if self.settings.shards > 1 {
                    // Clear a stale ready bit now, or it would cost a wildcard pop an extra hop.
                    self.prune_ready_list(selector.queue, selector.group);
                }
            }
            None => self.take_round_robin(now, selector.queue, take, waiter, &mut delivered),
        }
        self.statistics.popped += delivered.len() as u64;
        delivered
    }

    pub(super) fn take_from_ring(
        &mut self,
        now: MonoTime,
        ring: RingId,
        take: TakeParams,
        delivered: &mut Vec<Delivered>,
    ) {
        let ring_options = self.ring_options(self.rings[ring].queue);
        let mut left = TakeLimits { steps: self.pop_steps, size: self.response_size };
        self.with_ring(ring, |ring, changes| {
            ring.touched = now;
            ring.take(now, ring_options, take, &mut left, delivered, changes);
        });
        (self.pop_steps, self.response_size) = (left.steps, left.size);
        self.publish_use(now, ring, take.group);
        self.arm_ring(now, ring);
    }

    /// Fills the batch from the ready rings in order. A ring with messages left moves to the back
    /// of the list, so that a busy partition cannot starve the others.
    pub(super) fn take_round_robin(
        &mut self,
        now: MonoTime,
        queue: QueueId,
        take: TakeParams,
        waiter: Option<WaiterId>,
        delivered: &mut Vec<Delivered>,
    ) {
        let group = take.group;
        let visits = self.queues[queue].groups[group].ready.len();
        for _ in 0..visits {
            if delivered.len() >= take.batch || self.pop_steps == 0 || self.response_size.is_full {
                break;
            }
            let state = &mut self.queues[queue].groups[group];
            let entry = state.ready.pop_front().expect("a visit per entry");
            let Some(ring) = self.resolve_ring(entry) else {
                let state = &mut self.queues[queue].groups[group];
                state.stale = state.stale.saturating_sub(1);
                continue;
            };
            if !self.has_older_waiter(ring, take.group, waiter) {
                let before = delivered.len();
                self.take_from_ring(now, ring, take, delivered);
                if delivered.len() == before {
                    self.pop_steps = self.pop_steps.saturating_sub(RING_STEPS);
                }
            }
            self.rings[ring].groups[group].ready = false;
            self.mark_ready(ring, take.group);
        }
        let state = &self.queues[queue].groups[group];
        if state.ready.is_empty() {
            self.clear_ready_bit(queue, take.group);
        }
    }

    /// Builds an empty pop reply. The queue does not need to exist.
    pub fn empty_pop(&self, tenant: TenantId, pop: &Pop<'_>) -> Popped {
        self.no_messages(tenant, pop.queue.as_str())
    }

    pub(super) fn no_messages(&self, tenant: TenantId, queue: &str) -> Popped {
        Popped {
            queue: Arc::from(queue),
            tenant,
            generation: 0,
            group: GroupId::default(),
            group_serial: 0,
            incarnation: self.settings.incarnation,
            auto_ack: false,
            messages: Vec::new(),
            charge: Charge::NONE,
        }
    }

    pub(super) fn popped(
        &self,
        selector: RingSelector,
        take: TakeParams,
        messages: Vec<Delivered>,
    ) -> Popped {
        let LocalQueue { shared, groups, .. } = &self.queues[selector.queue];
        Popped {
            queue: Arc::clone(shared.name()),
            tenant: shared.tenant().id(),
            generation: shared.generation(),
            group: selector.group,
            group_serial: groups[selector.group].shared.serial(),
            incarnation: self.settings.incarnation.for_generation(shared.generation()),
            auto_ack: take.auto_ack,
            charge: self.charge_response(take.peer, &messages),
            messages,
        }
    }

    /// Expires a ring's overdue leases and messages, then offers the redeliveries to waiters.
    pub(super) fn refresh_ring(&mut self, now: MonoTime, ring: RingId, effects: &mut Vec<Effect>) {
        let mut steps = limits::EXPIRE_STEP_MAX;
        self.refresh_ring_within(now, ring, &mut steps, effects);
    }

    /// Like `refresh_ring`. Returns `false` if `steps` ran out.
    pub(super) fn refresh_ring_within(
        &mut self,
        now: MonoTime,
        ring: RingId,
        steps: &mut usize,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let ring_options = self.ring_options(self.rings[ring].queue);
        let (finished, redelivered) =
            self.with_ring(ring, |ring, changes| ring.refresh(now, ring_options, steps, changes));
        for group in redelivered {
            self.serve(now, ring, group, effects);
        }
        finished
    }
}
