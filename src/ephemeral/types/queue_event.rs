//! What a shard passes to `messaging`, mostly for a queue's service on its home shard.

use std::sync::Arc;

use super::{Destination, MemberRange, Publication, QueueAddress, TopicMessages};
use queen_types::RequestId;

#[derive(Debug)]
pub enum QueueEvent {
    Pop(CallPop),
    /// A pop has parked on the home shard while calls are waiting.
    Parked(Arc<QueueAddress>),
    /// From the service to another shard, which should hand over one of its parked pops.
    HasCalls(Arc<QueueAddress>),
    Reset(Arc<QueueAddress>),
    /// The queue has been deleted, or has moved.
    Removed(Arc<QueueAddress>),
    /// A request for a page of the queue's members.
    Members {
        request_id: RequestId,
        queue: Arc<QueueAddress>,
        range: MemberRange,
    },
    /// An HTTP client's [`Publish`](super::Publish).
    Publish {
        request_id: RequestId,
        queue: Arc<QueueAddress>,
        messages: TopicMessages,
    },
    /// Messages that this shard has stored, for the subscribers. They do not pass the home shard.
    Pushed(Arc<Vec<Destination>>, Arc<Publication>),
}

/// An HTTP pop that takes waiting calls instead of messages.
#[derive(Debug)]
pub struct CallPop {
    pub(crate) request_id: RequestId,
    pub(crate) queue: Arc<QueueAddress>,
    pub(crate) batch: u32,
}

impl QueueEvent {
    /// The queue whose home shard handles the event.
    pub(crate) fn queue(&self) -> Option<&QueueAddress> {
        match self {
            QueueEvent::Pop(CallPop { queue, .. })
            | QueueEvent::Parked(queue)
            | QueueEvent::HasCalls(queue)
            | QueueEvent::Reset(queue)
            | QueueEvent::Removed(queue)
            | QueueEvent::Publish { queue, .. }
            | QueueEvent::Members { queue, .. } => Some(queue),
            QueueEvent::Pushed(..) => None,
        }
    }
}
