//! Administrative commands: configure, reset, delete, list and depth.
//!
//! `Shard::apply` calls these handlers. `lifecycle` also calls in, to apply new options and to move
//! the waiters of a deleted queue.
//!
//! All but list start on the queue's home shard, which coordinates them, and return `None` if the
//! reply has to wait for other shards (see `whole_queue`). If a queue has many rings
//! (partitions), they are visited later by a `sweep`.

mod attachments;
mod group_deletion;
mod sweep;
pub(super) mod whole_queue;

use std::sync::Arc;

use crate::shard::event::{Event, QueueEvent};
use crate::shard::keys::{QueueId, RingSelector, WaiterId};
use crate::shard::partition::Progress;
use crate::shard::queue::depth::DepthScan;
use crate::shard::queue::options_of;
use crate::shard::store::parking::DetachedWaiter;
use crate::shard::store::waiters::Waiter;
use crate::shard::{LOOKUP_ATTEMPTS_MAX, Shard, delivery};
use crate::types::{Configure, Depth, Popped, Reply, ShardOp, Tier};
use queen_types::{DEADLINE_RESOLUTION_MS, MonoTime, RequestError, RequestId, TenantId, limits};

impl Shard {
    /// Declares a queue or replaces its options, keeping its messages.
    pub(crate) fn configure(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        configure: &Configure<'_>,
    ) -> Result<Option<Reply>, RequestError> {
        let name = configure.queue.as_str();
        // A persisted declaration must be applied even if the tenant is now over its queue quota.
        let reservation =
            configure.stored.then(|| self.store.registry.reserve_stored_queue(tenant, name));
        let _reservation = reservation.transpose()?;
        for _ in 0..LOOKUP_ATTEMPTS_MAX {
            // The catalog has checked the condition of a stored declaration.
            let queue = if configure.must_exist && !configure.stored {
                let found = self.find_listed_queue(event, tenant, name);
                found.ok_or_else(|| RequestError::QueueNotFound { queue: name.into() })?
            } else {
                self.find_or_create_queue(event, tenant, name)?
            };
            let shared = Arc::clone(&self.store.queues[queue].shared);
            let declared = self.store.registry.declare(&shared, &configure.options);
            let Some(effective) = declared else {
                continue;
            };
            shared.renew(event.now);
            self.reload_options(event, queue);
            let reply = Reply::Configured { effective, durable: configure.stored };
            return Ok(self.broadcast_op(event, request_id, &shared, &ShardOp::Configure, reply));
        }
        Err(Shard::REMOVED_REPEATEDLY)
    }

    /// Applies the registry's current options to the local rings, deadlines and open windows.
    pub(crate) fn reload_options(&mut self, event: &mut Event<'_>, queue: QueueId) {
        let local = &self.store.queues[queue];
        let before = local.options;
        let (version, after) = options_of(&local.shared);
        if let Some(ttl_ms) = before.ttl_ms
            && after.ttl_ms != before.ttl_ms
        {
            // Expire under the old TTL first, so that a longer TTL cannot revive messages.
            let next_tick_us = event.now.ttl_deadline(DEADLINE_RESOLUTION_MS).as_us();
            let cutoff =
                MonoTime::from_us(next_tick_us.saturating_sub(ttl_ms * 1_000)).min(event.now);
            let mut steps = limits::EXPIRE_STEP_MAX;
            for ring in self.store.rings_to_update_now(queue) {
                if delivery::refresh_ring_within(&mut self.store, event, ring, &mut steps)
                    == Progress::OutOfSteps
                {
                    self.store.rings[ring].keep_expired(cutoff);
                }
            }
            let local = &mut self.store.queues[queue];
            if local.is_sweeping {
                local.expired_before = local.expired_before.max(cutoff);
            }
        }
        let local = &mut self.store.queues[queue];
        local.config_version = version;
        local.options = after;
        local.version += 1;
        if after.policy != before.policy {
            local.by_age_version = local.version;
        }
        if after.ttl_ms != before.ttl_ms {
            self.refresh_rings(event, queue);
        }
        self.store.sync_rings(event.now, queue);
        self.store.update_unused_timer(event.now, queue);
        self.store.publish_oldest(queue);
        // Always republish: pops may have parked under intermediate options that this shard never
        // saw.
        self.store.republish_ready_bits(queue);
        if after.window_buffer != before.window_buffer {
            delivery::reopen_windows(&mut self.store, event, queue);
        }
    }

    /// Drops all messages, leases and redeliveries, and moves every cursor to the tail.
    pub(crate) fn reset(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        name: &str,
    ) -> Option<Reply> {
        let Some(queue) = self.find_queue(event, tenant, name) else {
            return Some(Reply::Reset { dropped: 0 });
        };
        let shared = Arc::clone(&self.store.queues[queue].shared);
        shared.touch(event.now);
        if shared.is_attached() {
            event.notify(QueueEvent::Reset(self.store.queues[queue].queue_ref()));
        }
        for group in self.store.queues[queue].wildcard_groups.clone() {
            self.store.set_gap(RingSelector { queue, ring: None, group });
        }
        let dropped = self.store.reset_rings(event.now, queue);
        let reply = Reply::Reset { dropped };
        self.broadcast_op(event, request_id, &shared, &ShardOp::Reset, reply)
    }

