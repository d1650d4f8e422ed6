//! Fails the requests that no consumer will receive. A *request* is a message with a [`Call`].
//!
//! | Cause | Error | Noticed by |
//! |---|---|---|
//! | The queue has no live consumer | `NoResponders` | The push, or later the ring's deadline |
//! | The queue has moved | `OwnerMoved` | The push, the freeing of the ring, or a requeue |
//! | The broker is stopping | `OwnerMoved` | The push, [`Shard::return_requests`], or the ring's deadline |
//!
//! A stored request fails only through [`StoredCall::try_fail`], and only when it can no longer be
//! delivered. The event loop takes the failures from [`Shard::next_failed_call`].
//!
//! A published request needs a broadcast worker. It is stored without its call, and so can fail
//! only at the push.

use std::collections::VecDeque;
use std::sync::Arc;

use super::event::Event;
use super::keys::{QueueId, RingId};
use super::partition::Progress;
use super::{Effect, Shard};
use crate::registry::CONSUMER_GRACE_MS;
use crate::types::{Call, CallFailure, FailedCall, QueueRef, StoredCall};
use queen_types::{DEADLINE_RESOLUTION_MS, MonoTime, RequestError, TenantId};

/// The failures that have not been sent to their callers yet.
#[derive(Debug, Default)]
pub(super) struct FailedCalls {
    pending: VecDeque<FailedCall>,
    /// The broker is stopping, so every request fails.
    is_returning_all: bool,
}

impl FailedCalls {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Fails those requests of a departed queue that no consumer has received.
    pub(super) fn add_moved(
        &mut self,
        queue: &QueueRef,
        calls: impl IntoIterator<Item = Arc<StoredCall>>,
    ) {
        for stored in calls.into_iter().filter(|stored| stored.try_fail()) {
            self.add(queue, &stored.call, RequestError::OwnerMoved);
        }
    }

    fn add(&mut self, queue: &QueueRef, call: &Call, error: RequestError) {
        let failure = CallFailure { id: call.id.clone(), queue: Arc::clone(&queue.name), error };
        self.pending.push_back(FailedCall { tenant: queue.tenant, address: call.address, failure });
    }
}

impl Shard {
    /// Takes the oldest failure, which must be sent to its reply address.
    pub fn next_failed_call(&mut self) -> Option<FailedCall> {
        let pending = &mut self.failed_calls.pending;
        if pending.is_empty() {
            pending.shrink_to_fit();
        }
        pending.pop_front()
    }

    /// Fails every request that no consumer has received, and all that are pushed or requeued later.
    pub fn return_requests(&mut self, now: MonoTime, effects: &mut Vec<Effect>) {
        let event = &mut Event::new(now, effects);
        self.failed_calls.is_returning_all = true;
        let with_calls = self.rings.iter().filter(|(_, ring)| ring.slots.calls.is_some());
        for ring in Vec::from_iter(with_calls.map(|(key, _)| key)) {
            self.rings[ring].slots.check_calls_again_from(0);
            let mut steps = usize::MAX;
            self.fail_requests(now, ring, &mut steps);
            self.arm_ring(now, ring);
        }
        self.finish_event(event);
    }

    /// Checks that a request may be stored. `queue` is `None` if it does not exist.
    #[inline(never)]
    pub(super) fn admit_request(
        &self,
        now: MonoTime,
        tenant: TenantId,
        name: &str,
        queue: Option<QueueId>,
        call: &Call,
        is_publish: bool,
    ) -> Result<(), RequestError> {
        if self.failed_calls.is_returning_all || self.has_moved(tenant, name) {
            return Err(RequestError::OwnerMoved);
        }
        let is_admitted = if is_publish {
            queue.is_some_and(|queue| self.queues[queue].responders() > 0)
        } else {
            call.waits_for_responder || self.consumers_live_until(queue) > now
        };
        if !is_admitted {
            return Err(RequestError::NoResponders { queue: name.into() });
        }
        Ok(())
    }

    /// Whether a queue belongs to another broker. If not, a later move wipes the queue that was
    /// looked up before this call.
    pub(super) fn has_moved(&self, tenant: TenantId, name: &str) -> bool {
        self.registry.has_peers() && !self.registry.owns(tenant, name)
    }

    /// When [`Shard::fail_requests`] must next run for a ring of this queue.
    #[inline(never)]
    pub(super) fn next_request_check(&self, now: MonoTime, queue: QueueId) -> MonoTime {
        if self.failed_calls.is_returning_all {
            return now;
        }
        match self.consumers_live_until(Some(queue)) {
            // The earliest end of the period, if the last consumer left now.
            MonoTime::NEVER => {
                let lease_ms = self.queues[queue].options.lease_ms;
                now.after_ms(lease_ms.clamp(DEADLINE_RESOLUTION_MS, CONSUMER_GRACE_MS))
            }
            end => end.max(now),
        }
    }

    /// Removes and fails the undelivered requests of a ring, unless they may still find a consumer.
    pub(super) fn fail_requests(
        &mut self,
        now: MonoTime,
        ring: RingId,
        steps: &mut usize,
    ) -> Progress {
        let queue = self.rings[ring].queue;
        let is_returning_all = self.failed_calls.is_returning_all;
        if !is_returning_all && self.consumers_live_until(Some(queue)) > now {
            return Progress::Finished;
        }
        let removed = self.with_ring(ring, |ring, changes| {
            ring.remove_requests(is_returning_all, steps, changes)
        });
        if !is_returning_all {
            self.traffic_mut(now, queue).rejected += removed.value.len() as u64;
        }
        let queue = self.queues[queue].queue_ref();
        let error = if is_returning_all {
            RequestError::OwnerMoved
        } else {
            RequestError::NoResponders { queue: Arc::clone(&queue.name) }
        };
        for stored in removed.value {
            self.failed_calls.add(&queue, &stored.call, error.clone());
        }
        if *steps == 0 { Progress::OutOfSteps } else { Progress::Finished }
    }

    fn consumers_live_until(&self, queue: Option<QueueId>) -> MonoTime {
        let own = queue.map(|queue| self.queues[queue].shared.consumers_live_until());
        self.registry.consumers_expected_until().max(own.unwrap_or(MonoTime::ZERO))
    }
}

#[cfg(test)]
#[path = "requests_test.rs"]
mod tests;
