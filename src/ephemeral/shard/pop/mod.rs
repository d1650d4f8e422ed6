//! The pop command: resolves the queue, consumer group and ring (partition), then takes messages.
//!
//! `Shard::apply` calls [`Shard::pop`]. If there are no messages, the pop may be *parked* to wait
//! for some (see `store::parking`). A *wildcard* pop names no partition, and may be sent to other shards
//! (see `delivery::cross_shard`).

mod ack;
mod cancel;
mod cross_shard_pop;

use crate::registry::{Hold, PopMode};
use crate::shard::delivery::cross_shard::Requester;
use crate::shard::event::Event;
use crate::shard::keys::RingSelector;
use crate::shard::lookup::{LOOKUP_ATTEMPTS_MAX, REMOVED_REPEATEDLY};
use crate::shard::partition::TakeParams;
use crate::shard::queue::LocalQueue;
use crate::shard::store::overhead::WAITER_BYTES;
use crate::shard::store::waiters::Waiter;
use crate::shard::{Shard, delivery, lookup};
use crate::types::{Deliveries, Pop, Popped, Reply};
use queen_types::{RequestError, RequestId, TenantId};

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
            let selector =
                lookup::resolve(&mut self.store, event, tenant, queue, group, partition)?;
            match self.pop_from(event, request_id, selector, pop) {
                PopAttempt::Done(reply) => return Ok(Some(reply)),
                PopAttempt::Deferred => return Ok(None),
                PopAttempt::Removed => {}
            }
        }
        Err(REMOVED_REPEATEDLY)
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
            delivery::refresh_ring(&mut self.store, event, ring);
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
            let popped = self.store.popped(selector, take, Deliveries::default());
            return PopAttempt::Done(Reply::Popped(popped));
        }
        let wait_ms = pop.wait_ms.unwrap_or(0);
        let windowed = pop.wait_ms.is_some() && self.store.queues[selector.queue].has_window();
        if !windowed {
            let ready_mask = self.store.ready_lists().ready_remote_shards(selector);
            if ready_mask != 0 {
                let requester = Requester { request_id, waits: wait_ms > 0, first: None };
                let reply = delivery::start_cross_shard_pop(
                    &mut self.store,
                    event,
                    selector,
                    take,
                    ready_mask,
                    requester,
                );
                return reply.map_or(PopAttempt::Deferred, PopAttempt::Done);
            }
            let messages = delivery::take_batch(&mut self.store, event, selector, take, None);
            if messages.is_empty() && event.response_size.is_full {
                let err = self.store.no_room_error(selector.queue, take.auto_ack);
                return PopAttempt::Done(Reply::Rejected(err));
            }
            let is_over = wait_ms == 0 && !delivery::is_interrupted(&self.store, event, selector);
            if is_over || !messages.is_empty() {
                let has_messages = !messages.is_empty();
                self.store.traffic().record_poller(
                    event.now,
                    selector.queue,
                    request_id,
                    take,
                    has_messages,
                );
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
        delivery::retry_if_interrupted(&mut self.store, event, waiter_id);
        if windowed {
            delivery::wake_if_windowed(&mut self.store, event, selector);
            return PopAttempt::Deferred;
        }
        let ready_mask = self.store.ready_lists().ready_remote_shards(selector);
        if ready_mask != 0 {
            // Another shard became ready before it could observe this waiter, so it will not notify
            // us.
            delivery::resume_across_shards(&mut self.store, event, waiter_id, ready_mask, None);
        }
        PopAttempt::Deferred
    }

    /// Gives a wildcard pop a gap if its group has dormant cursors, and has all shards wake them.
    fn assume_dormant_losses(&mut self, event: &mut Event<'_>, selector: RingSelector) {
        let losses = &self.store.queues[selector.queue].groups[selector.group].shared.losses;
        if losses.take_incomplete() {
            losses.set_gap();
            lookup::review_everywhere(&mut self.store, event, selector.queue);
        }
    }

    /// Builds an empty pop reply. The queue does not need to exist.
    pub fn empty_pop(&self, tenant: TenantId, queue: &str) -> Popped {
        self.store.empty_pop(tenant, queue)
    }
}
