//! Capacity reservation and eviction for pushes.
//!
//! `push` calls [`Shard::reserve`], and stores the messages if that succeeds.
//!
//! A push must fit the queue's `maxLength` and `maxBytes`, and the byte *budgets* of the tenant and
//! the broker. A full queue first removes expired messages and abandoned cursors, then
//! applies its overflow policy.
//!
//! `dropOldest` evicts in push order across all partitions. Each shard publishes the push time of
//! its oldest message. If the oldest is on another shard, the push sends that shard an eviction
//! request and blocks (see `blocked_pushes`).

use crate::registry::QueueRemoved;
use crate::shard::Shard;
use crate::shard::event::Event;
use crate::shard::keys::{QueueId, RingId};
use crate::shard::partition::Progress;
use crate::shard::queue::lifecycle::RingOutcome;
use crate::types::{EffectiveOptions, EvictRequest, Policy, Push, ShardMessage};
use queen_types::limits::EXPIRE_STEP_MAX;
use queen_types::{MonoTime, RequestError, TenantId};

/// The capacity that a push needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CapacityRequest {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    /// Correlates eviction replies with the push if it blocks.
    pub(crate) token: u64,
    /// Whether the tenant and broker budgets have been charged. This precedes any eviction, and the
    /// charge is kept while the push is blocked.
    pub(crate) budgets_reserved: bool,
    /// Remaining work for the current attempt. Expiring or evicting a message costs at least 1.
    pub(crate) steps: usize,
    /// The last attempt ran out of steps because other pushes of its event had used some, or
    /// has to wait for abandoned queues to be freed.
    pub(crate) is_postponed: bool,
    /// The lowest length of the queue while the push was blocked. A decrease counts as progress,
    /// and extends the timeout.
    pub(crate) queue_length: u64,
    /// How often the push has been postponed because memory was being freed.
    pub(crate) memory_waits: u16,
}

impl CapacityRequest {
    pub(crate) fn new(push: &Push<'_>, token: u64) -> CapacityRequest {
        CapacityRequest {
            messages: push.payloads.len() as u64,
            bytes: push.payloads.iter().map(|payload| payload.len() as u64).sum(),
            token,
            budgets_reserved: false,
            steps: 0,
            is_postponed: false,
            queue_length: u64::MAX,
            memory_waits: 0,
        }
    }

    /// Has the push retried soon, without counting the attempt.
    pub(crate) fn postpone(&mut self) {
        self.steps = 0;
        self.is_postponed = true;
    }
}

/// A push may expire or evict as many messages as it contains. The pushes of one event share this
/// many additional removals.
const EXTRA_REMOVAL_STEPS: usize = EXPIRE_STEP_MAX / 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReserveOutcome {
    Reserved,
    /// Another shard must first evict messages or finish storing a push, or the steps ran out.
    Blocked,
    QueueRemoved,
}

impl Shard {
    /// Returned when a queue is removed concurrently on every lookup attempt.
    pub(crate) const REMOVED_REPEATEDLY: RequestError = RequestError::Overloaded {
        text: "the queue was deleted repeatedly during the request; retry shortly",
    };

    /// Rejects a push that would not fit even if the queue were empty.
    #[inline]
    pub(crate) fn check_fits_empty(
        &self,
        queue: Option<QueueId>,
        name: &str,
        count: u64,
        bytes: u64,
    ) -> Result<(), RequestError> {
        let options = match queue {
            Some(queue) => self.options(queue),
            None => self.registry.implicit_options(),
        };
        options.check_fits_empty(name, count, bytes)
    }

    pub(crate) fn options(&self, queue: QueueId) -> &EffectiveOptions {
        &self.queues[queue].options
    }

    /// Reserves capacity in the queue, then in the tenant and broker budgets. Eviction starts only
    /// after both budgets are reserved, so a push that they reject evicts nothing.
    pub(crate) fn reserve(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        needed: &mut CapacityRequest,
    ) -> Result<ReserveOutcome, RequestError> {
        let used = self.push_steps.at(event.now).extra_removals;
        let extra = EXTRA_REMOVAL_STEPS - used;
        needed.steps = needed.messages as usize + extra;
        let outcome = self.reserve_within_steps(event, queue, needed);
        self.push_steps.extra_removals += extra.saturating_sub(needed.steps);
        needed.is_postponed = needed.steps == 0 && used > 0;
        outcome
    }

