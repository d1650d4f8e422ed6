//! What a shard tells the service of a queue, on the queue's home shard.

use std::sync::Arc;

use super::{MemberId, QueueAddress};
use queen_types::RequestId;

#[derive(Debug)]
pub enum QueueEvent {
    Pop(CallPop),
    /// From the service to another shard, which should hand over one of its parked pops.
    HasCalls(Arc<QueueAddress>),
    Reset(Arc<QueueAddress>),
    /// The queue has been deleted, or has moved.
    Removed(Arc<QueueAddress>),
    /// A request for a page of the queue's members.
    Members {
        request_id: RequestId,
        queue: Arc<QueueAddress>,
        after: Option<MemberId>,
        limit: u32,
    },
}

/// An HTTP pop that takes waiting calls instead of messages.
#[derive(Debug)]
pub struct CallPop {
    pub(crate) request_id: RequestId,
    pub(crate) queue: Arc<QueueAddress>,
    pub(crate) batch: u32,
}

impl QueueEvent {
    pub(crate) fn queue(&self) -> &QueueAddress {
        match self {
            QueueEvent::Pop(CallPop { queue, .. })
            | QueueEvent::HasCalls(queue)
            | QueueEvent::Reset(queue)
            | QueueEvent::Removed(queue)
            | QueueEvent::Members { queue, .. } => queue,
        }
    }
}
