//! A call to a service, and its outcomes.

use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::QueueAddress;
use queen_api::Failure;
use queen_types::{MonoTime, RequestError};

/// A call as a client has sent it.
#[derive(Debug)]
pub struct NewCall {
    pub queue: Arc<QueueAddress>,
    pub kind: CallKind,
    pub waits_for_responder: bool,
    pub timeout_ms: u32,
    pub subject: Option<Arc<str>>,
    pub is_end_user: bool,
    /// The caller says that a handler has made the call.
    pub is_nested: bool,
    pub options: CallOptions,
    pub body: Body,
}

/// Steers a call that is not a broadcast.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallOptions {
    pub routing_key: Option<RoutingKey>,
    pub max_wait_ms: Option<NonZeroU32>,
}

/// The hash of a routing key. Keys that collide only prefer the same worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingKey(NonZeroU32);

impl RoutingKey {
    /// The limit on the key itself.
    pub(crate) const BYTES_MAX: usize = 255;

    pub fn new(key: &[u8]) -> RoutingKey {
        RoutingKey(NonZeroU32::new(xxh3_64(key) as u32).unwrap_or(NonZeroU32::MIN))
    }

    pub(crate) fn to_bytes(self) -> [u8; 4] {
        self.0.get().to_le_bytes()
    }
}

/// A request that has one outcome. It does not change on its way, so all who hold it share one copy.
#[derive(Debug, Serialize, Deserialize)]
pub struct Call {
    pub id: CallId,
    pub origin: CallOrigin,
    pub queue: Arc<QueueAddress>,
    pub kind: CallKind,
    /// The call waits while its service has no worker.
    pub waits_for_responder: bool,
    /// On this broker's clock. Brokers send each other the time that is left.
    #[serde(skip)]
    pub deadline: MonoTime,
    /// The part of the timeout in which the call may run but not wait, or 0 without `maxWaitMs`.
    /// Unlike a time, it is the same on every broker.
    pub reserved_ms: u32,
    pub routing_key: Option<RoutingKey>,
    /// The subject of the caller's token.
    pub subject: Option<Arc<str>>,
    /// The token has the role `end-user`, so the subject gets only a share of the workers.
    pub is_end_user: bool,
    pub body: Body,
}

impl Call {
    /// The subject of the caller, if that is an end user.
    #[inline]
    pub(crate) fn end_user(&self) -> Option<&Arc<str>> {
        self.subject.as_ref().filter(|_| self.is_end_user)
    }

    /// The earlier of the deadline and the end of `maxWaitMs`.
    #[inline]
    pub(crate) fn start_by(&self) -> MonoTime {
        MonoTime::from_us(self.deadline.as_us().saturating_sub(1_000 * u64::from(self.reserved_ms)))
    }

    /// Whether `maxWaitMs` has ended at this time.
    #[inline]
    pub(crate) fn exceeds_max_wait(&self, at: MonoTime) -> bool {
        self.reserved_ms > 0 && self.start_by() <= at
    }

    /// The error for a call that could not start in time.
    pub(crate) fn overloaded(&self) -> RequestError {
        RequestError::ServiceOverloaded { queue: Arc::clone(&self.queue.name) }
    }

    /// The time until the deadline, rounded up so that a worker never gives up before the caller.
    pub fn remaining_ms(&self, now: MonoTime) -> u32 {
        let remaining_us = self.deadline.as_us().saturating_sub(now.as_us());
        u32::try_from(remaining_us.div_ceil(1_000)).unwrap_or(u32::MAX)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallKind {
    /// For one worker.
    Single,
    /// For one worker, which may reply in parts.
    Stream,
    /// For every broadcast worker.
    Broadcast,
}

/// Identifies a call in the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CallId(u64, u64);

impl CallId {
    /// Returns a random id that contains `key`, the call's position in the table of its caller's
    /// shard.
    pub(crate) fn new(key: u32) -> CallId {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        CallId(high, (low & !u64::from(u32::MAX)) | u64::from(key))
    }

    pub(crate) fn key(self) -> usize {
        self.1 as u32 as usize
    }

    pub(crate) fn random_bits(self) -> u64 {
        self.0
    }
}

/// The shard on which a caller waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallOrigin {
    /// Identifies the broker's process.
    pub(crate) incarnation: u64,
    pub(crate) shard: u16,
}

/// The headers and the payload of a call or a reply, as their sender encoded them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Body {
    /// The headers, followed by the payload. Links carry these after the other fields.
    #[serde(skip)]
    pub bytes: Bytes,
    pub headers_bytes: u32,
    /// The sender says that the payload is JSON. That has not been checked.
    pub is_json: bool,
}

impl Body {
    /// A body without headers.
    pub fn json(payload: impl Into<Bytes>) -> Body {
        Body { bytes: payload.into(), headers_bytes: 0, is_json: true }
    }

    /// Returns the headers and the payload.
    pub fn split(&self) -> (&[u8], &[u8]) {
        self.bytes.split_at(self.bytes.len().min(self.headers_bytes as usize))
    }
}

/// How a call has ended, or one worker's part of a broadcast.
#[derive(Debug, Serialize, Deserialize)]
pub enum Outcome {
    Reply(Body),
    /// The handler failed. The payload is `{"error":...,"data":...}`.
    Error {
        /// The code that the application has chosen, or empty if the error was not deliberate.
        code: Box<str>,
        body: Body,
    },
    Failure(Box<Failure>),
}

impl Outcome {
    pub fn failure(failure: impl Into<Failure>) -> Outcome {
        Outcome::Failure(Box::new(failure.into()))
    }

    pub fn body(&self) -> Option<&Body> {
        match self {
            Outcome::Reply(body) | Outcome::Error { body, .. } => Some(body),
            Outcome::Failure(_) => None,
        }
    }

    pub(crate) fn body_mut(&mut self) -> Option<&mut Body> {
        match self {
            Outcome::Reply(body) | Outcome::Error { body, .. } => Some(body),
            Outcome::Failure(_) => None,
        }
    }
}

/// What a caller learns about its call.
#[derive(Debug)]
pub enum CallerEvent {
    /// The call has ended.
    Outcome(Outcome),
    /// The outcome of a broadcast at one worker, or a part of a stream. A stream whose part is a
    /// failure must be cancelled.
    Part(Outcome),
    /// The number of parts that the broadcast will have.
    Recipients(u32),
    /// The broadcast or stream has ended, with all its parts.
    End,
}
