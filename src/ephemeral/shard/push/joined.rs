//! Stores [`JoinedPushes`](crate::types::JoinedPushes) as one batch, if each would have the same
//! result by itself.
//!
//! Otherwise the first is executed alone, and the question is asked again for the rest. So the first
//! pushes create the queue or serve its waiting pops, and only those that do not fit are rejected.

use super::PushOutcome;
use super::capacity::CapacityRequest;
use crate::shard::event::Event;
use crate::shard::{Shard, lookup};
use crate::types::{Policy, Push, Reply};
use queen_types::{DEADLINE_RESOLUTION_MS, RequestId, TenantId};

impl Shard {
    /// Sends the replies to `request_id` and its followers itself, unless they are deferred.
    pub(super) fn push_joined(
        &mut self,
        event: &mut Event<'_>,
        mut request_id: RequestId,
        tenant: TenantId,
        push: &mut Push<'_>,
    ) {
        let messages_each = push.payloads.len() / request_id.requests();
        while request_id.followers > 0 {
            if self.try_store_together(event, request_id, tenant, push) {
                return;
            }
            let mut first = Push {
                queue: push.queue.clone(),
                partition: push.partition.clone(),
                payloads: push.payloads.take_first(messages_each),
                ttls_ms: Vec::new(),
            };
            self.push_and_reply(event, request_id.nth(0), tenant, &mut first);
            request_id = RequestId { followers: request_id.followers - 1, ..request_id.nth(1) };
        }
        self.push_and_reply(event, request_id, tenant, push);
    }

    fn push_and_reply(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        push: &mut Push<'_>,
    ) {
        // Each push may wake as many pops as in an event of its own.
        event.refill_pop_steps();
        let result = self.push(event, request_id, tenant, push);
        if let Some(reply) = result.unwrap_or_else(|err| Some(Reply::Rejected(err))) {
            event.reply(request_id, reply);
        }
    }

    /// Returns `false` if it has stored nothing.
    fn try_store_together(
        &mut self,
        event: &mut Event<'_>,
        request_id: RequestId,
        tenant: TenantId,
        push: &mut Push<'_>,
    ) -> bool {
        let mut needed = CapacityRequest::new(push, self.blocked.next_token());
        if !self.is_like_a_batch(event, tenant, push.queue.as_str(), &needed) {
            return false;
        }
        match self.push_once(event, request_id, tenant, push, &mut needed) {
            Ok(Some(PushOutcome::Stored(pushed))) => event.reply(request_id, Reply::Pushed(pushed)),
            Ok(Some(PushOutcome::AwaitsEviction)) => {}
            Ok(Some(PushOutcome::Blocked) | None) | Err(_) => return false,
        }
        true
    }

    /// Whether no client could distinguish a batch from its pushes, because it fits and no pop waits.
    fn is_like_a_batch(
        &mut self,
        event: &mut Event<'_>,
        tenant: TenantId,
        name: &str,
        needed: &CapacityRequest,
    ) -> bool {
        let Some(queue) = lookup::find_promoted_queue(&mut self.store, event, tenant, name) else {
            return false;
        };
        let options = self.store.options(queue);
        let fits = match options.policy {
            Policy::Reject => self.store.fits_queue(queue, needed.amount()),
            Policy::DropOldest => {
                needed.messages <= options.max_length && needed.bytes <= options.max_bytes
            }
        };
        fits && self.store.check_budgets(queue, needed.bytes).is_ok()
            && self.store.queues[queue].shared.waiters() == 0
            && options.ttl_ms.is_none_or(|ttl_ms| ttl_ms >= DEADLINE_RESOLUTION_MS)
            && self.blocked.token(tenant, name).is_none()
    }
}