    fn reserve_within_steps(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        needed: &mut CapacityRequest,
    ) -> Result<ReserveOutcome, RequestError> {
        if !needed.budgets_reserved && self.check_budgets(queue, needed.bytes).is_err() {
            if self.reclaim_expired(event, queue, needed) {
                return Ok(ReserveOutcome::Blocked);
            }
            self.reject_early(queue, needed)?;
        }
        let Ok(mut queue_reserved) = self.reserve_in_queue(queue, needed) else {
            return Ok(ReserveOutcome::QueueRemoved);
        };
        if !queue_reserved {
            if self.reclaim_expired(event, queue, needed) {
                return Ok(ReserveOutcome::Blocked);
            }
            let Ok(reserved) = self.reserve_in_queue(queue, needed) else {
                return Ok(ReserveOutcome::QueueRemoved);
            };
            queue_reserved = reserved;
        }
        if !queue_reserved {
            self.check_may_evict(queue, needed)?;
        }
        if !needed.budgets_reserved
            && let Err(err) = self.reserve_budgets(queue, needed.bytes)
        {
            if queue_reserved {
                self.queues[queue].shared.release(needed.messages, needed.bytes);
            }
            return Err(err);
        }
        needed.budgets_reserved = true;
        if queue_reserved {
            return Ok(ReserveOutcome::Reserved);
        }
        Ok(self.evict_until_fits(event, queue, needed))
    }

    /// Removes expired messages, which must not cause a rejection or an eviction. Returns `true` if
    /// the push has to wait for another shard to do the same, or for more steps.
    fn reclaim_expired(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        needed: &mut CapacityRequest,
    ) -> bool {
        let fits =
            self.expire_until_fits(event, queue, needed.messages, needed.bytes, &mut needed.steps);
        if !fits && needed.steps == 0 {
            return true;
        }
        let remote = self.queues[queue].shared.expired_elsewhere(self.settings.shard, event.now);
        let Some(shard) = remote.filter(|_| !fits) else {
            return false;
        };
        self.request_eviction(event, queue, shard, needed);
        true
    }

    /// Rejects a push that exceeds a budget before it reserves queue capacity. Even a brief
    /// reservation could cause a concurrent push to be rejected.
    fn reject_early(&self, queue: QueueId, needed: &CapacityRequest) -> Result<(), RequestError> {
        let Err(err) = self.check_budgets(queue, needed.bytes) else {
            return Ok(());
        };
        if !self.fits_queue(queue, needed.messages, needed.bytes) {
            self.check_may_evict(queue, needed)?;
        }
        Err(err)
    }

    /// Rejects a push to a full queue unless eviction can make room for it.
    fn check_may_evict(
        &self,
        queue: QueueId,
        needed: &CapacityRequest,
    ) -> Result<(), RequestError> {
        let shared = &self.queues[queue].shared;
        let options = self.options(queue);
        match options.policy {
            Policy::DropOldest => {
                options.check_fits_empty(shared.name(), needed.messages, needed.bytes)
            }
            Policy::Reject => Err(shared.full_error(options, shared.bytes() + needed.bytes)),
        }
    }

    /// Releases any tenant and broker bytes reserved for a rejected push.
    pub(crate) fn release_budgets(&mut self, tenant: TenantId, needed: CapacityRequest) {
        if needed.budgets_reserved {
            let tenant = self.tenants.get(&self.registry, tenant);
            let tenant = tenant.expect("a tenant with reserved bytes stays registered");
            tenant.budget().release(needed.bytes);
            self.registry.broker().release(needed.bytes);
        }
    }

    /// Evicts local messages until the push fits or the oldest message is on another shard.
    fn evict_until_fits(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        needed: &mut CapacityRequest,
    ) -> ReserveOutcome {
        if !self.queues[queue].is_indexed_by_age() {
            // The sweep may yet find older messages, or free those that a reset has dropped.
            return ReserveOutcome::Blocked;
        }
        while needed.steps > 0 {
            let local = self.queues[queue].oldest();
            match (local, self.oldest_elsewhere(queue)) {
                (local, Some((shard, pushed_at)))
                    if local.is_none_or(|(oldest, _)| oldest > pushed_at) =>
                {
                    self.publish_oldest(queue);
                    self.request_eviction(event, queue, shard, needed);
                    return ReserveOutcome::Blocked;
                }
                (Some((_, ring)), _) => self.evict_oldest(event.now, ring, &mut needed.steps),
                (None, _) => {
                    // Concurrent pushes have reserved the capacity but not stored their messages
                    // yet.
                    assert!(self.settings.shards > 1, "queue is full but has nothing to evict");
                    return ReserveOutcome::Blocked;
                }
            }
            match self.reserve_in_queue(queue, needed) {
                Ok(true) => return ReserveOutcome::Reserved,
                Ok(false) => {}
                Err(QueueRemoved) => return ReserveOutcome::QueueRemoved,
            }
        }
        self.publish_oldest(queue);
        ReserveOutcome::Blocked
    }

