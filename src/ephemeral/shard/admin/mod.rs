//! Administrative commands: configure, reset, delete and depth.
//!
//! `Shard::apply` calls these handlers on the queue's home shard, which coordinates them. They return
//! `None` if the reply has to wait for other shards (see `whole_queue`). If a queue has many rings
//! (partitions), they are visited later by a `sweep`.

mod attachments;
mod group_deletion;
pub(super) mod policies;
mod sweep;
mod unused;
pub(super) mod whole_queue;

use std::sync::Arc;

use crate::shard::event::{Event, QueueEvent};
use crate::shard::keys::{QueueId, RingSelector};
use crate::shard::lookup::{LOOKUP_ATTEMPTS_MAX, REMOVED_REPEATEDLY};
use crate::shard::queue::depth::DepthScan;
use crate::shard::{Shard, delivery, lookup};
use crate::types::{Configure, Depth, Reply, ShardOp, Tier};
use queen_types::{RequestError, RequestId, TenantId, limits};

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
                let found = lookup::find_listed_queue(&mut self.store, event, tenant, name);
                found.ok_or_else(|| RequestError::QueueNotFound { queue: name.into() })?
            } else {
                lookup::find_or_create_queue(&mut self.store, event, tenant, name)?
            };
            let shared = Arc::clone(&self.store.queues[queue].shared);
            let declared = self.store.registry.declare(&shared, &configure.options);
            let Some(effective) = declared else {
                continue;
            };
            shared.renew(event.now);
            lookup::reload_options(&mut self.store, event, queue);
            let reply = Reply::Configured { effective, durable: configure.stored };
            return Ok(self.broadcast_op(event, request_id, &shared, &ShardOp::Configure, reply));
        }
        Err(REMOVED_REPEATEDLY)
    }

    /// Drops all messages, leases and redeliveries, and moves every cursor to the tail.
    pub(crate) fn reset(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        name: &str,
    ) -> Option<Reply> {
        let Some(queue) = lookup::find_queue(&mut self.store, event, tenant, name) else {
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
        let Some(queue) = lookup::find_listed_queue(&mut self.store, event, tenant, name) else {
            return Some(not_found);
        };
        let shared = Arc::clone(&self.store.queues[queue].shared);
        let declared = shared.configuration().tier == Tier::Declared;
        let deleted = self.store.registry.delete(&shared);
        lookup::discard_dead_queue(&mut self.store, event, queue);
        if !deleted {
            // Another thread collected the queue, or replaced it because it moved.
            return self.delete(event, request_id, tenant, name);
        }
        let reply = Reply::Deleted { deleted: true, declared };
        self.broadcast_op(event, request_id, &shared, &ShardOp::Delete, reply)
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
        let Some(queue) = lookup::find_listed_queue(&mut self.store, event, tenant, name) else {
            return Err(RequestError::QueueNotFound { queue: name.into() });
        };
        let charge =
            self.store.responses.reserve_depth(request_id.peer(), &self.store.queues[queue])?;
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