    /// Deletes a queue. Its parked pops move to a new implicit queue with the same name.
    pub(crate) fn delete(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        name: &str,
    ) -> Option<Reply> {
        let not_found = Reply::Deleted { deleted: false, declared: false };
        let Some(queue) = self.find_listed_queue(event, tenant, name) else {
            return Some(not_found);
        };
        let shared = Arc::clone(&self.store.queues[queue].shared);
        let declared = shared.configuration().tier == Tier::Declared;
        let deleted = self.store.registry.delete(&shared);
        self.discard_dead_queue(event, queue);
        if !deleted {
            // Another thread collected the queue, or replaced it because it moved.
            return self.delete(event, request_id, tenant, name);
        }
        let reply = Reply::Deleted { deleted: true, declared };
        self.broadcast_op(event, request_id, &shared, &ShardOp::Delete, reply)
    }

    /// Does a bounded amount of expiry on a queue's rings, and schedules the rest.
    fn refresh_rings(&mut self, event: &mut Event<'_>, queue: QueueId) {
        let mut steps = limits::EXPIRE_STEP_MAX;
        for ring in self.store.rings_to_update_now(queue) {
            delivery::refresh_ring_within(&mut self.store, event, ring, &mut steps);
            self.store.review_cursors(event.now, ring);
            self.store.arm_ring(event.now, ring);
        }
    }

    /// Parks a pop of a deleted queue on a new queue with the same name, keeping its position and
    /// deadline. If the queue has moved to another broker, the pop returns without messages.
    pub(crate) fn repark(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
        parked: DetachedWaiter,
    ) {
        let DetachedWaiter { waiter_id, waiter, group, partition } = parked;
        if !self.store.registry.owns(tenant, name) {
            let reply =
                Reply::Popped(Popped { gap: waiter.gaps, ..self.store.empty_pop(tenant, name) });
            event.reply(waiter.request_id, reply);
            return;
        }
        let mut failure = Shard::REMOVED_REPEATEDLY;
        for _ in 0..LOOKUP_ATTEMPTS_MAX {
            let selector =
                match self.resolve(event, tenant, name, group.name(), partition.as_deref()) {
                    Ok(selector) => selector,
                    Err(err) => {
                        failure = err;
                        break;
                    }
                };
            self.store.queues[selector.queue].groups[selector.group]
                .shared
                .raise_mode(group.mode());
            let waiter = Waiter { selector, wake_at: None, ..waiter };
            if self.store.park(event.now, waiter_id, waiter).is_ok() {
                self.wake_reparked(event, selector, waiter_id);
                return;
            }
        }
        let reply = Reply::Rejected(failure);
        event.reply(waiter.request_id, reply);
    }

    /// Wakes a pop that was just re-parked: other cores may already have pushed to the new queue.
    fn wake_reparked(
        &mut self,
        event: &mut Event<'_>,
        selector: RingSelector,
        waiter_id: WaiterId,
    ) {
        let windowed = self.store.queues[selector.queue].has_window();
        let ready_mask = self.store.ready_remote_shards(selector);
        if !windowed && ready_mask != 0 {
            delivery::resume_across_shards(&mut self.store, event, waiter_id, ready_mask, None);
        } else {
            delivery::wake_selected(&mut self.store, event, selector);
        }
    }

    /// Reports a queue's backlog. Does not count as activity for idle collection.
    pub(crate) fn depth(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        name: &str,
        group_filter: Option<&str>,
    ) -> Result<Option<Reply>, RequestError> {
        let Some(queue) = self.find_listed_queue(event, tenant, name) else {
            return Err(RequestError::QueueNotFound { queue: name.into() });
        };
        let charge = self.store.reserve_depth(request_id.peer(), queue)?;
        let depth = Depth { charge, ..self.local_depth(event, queue, group_filter) };
        let shared = Arc::clone(&self.store.queues[queue].shared);
        let op = ShardOp::Depth { group: group_filter.map(Arc::from), cancel_at: Arc::default() };
        let reply = Reply::Depth(Box::new(depth));
        Ok(self.broadcast_op(event, request_id, &shared, &op, reply))
    }

    /// Returns the backlog of the local partitions together with the queue-wide counters. It is
    /// empty if a sweep will measure it.
    fn local_depth(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        group_filter: Option<&str>,
    ) -> Depth {
        let mut scan = DepthScan::new(group_filter);
        let mut steps = limits::EXPIRE_STEP_MAX;
        for ring in self.store.rings_to_update_now(queue) {
            delivery::refresh_ring_within(&mut self.store, event, ring, &mut steps);
            self.store.wake_cursors(ring);
        }
        if !self.store.queues[queue].is_sweeping {
            for ring in self.store.queues[queue].partitions.rings() {
                scan.add(&self.store.queues[queue], &self.store.rings[ring]);
            }
        }
        scan.finish(&self.store.queues[queue])
    }
}