    /// Evicts one message, and schedules shrinking if that empties the ring.
    fn evict_oldest(&mut self, now: MonoTime, ring: RingId, steps: &mut usize) {
        let RingOutcome { value: live, .. } = self.with_ring(ring, |ring, changes| {
            *steps = steps.saturating_sub(ring.removal_steps());
            ring.evict_oldest(changes);
            ring.slots.live()
        });
        if live == 0 {
            self.arm_shrinking(now, ring);
        }
    }

    fn oldest_elsewhere(&self, queue: QueueId) -> Option<(u16, MonoTime)> {
        self.queues[queue].shared.oldest_elsewhere(self.settings.shard)
    }

    fn request_eviction(
        &self,
        event: &mut Event<'_>,
        queue: QueueId,
        shard: u16,
        needed: &CapacityRequest,
    ) {
        let message = ShardMessage::Evict(EvictRequest {
            queue: self.queues[queue].queue_ref(),
            token: needed.token,
            messages: needed.messages,
            bytes: needed.bytes,
            may_evict: needed.budgets_reserved,
        });
        event.send(shard, message);
    }

    /// Expires overdue messages, then evicts while the push does not fit and the oldest message is
    /// local.
    pub(crate) fn on_evict_request(
        &mut self,
        event: &mut Event<'_>,
        from: u16,
        request: &EvictRequest,
    ) {
        if let Some(queue) = self.find_generation(event, &request.queue) {
            let options = *self.options(queue);
            let mut steps = request.messages as usize + EXTRA_REMOVAL_STEPS;
            self.expire_until_fits(event, queue, request.messages, request.bytes, &mut steps);
            while steps > 0
                && request.may_evict
                && options.policy == Policy::DropOldest
                && !self.fits_queue(queue, request.messages, request.bytes)
                && let Some((oldest, ring)) = self.queues[queue].oldest()
                && self.oldest_elsewhere(queue).is_none_or(|(_, pushed_at)| oldest <= pushed_at)
            {
                self.evict_oldest(event.now, ring, &mut steps);
            }
            self.publish_oldest(queue);
        }
        let message = ShardMessage::EvictDone { token: request.token };
        event.send(from, message);
    }

    fn fits_queue(&self, queue: QueueId, messages: u64, bytes: u64) -> bool {
        let shared = &self.queues[queue].shared;
        let options = self.options(queue);
        shared.length() + messages <= options.max_length
            && shared.bytes() + bytes <= options.max_bytes
    }

    #[inline]
    fn reserve_in_queue(
        &self,
        queue: QueueId,
        needed: &CapacityRequest,
    ) -> Result<bool, QueueRemoved> {
        self.queues[queue].reserve(needed.messages, needed.bytes)
    }

    pub(crate) fn reserve_budgets(&self, queue: QueueId, bytes: u64) -> Result<(), RequestError> {
        self.registry.reserve_bytes(self.queues[queue].shared.tenant(), bytes)
    }

    fn check_budgets(&self, queue: QueueId, bytes: u64) -> Result<(), RequestError> {
        self.registry.check_bytes(self.queues[queue].shared.tenant(), bytes)
    }

    /// Expires local messages until a push fits, and returns whether it does. Visits only the rings
    /// that may have some.
    fn expire_until_fits(
        &mut self,
        event: &mut Event<'_>,
        queue: QueueId,
        messages: u64,
        bytes: u64,
        steps: &mut usize,
    ) -> bool {
        while !self.fits_queue(queue, messages, bytes) || self.check_budgets(queue, bytes).is_err()
        {
            let Some((_, ring)) = self.queues[queue]
                .by_expiry
                .first()
                .filter(|&(at, _)| at <= event.now && *steps > 0)
            else {
                return false;
            };
            if self.rings[ring].abandoned_at <= event.now {
                self.remove_abandoned_cursors(event, ring);
            }
            *steps = match self.refresh_ring_within(event, ring, steps) {
                Progress::Finished => steps.saturating_sub(1),
                Progress::OutOfSteps => 0,
            };
            self.arm_ring(event.now, ring);
        }
        true
    }

    /// Publishes the push time of the oldest local message, if the queue tracks it.
    pub(crate) fn publish_oldest(&mut self, queue: QueueId) {
        let local = &self.queues[queue];
        if local.shared.tracks_oldest() {
            let oldest = local.oldest().map(|(pushed_at, _)| pushed_at);
            local.shared.set_oldest(self.settings.shard, oldest);
        }
    }
}
