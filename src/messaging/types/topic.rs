//! Messages on their way from a queue to the shards that have its subscribers.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ShardRoute;
use queen_ephemeral::registry::{RegistryConfig, SharedQueue};
use queen_ephemeral::types::EffectiveOptions;
use queen_types::lower_limit;

/// What a subscriber receives from its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Stream {
    Messages,
    /// The arrivals and departures of the queue's members.
    Members,
}

/// What the subscribers that share a log have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogKind {
    pub(crate) stream: Stream,
    pub(crate) is_for_end_users: bool,
    /// They only observe, so the queue behaves as it would without them. Links carry this after the
    /// other fields.
    #[serde(skip)]
    pub(crate) is_for_observers: bool,
}

/// One registration of a shard's log with a queue, as that shard knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogAddress {
    pub(crate) key: u32,
    /// Unique on the log's shard.
    pub(crate) serial: u64,
}

/// One registration of a log, as the queue's broker knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub(crate) route: ShardRoute,
    pub(crate) log: LogAddress,
}

/// Messages for subscribers, as a client has sent them.
#[derive(Debug, Default)]
pub struct TopicMessages {
    /// Valid JSON.
    pub(crate) payloads: Vec<Bytes>,
    /// See [`Push::ttls_ms`](queen_ephemeral::types::Push::ttls_ms).
    pub(crate) ttls_ms: Vec<Option<u64>>,
    /// The subject of the publisher's token.
    pub(crate) subject: Option<Arc<str>>,
}

/// The messages of one accepted publish or push. All destinations share one copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Publication {
    /// See [`TenantId::as_u128`](queen_types::TenantId::as_u128).
    pub(crate) tenant: u128,
    /// The queue's generation. Messages may have been lost before a new one.
    pub(crate) generation: u64,
    /// The queue's limits, which also apply to each log.
    pub(crate) max_length: u64,
    pub(crate) max_bytes: u64,
    /// The subject of the publisher's token.
    pub(crate) subject: Option<Arc<str>>,
    /// The size and the TTL in milliseconds of each message.
    pub(crate) messages: Vec<(u32, Option<u64>)>,
    /// Valid JSON, parallel to `messages`. Links carry these after the other fields.
    #[serde(skip)]
    pub(crate) payloads: Vec<Bytes>,
    pub(crate) payload_bytes: usize,
}

impl Publication {
    /// Wraps messages for the logs of `queue`.
    pub(crate) fn new(
        queue: &SharedQueue,
        config: &RegistryConfig,
        options: &EffectiveOptions,
        TopicMessages { payloads, ttls_ms, subject }: TopicMessages,
    ) -> Publication {
        let ttl_ms = |index| {
            let own = ttls_ms.get(index).and_then(|&ttl_ms| config.clamp_ttl(ttl_ms));
            lower_limit(options.ttl_ms, own)
        };
        let sizes = payloads.iter().map(Bytes::len);
        let messages = sizes.clone().enumerate().map(|(at, size)| (size as u32, ttl_ms(at)));
        Publication {
            tenant: queue.tenant().id().as_u128(),
            generation: queue.generation(),
            max_length: options.max_length,
            max_bytes: options.max_bytes,
            subject,
            messages: messages.collect(),
            payload_bytes: sizes.sum(),
            payloads,
        }
    }

    /// Returns all payloads in one buffer.
    pub(crate) fn join_payloads(&self) -> Bytes {
        match &self.payloads[..] {
            [payload] => payload.clone(),
            payloads => payloads.concat().into(),
        }
    }

    /// The inverse of [`Self::join_payloads`]. Returns `None` if the sizes do not match.
    pub(crate) fn split_payloads(&mut self, mut joined: Bytes) -> Option<()> {
        self.payload_bytes = joined.len();
        for &(bytes, _) in &self.messages {
            let payload = joined.split_to(Some(bytes as usize).filter(|&it| it <= joined.len())?);
            // A part would keep the whole buffer in memory after the others have been evicted.
            let is_whole = self.messages.len() == 1;
            self.payloads.push(if is_whole { payload } else { Bytes::copy_from_slice(&payload) });
        }
        joined.is_empty().then_some(())
    }
}
