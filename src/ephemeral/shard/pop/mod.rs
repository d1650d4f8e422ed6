//! The pop command: resolves the queue, consumer group and ring (partition), then takes messages.
//!
//! `Shard::apply` calls [`Shard::pop`]. If there are no messages, the pop may be *parked* to wait
//! for some (see `long_poll`). A *wildcard* pop names no partition, and may be sent to other shards
//! (see `cross_shard_pop`).

pub(super) mod cross_shard_pop;
mod settle;

use std::sync::Arc;

use self::cross_shard_pop::Requester;
use crate::registry::{CURSOR_BYTES, GroupScope, Hold, PopMode};
use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingId, RingSelector, WaiterId};
use crate::shard::partition::{Cursor, Progress, ResponseSize, TakeLimits, TakeParams};
use crate::shard::queue::LocalQueue;
use crate::shard::store::overhead::WAITER_BYTES;
use crate::shard::store::responses::response_bytes;
use crate::shard::store::waiters::Waiter;
use crate::shard::{LOOKUP_ATTEMPTS_MAX, Shard};
use crate::types::{Delivered, GroupId, Pop, Popped, Reply};
use queen_types::{RequestError, RequestId, TenantId, limits};

/// The cost of a ring that has nothing to deliver, in the unit of [`limits::EXPIRE_STEP_MAX`].
const EMPTY_RING_STEPS: usize = 8;

/// Half of the shortest idle time. A group that has popped more recently cannot be abandoned.
const RETURN_AFTER_MS: u64 = 500;

enum PopAttempt {
    Done(Reply),
    /// The pop was parked or sent to another shard.
    Deferred,
    /// The queue or the group was removed meanwhile; look up the names again.
    Removed,
}

impl Shard {
    /// Returns `None` if the reply is deferred because the pop was parked or sent to another shard.
    pub(crate) fn pop(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        pop: &Pop<'_>,
    ) -> Result<Option<Reply>, RequestError> {
        if !pop.auto_ack {
            self.store.registry.overhead().check_leases()?;
        }
        let partition = pop.partition.as_ref().map(|partition| partition.as_str());
        let queue = pop.queue.as_str();
        let group = pop.group.as_str();
        for _ in 0..LOOKUP_ATTEMPTS_MAX {
            let selector = self.resolve(event, tenant, queue, group, partition)?;
            match self.pop_from(event, request_id, selector, pop) {
                PopAttempt::Done(reply) => return Ok(Some(reply)),
                PopAttempt::Deferred => return Ok(None),
                PopAttempt::Removed => {}
            }
        }
        Err(Shard::REMOVED_REPEATEDLY)
    }

    /// Takes messages, parks the pop, or sends it to another shard.
    fn pop_from(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        selector: RingSelector,
        pop: &Pop<'_>,
    ) -> PopAttempt {
        let LocalQueue { shared, groups, .. } = &self.store.queues[selector.queue];
        shared.touch(event.now);
        let (group, hold) = (&groups[selector.group].shared, Hold::of(selector.ring));
        if group.touched(hold).after_ms(RETURN_AFTER_MS) <= event.now
            && !shared.resume_group(event.now, group, hold)
        {
            return PopAttempt::Removed;
        }
        self.store.touch_group(event.now, selector);
        let mode = match pop {
            Pop { transient: true, .. } => PopMode::Transient,
            Pop { auto_ack: true, .. } => PopMode::AutoAck,
            _ => PopMode::Ack,
        };
        self.store.queues[selector.queue].groups[selector.group].shared.raise_mode(mode);
        if let Some(ring) = selector.ring {
            self.store.rings[ring].had_reader |= !pop.transient;
            self.refresh_ring(event, ring);
        } else if pop.gaps {
            self.assume_dormant_losses(event, selector);
        }
        let take = TakeParams {
            group: selector.group,
            auto_ack: pop.auto_ack,
            gaps: pop.gaps,
            batch: pop.batch as usize,
            peer: request_id.peer(),
        };
        if pop.batch == 0 {
            return PopAttempt::Done(Reply::Popped(self.store.popped(selector, take, Vec::new())));
        }
        let wait_ms = pop.wait_ms.unwrap_or(0);
        let windowed = pop.wait_ms.is_some() && self.store.queues[selector.queue].has_window();
        if !windowed {
            let ready_mask = self.store.ready_remote_shards(selector);
            if ready_mask != 0 {
                let requester = Requester { request_id, waits: wait_ms > 0, first: None };
                let reply =
                    self.start_cross_shard_pop(event, selector, take, ready_mask, requester);
                return reply.map_or(PopAttempt::Deferred, PopAttempt::Done);
            }
            let messages = self.take(event, selector, take, None);
            if messages.is_empty() && event.response_size.is_full {
                let err = self.store.no_room_error(selector.queue, take.auto_ack);
                return PopAttempt::Done(Reply::Rejected(err));
            }
            let is_over = wait_ms == 0 && !self.is_interrupted(event, selector);
            if is_over || !messages.is_empty() {
                let has_messages = !messages.is_empty();
                self.store.record_poller(event.now, selector.queue, request_id, take, has_messages);
                return PopAttempt::Done(Reply::Popped(
                    self.store.popped(selector, take, messages),
                ));
            }
        }
        self.park_pop(event, request_id, selector, pop, windowed)
    }

