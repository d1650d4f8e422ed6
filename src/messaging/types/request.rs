//! Requests that a queue's home shard executes itself, without a worker.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{CallId, MemberRange, QueueAddress};

#[derive(Debug, Serialize, Deserialize)]
pub struct QueueRequest {
    /// The client waits for the result in the same table as for a call.
    pub(crate) id: CallId,
    pub(crate) caller_shard: u16,
    pub(crate) queue: Arc<QueueAddress>,
    pub(crate) operation: QueueOperation,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum QueueOperation {
    /// Its reply is empty.
    Publish(Publish),
    /// Its reply is one page of members, as JSON.
    ListMembers(MemberRange),
}

/// A message from a session, for the subscribers of a topic.
#[derive(Debug, Serialize, Deserialize)]
pub struct Publish {
    /// Valid JSON. Links carry it after the other fields.
    #[serde(skip)]
    pub payload: Bytes,
    pub ttl_ms: Option<u32>,
    /// The subject of the publisher's token.
    pub subject: Option<Arc<str>>,
    pub is_end_user: bool,
}

impl QueueRequest {
    pub(crate) fn payload(&self) -> Option<&Bytes> {
        match &self.operation {
            QueueOperation::Publish(publish) => Some(&publish.payload),
            QueueOperation::ListMembers(_) => None,
        }
    }
}
