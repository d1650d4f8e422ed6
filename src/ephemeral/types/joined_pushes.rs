//! Consecutive pushes of a connection that travel to their shard as one command.

use super::Push;
use queen_types::RequestId;

/// A larger batch saves little, and is less likely to fit its queue.
const MESSAGES_MAX: usize = 256;
const MESSAGES_RESERVED: usize = 15;

/// Pushes to one partition with equally many messages and no TTLs of their own, so that they have the
/// same response if they are stored together.
#[derive(Debug)]
pub struct JoinedPushes<'a> {
    /// The first request, with the others as its followers.
    pub request_id: RequestId,
    /// The messages of all requests.
    pub push: Push<'a>,
}

impl<'a> JoinedPushes<'a> {
    #[inline]
    pub fn new(request_id: RequestId, push: Push<'a>) -> JoinedPushes<'a> {
        JoinedPushes { request_id, push }
    }

    /// Moves the messages of the client's next request here. Returns `false` if it cannot join.
    #[inline]
    pub fn try_append(&mut self, next: &mut JoinedPushes<'_>) -> bool {
        let (push, added) = (&mut self.push, &mut next.push);
        let can_join = push.payloads.len() == added.payloads.len() * self.request_id.requests()
            && push.payloads.len() + added.payloads.len() <= MESSAGES_MAX
            && push.ttls_ms.is_empty()
            && added.ttls_ms.is_empty()
            && push.queue.as_str() == added.queue.as_str()
            && push.partition.as_str() == added.partition.as_str()
            && self.request_id.try_join(next.request_id);
        if can_join {
            if self.request_id.followers == 1 {
                push.payloads.reserve(MESSAGES_RESERVED);
            }
            push.payloads.append(&mut added.payloads);
        }
        can_join
    }
}
