//! Charges a connection's buffers and pending requests to the core's `ConnectionBudget`. The
//! connection's loop calls this before it waits for the client or for a response.

use super::ConnectionTask;
use crate::HttpService;
use queen_http::ParseError;
use queen_types::limits::{CONNECTION_BYTES, UNBUDGETED_BYTES};

/// The part of [`CONNECTION_BYTES`] that the connection's other state leaves.
const EXEMPT_BYTES: usize = CONNECTION_BYTES - 4 * 1024;

pub(super) const NO_ROOM_FOR_HEAD: ParseError = ParseError {
    status: 429,
    code: "overloaded",
    text: "no memory for headers over 16 KiB (QUEEN_CONNECTION_BUFFER_BYTES); retry shortly",
};

impl<S: HttpService> ConnectionTask<S> {
    /// Whether the next request in the input may start now.
    #[inline]
    pub(super) fn may_start_request(&self) -> bool {
        self.input.is_empty()
            || self.body.is_some()
            || self.handle.outbox.borrow().is_empty()
            || self.core.connection_budget.allows_pipelining(self.handle.charge.tenant())
    }

    pub(super) fn allows_large_buffers(&self) -> bool {
        self.core.connection_budget.allows_large_buffers(self.handle.charge.tenant())
    }

    /// Whether a connection that waits for responses will need its empty buffers again so soon that
    /// it should keep them. They stay charged to the budget.
    #[inline]
    pub(super) fn should_keep_buffers(&self) -> bool {
        let outbox = self.handle.outbox.borrow();
        let is_between_requests = !outbox.is_sealed() && !self.handle.partial.get();
        is_between_requests && outbox.are_all_brief() && self.allows_large_buffers()
    }

    /// Whether the incomplete head in the input may become larger.
    pub(super) fn may_extend_head(&self) -> bool {
        self.input.unread().len() < UNBUDGETED_BYTES
            || !self.core.connection_budget.is_full(self.handle.charge.tenant())
    }

    /// The bytes to charge, with a read buffer of `input_bytes`.
    #[inline]
    pub(super) fn excess_bytes(&self, input_bytes: usize) -> usize {
        let body_bytes = self.body.as_ref().map_or(0, |body| body.unbudgeted_bytes());
        let outbox_bytes = self.handle.outbox.borrow().unbudgeted_bytes(self.largest_request_bytes);
        (input_bytes + body_bytes + outbox_bytes).saturating_sub(EXEMPT_BYTES)
    }
}
