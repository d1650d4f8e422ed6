//! Deadlines of durable messages, and the actions on expiry. `docs/reference/queues.md#ttl` has the rules.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Record;
use queen_types::{DEADLINE_RESOLUTION_MS, deadline_ms, lower_limit};

/// The optional part of a stored message: its own TTL, and its history of failures.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lifetime {
    pub(crate) ttl_ms: Option<u64>,
    /// The message's time ran out in a spool, so not even a waiting pop may receive it.
    pub(crate) is_overdue: bool,
    /// Times that the message was replayed from the DLQ or republished.
    pub(crate) deaths: u32,
    /// Eight-byte hashes of the queues that have republished it, for detecting a cycle.
    pub(crate) path: Bytes,
    /// The only consumer group that receives this replayed dead letter, in UTF-8.
    pub(crate) recipient: Option<Bytes>,
}

impl Lifetime {
    pub(crate) fn of_ttl(ttl_ms: Option<u64>) -> Option<Box<Lifetime>> {
        ttl_ms.map(|_| Box::new(Lifetime { ttl_ms, ..Lifetime::default() }))
    }
}

/// The queue options that determine the deadline of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueTtl {
    pub(crate) ttl_ms: Option<u64>,
    /// A message ages from the time at which it becomes deliverable.
    pub(crate) delay_us: i64,
    pub(crate) cutoff: ExpiryCutoff,
}

/// Identifies the messages that had expired when a queue's TTL or delay last changed, or when one of
/// its consumer groups was last rewound, for example by a seek. They stay expired under any later
/// options. The serde form is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct ExpiryCutoff {
    /// When the cutoff was taken.
    at_us: i64,
    /// Messages created before this time had exceeded the queue's TTL.
    created_before_us: i64,
    /// A message had exceeded its own TTL if its creation time plus that TTL is not after this
    /// time.
    own_deadline_us: i64,
}

impl ExpiryCutoff {
    /// Whether a message with this creation time and TTL had expired at the cutoff.
    pub(crate) fn covers(self, created_us: i64, message_ttl_ms: Option<u64>) -> bool {
        created_us < self.created_before_us
            || (created_us < self.at_us
                && message_ttl_ms
                    .is_some_and(|ttl_ms| deadline_us(created_us, ttl_ms) <= self.own_deadline_us))
    }
}

/// Returns `base_us` plus the TTL, rounded by [`deadline_ms`].
fn deadline_us(base_us: i64, ttl_ms: u64) -> i64 {
    (deadline_ms(base_us.max(0) as u64 / 1_000, ttl_ms) as i64).saturating_mul(1_000)
}

impl QueueTtl {
    pub(crate) fn deadline_us(self, created_us: i64, message_ttl_ms: Option<u64>) -> Option<i64> {
        let current_us = lower_limit(self.ttl_ms, message_ttl_ms)
            .map(|ttl_ms| deadline_us(created_us.saturating_add(self.delay_us), ttl_ms));
        let is_covered = self.cutoff.covers(created_us, message_ttl_ms);
        lower_limit(current_us, is_covered.then_some(self.cutoff.at_us))
    }

    /// Raises a message's creation time. The time that is then left becomes its own TTL, so that
    /// it keeps its deadline.
    pub(crate) fn raise_created(self, record: &mut Record, created_us: i64) {
        if let Some(deadline_us) = self.deadline_us(record.created_us, record.ttl_ms()) {
            let left_ms = deadline_us / 1_000 - (created_us + self.delay_us) / 1_000;
            let lifetime = record.lifetime.get_or_insert_default();
            lifetime.ttl_ms = Some(left_ms.max(0).cast_unsigned());
            lifetime.is_overdue = left_ms <= 0;
        }
        record.created_us = created_us;
    }

    /// Whether messages without their own TTL can expire.
    pub(crate) fn has_queue_ttl(self) -> bool {
        self.ttl_ms.is_some() || self.cutoff.created_before_us > 0
    }

    /// Removes the queue's TTL, so that only a message's own TTL yields a deadline.
    pub(crate) fn without_queue_ttl(mut self) -> QueueTtl {
        self.ttl_ms = None;
        self.cutoff.created_before_us = 0;
        self
    }

    /// Extends the cutoff to every message that has expired by `now_us`.
    pub(crate) fn cutoff_at(self, now_us: i64) -> ExpiryCutoff {
        let next_deadline_us = deadline_us(now_us - self.delay_us, DEADLINE_RESOLUTION_MS);
        let created_before_us =
            self.ttl_ms.map_or(0, |ttl_ms| next_deadline_us - ttl_ms as i64 * 1_000);
        ExpiryCutoff {
            at_us: now_us,
            created_before_us: created_before_us.min(now_us).max(self.cutoff.created_before_us),
            own_deadline_us: (now_us - self.delay_us).max(self.cutoff.own_deadline_us),
        }
    }
}

/// The `onExpired` option: the action for an expired message. `Forward` *republishes* it to
/// `expiredQueue`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum OnExpired {
    #[default]
    Dlq,
    Forward(Box<str>),
    Drop,
}

/// Expired messages by outcome. `dlq` counts dead letters, of which each group gets its own.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Serialize,
    schemars::JsonSchema,
    derive_more::AddAssign,
)]
pub struct ExpiredCounts {
    pub dlq: i64,
    /// Republished by `onExpired: "forward"`.
    pub forwarded: i64,
    pub dropped: i64,
}

/// Why a message was moved to the DLQ. `Timer` means that a timer's message could not be pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum DeadLetterReason {
    /// A consumer sent a `dlq` ack, an operator skipped the message, or PostgreSQL rejected a
    /// spooled message.
    Rejected,
    /// The message reached `retryLimit` or `maxDeliveries`, or has crashed its consumer too often.
    DeliveryLimit,
    Timer,
    /// `source` names the limit that applied: the TTL of the `message` or of the `queue`, or
    /// `overflow`.
    Expired {
        at_us: i64,
        source: &'static str,
    },
}

impl DeadLetterReason {
    pub fn name(self) -> &'static str {
        self.into()
    }

    pub(crate) fn expiry(self) -> Option<(i64, &'static str)> {
        match self {
            DeadLetterReason::Expired { at_us, source } => Some((at_us, source)),
            _ => None,
        }
    }
}