    fn park_pop(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        selector: RingSelector,
        pop: &Pop<'_>,
        windowed: bool,
    ) -> PopAttempt {
        let wait_ms = pop.wait_ms.unwrap_or(0);
        if self.store.overhead.has_tenancy && wait_ms > 0 {
            let overhead = self.store.queues[selector.queue].shared.tenant().overhead();
            if let Err(err) = overhead.check_waiting(WAITER_BYTES) {
                return PopAttempt::Done(Reply::Rejected(err));
            }
        }
        let waiter = Waiter {
            request_id,
            selector,
            batch: pop.batch,
            auto_ack: pop.auto_ack,
            gaps: pop.gaps,
            waits: wait_ms > 0,
            deadline: event.now.after_ms(wait_ms),
            wake_at: None,
        };
        let waiter_id = self.store.waiters.next_id(pop.since.unwrap_or(event.now));
        if self.store.park(event.now, waiter_id, waiter).is_err() {
            return PopAttempt::Removed;
        }
        self.retry_if_interrupted(event, waiter_id);
        if windowed {
            self.wake_if_windowed(event, selector);
            return PopAttempt::Deferred;
        }
        let ready_mask = self.store.ready_remote_shards(selector);
        if ready_mask != 0 {
            // Another shard became ready before it could observe this waiter, so it will not notify
            // us.
            self.resume_across_shards(event, waiter_id, ready_mask, None);
        }
        PopAttempt::Deferred
    }

    /// Whether a pop that has found nothing may have missed messages, and must continue later. That
    /// is so if the event's steps ran out, or a sweep is still adding the pop's group to the rings.
    pub(crate) fn is_interrupted(&self, event: &Event<'_>, selector: RingSelector) -> bool {
        event.pop_steps == 0
            || (selector.ring.is_none()
                && self.store.queues[selector.queue].is_joining(selector.group))
    }

    /// Resolves the queue, group and ring of a pop, creating any that are missing.
    pub(crate) fn resolve(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
        group: &str,
        partition: Option<&str>,
    ) -> Result<RingSelector, RequestError> {
        let existing = self.find_promoted_queue(event, tenant, name);
        let queue = match existing {
            Some(queue) => queue,
            None => self.find_or_create_queue(event, tenant, name)?,
        };
        let mut selector = self.resolve_in_queue(event, queue, group, partition);
        if selector.is_err() && self.make_room_for_cursor(event, queue) {
            selector = self.resolve_in_queue(event, queue, group, partition);
        }
        // A rejected pop must not leave a new queue behind.
        if selector.is_err() && existing.is_none() {
            self.remove_queue(event, queue);
        }
        selector.map_err(|err| self.store.name_holder(tenant, name, err))
    }

