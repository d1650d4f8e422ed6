//! Messages on the channels between threads. Large contents are boxed to keep the slots small.

use bytes::BytesMut;
use uuid::Uuid;

use crate::api::JsonResponse;
use crate::durable::api::{DurableContext, put_error, put_reply};
use crate::durable::types::Reply as DurableReply;
use crate::ephemeral::types::{Command, Popped, Reply, ShardMessage};
use crate::http::ResponseStyle;
use crate::types::{RequestError, RequestId, TenantId};

/// A message to a shard core.
#[derive(Debug)]
pub enum Frame {
    Request(Box<Forwarded>),
    /// Sub-requests of one exchange, in order.
    Requests(Vec<Forwarded>),
    /// The client of a forwarded long poll has disconnected.
    Cancel(RequestId),
    /// The client of a forwarded long poll has sent FIN, so the poll must stop waiting.
    HalfClose(RequestId),
    /// Popped messages whose response could not be delivered.
    Requeue(Box<Popped>),
    Reply(Box<ReplyFrame<Reply>>),
    Replies(Vec<ReplyFrame<Reply>>),
    WorkerReply(Box<ReplyFrame<WorkerReply>>),
    /// An internal message for the shard, such as a step of a whole-queue command.
    Shard(Box<ShardMessage>),
    /// Ephemeral queues have been paused, so all parked long polls must be rejected.
    Pause,
}

const _: () = assert!(size_of::<Frame>() <= 32);

/// An ephemeral command, sent to the shard that owns its queue or partition.
#[derive(Debug)]
pub struct Forwarded {
    pub client: RequestId,
    pub tenant: TenantId,
    pub command: Command<'static>,
}

/// A reply, sent to the core that owns the client's connection.
#[derive(Debug)]
pub struct ReplyFrame<T> {
    pub client: RequestId,
    pub reply: T,
}

/// A reply from the engine, the catalog or a query worker.
#[derive(Debug)]
pub enum WorkerReply {
    /// Encoded on the connection's core, to keep that work off the engine.
    Durable(DurableReply),
    Json(JsonResponse),
    Rejected(RequestError),
}

impl WorkerReply {
    /// Appends the HTTP response.
    pub(crate) fn write(&self, context: &DurableContext, style: ResponseStyle, out: &mut BytesMut) {
        match self {
            WorkerReply::Durable(reply) => put_reply(context, reply, style, out),
            WorkerReply::Json(response) => response.write(style, out),
            WorkerReply::Rejected(err) => put_error(context, err, style, out),
        }
    }

    /// The lease to release if this reply cannot be delivered.
    pub(crate) fn lease_id(&self) -> Option<Uuid> {
        match self {
            WorkerReply::Durable(DurableReply::Popped(popped)) => popped.lease_id,
            _ => None,
        }
    }
}

impl From<DurableReply> for WorkerReply {
    fn from(reply: DurableReply) -> WorkerReply {
        WorkerReply::Durable(reply)
    }
}

impl From<JsonResponse> for WorkerReply {
    fn from(response: JsonResponse) -> WorkerReply {
        WorkerReply::Json(response)
    }
}
