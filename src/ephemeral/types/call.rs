//! The mark that makes a message a request, and the report of a request that will not be delivered.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use queen_types::{ReplyAddress, RequestError, TenantId};

/// Identifies the call that waits for the reply to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub address: ReplyAddress,
    /// The call id, as a JSON string with its quotes.
    pub(crate) id: Box<str>,
    /// The request stays queued while its queue has no live consumer.
    pub(crate) waits_for_responder: bool,
}

/// Tells a caller that no consumer has received its stored request, and that none will.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallFailure {
    /// See [`Call::id`].
    pub(crate) id: Box<str>,
    pub(crate) queue: Arc<str>,
    /// `NoResponders` or `OwnerMoved`.
    pub error: RequestError,
}

/// A [`CallFailure`] on its way to the caller.
#[derive(Clone, Debug)]
pub struct FailedCall {
    pub tenant: TenantId,
    pub address: ReplyAddress,
    pub failure: CallFailure,
}

/// The call of a stored request. Its deliveries share it, so it outlives the queue.
///
/// Only the shard that owns the request's partition changes it.
#[derive(Debug)]
pub struct StoredCall {
    pub(crate) call: Arc<Call>,
    /// The deliveries to any group that have not been requeued, or [`Self::FAILED`].
    deliveries: AtomicU64,
}

impl StoredCall {
    const FAILED: u64 = u64::MAX;

    pub(crate) fn new(call: Arc<Call>) -> StoredCall {
        StoredCall { call, deliveries: AtomicU64::new(0) }
    }

    pub(crate) fn add_delivery(&self) {
        let before = self.deliveries.fetch_add(1, Ordering::Relaxed);
        assert_ne!(before, Self::FAILED, "a failed request was delivered");
    }

    /// Records that a delivery has not reached its consumer.
    pub(crate) fn undo_delivery(&self) {
        self.deliveries.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns `true` at most once, and only if no consumer can have received the request. It must
    /// not be delivered afterwards.
    pub(crate) fn try_fail(&self) -> bool {
        let order = Ordering::Relaxed;
        self.deliveries.compare_exchange(0, Self::FAILED, order, order).is_ok()
    }
}
