//! The mark that makes a message a request, and the report of a request that will not be delivered.

use std::sync::Arc;

use queen_types::{ReplyAddress, RequestError};

/// Identifies the call that waits for the reply to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub address: ReplyAddress,
    /// The call id, as a JSON string with its quotes.
    pub id: Box<str>,
    /// The request stays queued while its queue has no live consumer.
    pub waits_for_responder: bool,
}

/// Tells a caller that no consumer has received its stored request, and that none will.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallFailure {
    /// See [`Call::id`].
    pub id: Box<str>,
    pub queue: Arc<str>,
    /// `NoResponders` or `OwnerMoved`.
    pub error: RequestError,
}
