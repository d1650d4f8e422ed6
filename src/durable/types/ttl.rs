//! When durable messages expire, and what becomes of them. `docs/ttl.md` has the rules.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{deadline_ms, lower_limit};

/// The part of a record that only messages with a TTL or an earlier failure have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lifetime {
    pub ttl_ms: Option<u64>,
    /// Times that the message was replayed from the DLQ or forwarded.
    pub deaths: u32,
    /// Eight-byte hashes of the queues that have forwarded it, for detecting a cycle.
    pub path: Bytes,
}

impl Lifetime {
    pub fn of_ttl(ttl_ms: Option<u64>) -> Option<Box<Lifetime>> {
        ttl_ms.map(|_| {
            Box::new(Lifetime {
                ttl_ms,
                ..Lifetime::default()
            })
        })
    }
}

/// The queue options that determine the deadline of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueTtl {
    pub ttl_ms: Option<u64>,
    /// A message ages from the time at which it becomes deliverable.
    pub delay_us: i64,
}

impl QueueTtl {
    pub fn deadline_us(self, created_us: i64, message_ttl_ms: Option<u64>) -> Option<i64> {
        let ttl_ms = lower_limit(self.ttl_ms, message_ttl_ms)?;
        let base_ms = created_us.saturating_add(self.delay_us).max(0) as u64 / 1_000;
        Some((deadline_ms(base_ms, ttl_ms) as i64).saturating_mul(1_000))
    }
}

/// `onExpired`, with `expiredQueue`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum OnExpired {
    #[default]
    Dlq,
    Forward(Box<str>),
    Drop,
}

/// Expired messages by outcome. `dlq` counts dead letters, of which each group gets its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, schemars::JsonSchema)]
pub struct ExpiredCounts {
    pub dlq: i64,
    pub forwarded: i64,
    pub dropped: i64,
}

impl std::ops::AddAssign for ExpiredCounts {
    fn add_assign(&mut self, other: ExpiredCounts) {
        self.dlq += other.dlq;
        self.forwarded += other.forwarded;
        self.dropped += other.dropped;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadLetterReason {
    /// By a consumer's `dlq` ack, or by PostgreSQL.
    Rejected,
    DeliveryLimit,
    Timer,
    /// `source` is `message`, `queue` or `overflow`.
    Expired {
        at_us: i64,
        source: &'static str,
    },
}

impl DeadLetterReason {
    pub fn name(self) -> &'static str {
        match self {
            DeadLetterReason::Rejected => "rejected",
            DeadLetterReason::DeliveryLimit => "delivery_limit",
            DeadLetterReason::Timer => "timer",
            DeadLetterReason::Expired { .. } => "expired",
        }
    }

    pub fn expiry(self) -> Option<(i64, &'static str)> {
        match self {
            DeadLetterReason::Expired { at_us, source } => Some((at_us, source)),
            _ => None,
        }
    }
}