    fn resolve_in_queue(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        group: &str,
        partition: Option<&str>,
    ) -> Result<RingSelector, RequestError> {
        let known = partition.and_then(|partition| self.store.find_ring(queue, partition));
        let local = &self.store.queues[queue];
        let has_hold = |&group: &GroupId| match known {
            Some(ring) => self.store.rings[ring].cursors.find(group).is_some_and(Cursor::is_named),
            None => partition.is_none() && local.groups[group].holds_all(),
        };
        if let Some(group) = local.group(group).filter(has_hold) {
            return Ok(RingSelector { queue, ring: known, group });
        }

        if partition.is_some() && known.is_none() {
            self.store.check_partition_fits(queue)?;
        }
        let group = self.add_hold(event, queue, group, Hold::of(partition))?;
        let create = |partition| {
            known.unwrap_or_else(|| self.store.create_ring(event.now, queue, partition))
        };
        let ring = partition.map(create);
        if let Some(ring) = ring {
            let added = self.store.with_ring(ring, |ring, _| {
                let before = ring.cursors.len();
                ring.add_cursor(group);
                ring.cursors[group].named_at = event.now;
                ring.cursors[group].has_gap |= ring.cursors.len() > before;
                ring.cursors.len() - before
            });
            self.store.registry.update_cursors(0, added.value);
            self.store.review_cursors(event.now, ring);
            self.store.arm_ring(event.now, ring);
        }
        Ok(RingSelector { queue, ring, group })
    }

    /// Gives a group a hold that it does not have, and returns its id. Creates the group if it is new.
    #[cold]
    fn add_hold(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        name: &str,
        hold: Hold,
    ) -> Result<GroupId, RequestError> {
        let local = &self.store.queues[queue];
        if !local.group(name).is_some_and(|group| local.groups[group].holds_all()) {
            let cursors = if hold == Hold::All { local.shared.partitions() } else { 1 };
            self.store.check_cursors_fit(local, cursors as usize)?;
            // The first group is always admitted, so that a full broker can be drained.
            if local.groups.iter().any(|group| !group.is_deleted() && &**group.name() != name) {
                self.store.check_cursor_limit(local, cursors)?;
                local.shared.tenant().overhead().check_storage(cursors as i64 * CURSOR_BYTES)?;
            }
        }
        let (id, shared) = local.shared.add_hold(event.now, name, hold)?;
        if hold == Hold::All && (local.has_window() || local.shared.group_replacements() > 0) {
            // The group's window needs message counts from the other shards. They also apply a
            // replacement only at a lookup, and until then would not count expiries for the group.
            self.send_refresh(event, &local.queue_ref(), local.shared.shards());
        }
        // Rings schedule the expiry of a group's cursors only once it names a partition.
        let starts_expiry = local.options.group_expires_ms.is_some()
            && (shared.scope(), shared.named_partitions()) == (GroupScope::All, 1);
        self.sync_replaced_groups(event, queue);
        self.store.sync_queue_groups(queue);
        if starts_expiry {
            self.review_everywhere(event, queue);
        }
        let group = &self.store.queues[queue].groups[id];
        let has_hold = if hold == Hold::All { group.holds_all() } else { !group.is_deleted() };
        (has_hold && Arc::ptr_eq(&group.shared, &shared)).then_some(id).ok_or(
            RequestError::Overloaded {
                text: "the group was deleted during the request; retry shortly",
            },
        )
    }

    /// Takes up to one batch. A wildcard `waiter` skips rings on which an older pop is parked.
    pub(crate) fn take(
        &mut self,
        event: &mut Event<'_>,
        selector: RingSelector,
        take: TakeParams,
        waiter: Option<WaiterId>,
    ) -> Vec<Delivered> {
        let mut delivered = Vec::new();
        self.begin_take(event, selector.queue, take, &delivered);
        self.limit_leases(event, selector.queue, take);
        match selector.ring {
            Some(ring) => {
                self.take_from_ring(event, ring, take, &mut delivered);
                if self.store.settings.shards > 1 {
                    // Clear a stale ready bit now, or it would cost a wildcard pop an extra hop.
                    self.store.prune_ready_list(selector.queue, selector.group);
                }
            }
            None => self.take_round_robin(event, selector.queue, take, waiter, &mut delivered),
        }
        self.store.count_popped(event.now, selector.queue, &delivered);
        delivered
    }

    pub(crate) fn take_from_ring(
        &mut self,
        event: &mut Event<'_>,
        ring: RingId,
        take: TakeParams,
        delivered: &mut Vec<Delivered>,
    ) {
        let ring_options = self.store.ring_options(self.store.rings[ring].queue);
        let mut left = TakeLimits { steps: event.pop_steps, size: event.response_size };
        loop {
            let outcome = self.store.with_ring(ring, |ring, changes| {
                ring.touched = event.now;
                ring.take(event.now, ring_options, take, &mut left, delivered, changes)
            });
            let Some(lingering) = outcome.value else {
                break;
            };
            if self.store.revive(ring, lingering) {
                continue;
            }
            if !delivered.is_empty() {
                // The acks for this batch may make room.
                left.size.is_full = true;
                break;
            }
            self.store.with_ring(ring, |ring, _| ring.skip_lingering(take.group, lingering));
        }
        if !delivered.is_empty() {
            let ring = &mut self.store.rings[ring];
            self.store.queues[ring.queue].groups[take.group]
                .set_has_stored_deliveries(&mut ring.cursors[take.group], true);
        }
        event.pop_steps = left.steps;
        event.response_size = left.size;
        self.store.publish_use(event.now, ring, take.group);
        self.store.arm_ring(event.now, ring);
    }

