//! The reply addresses of one core. A push to such an address is not stored: it becomes a
//! [`Completion`] for the client that owns the address. `submit` and `receive` call this.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hashbrown::HashMap;

use super::frame::Frame;
use super::{Completion, Response, ShardCore};
use queen_ephemeral::types::{FailedCall, Push, Pushed, Reply};
use queen_types::{
    BufferBudget, MonoTime, RESPONSE_BUDGET_FULL, ReplyAddress, RequestError, RequestId, TenantId,
    limits,
};

const TOO_MANY_REPLIES: RequestError =
    RequestError::Overloaded { text: "the caller has not read its earlier replies; retry shortly" };

/// The open addresses.
#[derive(Debug, Default)]
pub(crate) struct ReplyAddresses {
    by_secret: HashMap<u128, Recipient>,
    /// The total number of messages passed to recipients.
    pub(super) delivered: u64,
}

/// The owner of a reply address.
#[derive(Debug)]
pub(crate) struct Recipient {
    pub(crate) tenant: TenantId,
    /// Receives the completions.
    pub(crate) request_id: RequestId,
    /// The bytes that wait to be written to the client. Only this core uses the count.
    pub(crate) unsent_bytes: Arc<AtomicUsize>,
    pub(crate) budget: BufferBudget,
}

impl ReplyAddresses {
    pub(crate) fn open(&mut self, address: ReplyAddress, recipient: Recipient) {
        self.by_secret.insert(address.secret, recipient);
    }

    pub(crate) fn close(&mut self, address: ReplyAddress) {
        self.by_secret.remove(&address.secret);
    }

    fn find(&self, tenant: TenantId, address: ReplyAddress) -> Option<&Recipient> {
        self.by_secret.get(&address.secret).filter(|recipient| recipient.tenant == tenant)
    }

    /// Moves the payloads of `push` into a completion, unless the address has ended.
    pub(super) fn deliver(
        &mut self,
        tenant: TenantId,
        address: ReplyAddress,
        push: &mut Push<'_>,
        completions: &mut VecDeque<Completion>,
    ) -> Reply {
        let count = push.payloads.len() as u32;
        let Some(recipient) = self.find(tenant, address) else {
            return Reply::Pushed(Pushed { discarded: count, ..Pushed::without_ttl(count) });
        };
        let bytes: usize = push.payloads.iter().map(|payload| payload.len()).sum();
        let unsent_bytes = recipient.unsent_bytes.load(Ordering::Relaxed);
        if unsent_bytes > 0 && unsent_bytes + bytes > limits::UNSENT_REPLY_BYTES_MAX {
            return Reply::Rejected(TOO_MANY_REPLIES);
        }
        if !recipient.budget.for_tenant(tenant).allows(unsent_bytes + bytes) {
            return Reply::Rejected(RESPONSE_BUDGET_FULL);
        }
        recipient.unsent_bytes.store(unsent_bytes + bytes, Ordering::Relaxed);
        let response = Response::Replies(std::mem::take(&mut push.payloads));
        completions.push_back(Completion { request_id: recipient.request_id, response });
        self.delivered += u64::from(count);
        Reply::Pushed(Pushed::without_ttl(count))
    }
}

impl ShardCore {
    /// See [`Shard::return_requests`](queen_ephemeral::shard::Shard::return_requests).
    pub(crate) fn return_requests(&mut self, now: MonoTime) {
        self.run(|shard, effects| shard.return_requests(now, effects));
    }

    /// Takes a failure from the shard. Its reply address may be on any broker.
    pub(crate) fn next_failed_call(&mut self) -> Option<FailedCall> {
        self.shard.next_failed_call()
    }

    /// Passes a failure to the owner of a reply address on this broker, unless that has ended.
    pub(crate) fn fail_call(&mut self, failed: Box<FailedCall>) {
        let shard = failed.address.shard;
        if shard != self.core && shard < self.shards {
            // Not subject to backpressure, because nothing would retry it.
            self.mesh.send(shard, Frame::CallFailed(failed));
        } else if let Some(recipient) = self.reply_addresses.find(failed.tenant, failed.address) {
            let response = Response::CallFailed(Box::new(failed.failure));
            self.completions.push_back(Completion { request_id: recipient.request_id, response });
        }
    }
}