    /// Fills the batch from the ready rings in order. A ring with messages left moves to the back
    /// of the list, so that a busy partition cannot starve the others.
    fn take_round_robin(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        take: TakeParams,
        waiter: Option<WaiterId>,
        delivered: &mut Vec<Delivered>,
    ) {
        let group = take.group;
        let visits = self.store.queues[queue].groups[group].ready.len();
        for _ in 0..visits {
            if take.is_filled_by(delivered.len())
                || event.pop_steps == 0
                || event.response_size.is_full
            {
                break;
            }
            let state = &mut self.store.queues[queue].groups[group];
            let entry = state.ready.pop_front().expect("a visit per entry");
            let Some(ring) = self.store.resolve_ring(entry) else {
                let state = &mut self.store.queues[queue].groups[group];
                state.stale = state.stale.saturating_sub(1);
                continue;
            };
            if !self.store.has_older_waiter(ring, take.group, waiter) {
                let before = delivered.len();
                self.take_from_ring(event, ring, take, delivered);
                if delivered.len() == before {
                    event.spend_pop_steps(EMPTY_RING_STEPS);
                }
            }
            self.store.rings[ring].cursors[group].ready = false;
            self.store.mark_ready(ring, take.group);
        }
        let state = &self.store.queues[queue].groups[group];
        if state.ready.is_empty() {
            self.store.clear_ready_bit(queue, take.group);
        }
    }

    /// Expires a ring's overdue leases and messages, then offers the redeliveries to waiters.
    fn refresh_ring(&mut self, event: &mut Event<'_>, ring: RingId) {
        let mut steps = limits::EXPIRE_STEP_MAX;
        self.refresh_ring_within(event, ring, &mut steps);
    }

    /// Like `refresh_ring`, with the caller's `steps`.
    pub(crate) fn refresh_ring_within(
        &mut self,
        event: &mut Event<'_>,
        ring: RingId,
        steps: &mut usize,
    ) -> Progress {
        let ring_options = self.store.ring_options(self.store.rings[ring].queue);
        let outcome = self
            .store
            .with_ring(ring, |ring, changes| ring.refresh(event.now, ring_options, steps, changes));
        for group in outcome.redelivered {
            self.wake_waiters(event, ring, group);
        }
        outcome.value
    }

    /// Gives a wildcard pop a gap if its group has dormant cursors, and has all shards wake them.
    fn assume_dormant_losses(&mut self, event: &mut Event<'_>, selector: RingSelector) {
        let losses = &self.store.queues[selector.queue].groups[selector.group].shared.losses;
        if losses.take_incomplete() {
            losses.set_gap();
            self.review_everywhere(event, selector.queue);
        }
    }

    /// Sets [`Event::response_size`] for a pop that already has the messages in `taken`.
    pub(crate) fn begin_take(
        &self,
        event: &mut Event<'_>,
        queue: QueueId,
        take: TakeParams,
        taken: &[Delivered],
    ) {
        let taken_bytes = response_bytes(taken);
        event.response_size = ResponseSize::new(
            self.store
                .response_budget(queue)
                .allowed_bytes_for(take.peer)
                .saturating_sub(taken_bytes),
        );
    }

    /// Leaves no room in the response if no more messages may be leased. A check on arrival is not
    /// enough, because one push can fill the parked pops of thousands of groups.
    #[inline]
    fn limit_leases(&self, event: &mut Event<'_>, queue: QueueId, take: TakeParams) {
        if !take.auto_ack && self.store.check_leases(queue).is_err() {
            event.response_size = ResponseSize::new(0);
        }
    }

    /// Builds an empty pop reply. The queue does not need to exist.
    pub fn empty_pop(&self, tenant: TenantId, queue: &str) -> Popped {
        self.store.empty_pop(tenant, queue)
    }
}
