//! The engine's replies to durable commands. The shard that owns the connection encodes them as
//! JSON.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::{
    ClaimOutcome, CycleOutcome, Deliveries, FailedPrecondition, KvResult, LockOp, LockOutcome,
    PushWarnings, QueueOptions, QueueTtl, Record, ReplayOutcome, SpoolReplayResult, TimerResult,
    UnblockOutcome, records_from,
};
use queen_api::JsonResponse;
use queen_types::BufferCharge;

/// The result of a [`Command`](super::Command).
#[derive(Debug)]
pub enum Reply {
    Configured(Box<Configured>),
    /// `configure` has changed nothing, because it sets `encryptionEnabled` and there is no key.
    NoEncryptionKey,
    /// `configure` has changed nothing, because it has `mustExist` and there is no such queue.
    NoSuchQueue,
    /// One outcome per pushed message, in request order.
    Pushed(Vec<PushOutcome>),
    Popped(Box<Popped>),
    /// One outcome per ack, in request order.
    Acked(Vec<AckOutcome>),
    /// As `Acked`, with the result of the pop unless that was skipped.
    AckedAndPopped(Vec<AckOutcome>, Option<Box<Popped>>),
    Extended(Extended),
    Transaction(Box<TransactionOutcome>),
    Kv(Result<Vec<KvResult>, Box<FailedPrecondition>>),
    Timers(Vec<TimerResult>),
    /// The charge reserves memory for the results in the response budget until they are encoded.
    Locks(Vec<(LockOp, LockOutcome)>, BufferCharge),
    Cycle(Box<CycleOutcome>),
    Claimed(ClaimOutcome),
    Replayed(Box<ReplayOutcome>),
    Unblocked(UnblockOutcome),
    SpoolReplayed(SpoolReplayResult),
    /// Admin operations encode their own response.
    Admin(JsonResponse),
}

/// A queue's settings after `configure`.
#[derive(Clone, Debug)]
pub struct Configured {
    pub(crate) queue_id: i64,
    pub(crate) queue: Box<str>,
    /// Empty if the queue has no namespace.
    pub(crate) namespace: Box<str>,
    /// Empty if the queue has no task.
    pub(crate) task: Box<str>,
    pub(crate) options: QueueOptions,
    /// One sentence for each requested option that does not take effect as it was sent.
    pub(crate) warnings: Vec<String>,
}

/// The result for one pushed message.
#[derive(Clone, Debug)]
pub struct PushOutcome {
    pub queue: Arc<str>,
    /// For a duplicate, the id of the original message.
    pub(crate) message_id: Uuid,
    pub transaction_id: Box<str>,
    pub(crate) status: PushStatus,
    /// For a spooled message this reflects only its own TTL.
    pub(crate) expires_us: Option<i64>,
    pub(crate) warnings: PushWarnings,
}

/// Where a pushed message was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushStatus {
    /// Committed at `offset` in its partition.
    Queued { offset: i64 },
    /// Dropped as a duplicate of the message at `offset`.
    Duplicate { offset: i64 },
    /// Written to the disk spool, to be committed later.
    Buffered,
}

impl Reply {
    /// The result of the request's pop, if it has one.
    pub fn popped(&self) -> Option<&Popped> {
        match self {
            Reply::Popped(popped) | Reply::AckedAndPopped(_, Some(popped)) => Some(popped),
            _ => None,
        }
    }

    /// The reply to a long poll that ends without examining its queues.
    pub(crate) fn empty_pop(group: &str) -> Reply {
        Reply::Popped(Box::new(Popped {
            queue: None,
            group: group.into(),
            lease_id: None,
            claims: Vec::new(),
            conflation: None,
            charge: BufferCharge::NONE,
        }))
    }
}

/// The messages delivered by one pop.
#[derive(Debug)]
pub struct Popped {
    /// `None` for a pop by namespace or task.
    pub queue: Option<Arc<str>>,
    pub group: Arc<str>,
    /// The lease that covers all claims; `None` with auto-ack.
    pub lease_id: Option<Uuid>,
    /// Empty if no message was available.
    pub claims: Vec<PartitionClaim>,
    /// Whether the group receives only the newest message of each partition; `None` if no queue was
    /// examined.
    pub conflation: Option<bool>,
    /// Reserves memory for the messages in the response budget until they are encoded.
    pub charge: BufferCharge,
}

/// The messages that a pop delivers from one partition.
#[derive(Debug)]
pub struct PartitionClaim {
    pub(crate) queue: Arc<str>,
    pub(crate) partition: Arc<str>,
    pub(crate) partition_id: i64,
    /// The deliveries that count towards `maxDeliveries` for the first message, including this one.
    pub(crate) attempt: u32,
    pub(crate) earlier: Deliveries,
    /// The expired leases that count against the first message.
    pub(crate) expired_leases: u32,
    pub(crate) ttl: QueueTtl,
    /// In offset order.
    pub(crate) slices: Vec<SegmentSlice>,
}

impl PartitionClaim {
    /// The `deliveryAttempt` of a message, starting at 1.
    pub(crate) fn attempt_at(&self, offset: i64) -> u32 {
        let is_first = self.slices.first().is_some_and(|slice| slice.from == offset);
        let attempt = u32::from(self.earlier.count_at(offset)) + 1;
        if is_first { attempt.max(self.attempt) } else { attempt }
    }
}

/// The messages with offsets `from..to` in one segment (a row of consecutive messages).
#[derive(Clone, Debug)]
pub(crate) struct SegmentSlice {
    /// The entire encoded segment.
    pub(crate) segment: Bytes,
    /// Offset of the segment's first message.
    pub(crate) base_offset: i64,
    pub(crate) from: i64,
    pub(crate) to: i64,
}

impl SegmentSlice {
    /// The records with their offsets.
    pub(crate) fn records(&self) -> impl Iterator<Item = (i64, Record)> {
        let skipped = usize::try_from(self.from - self.base_offset).unwrap_or(0);
        (self.from..self.to).zip(records_from(&self.segment, skipped))
    }
}

/// The result for one ack.
#[derive(Clone, Debug)]
pub struct AckOutcome {
    pub transaction_id: Box<str>,
    /// `None` if the ack was accepted.
    pub(crate) error: Option<AckError>,
    /// This ack ended the lease on the partition.
    pub(crate) lease_released: bool,
    /// This ack moved the message to the DLQ.
    pub(crate) dead_lettered: bool,
    /// The message had already been acknowledged.
    pub(crate) noop: bool,
    /// Older messages that a conflating group skipped with this ack.
    pub(crate) conflated: Option<u64>,
    /// The sum of the pauses between a message's retries, if the ack has a default retry limit.
    pub(crate) retry_window_ms: Option<u64>,
}

/// Why an ack was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckError {
    /// The lease is unknown, has expired or belongs to another consumer.
    Lease,
    /// A negative ack for a message that is already committed.
    Committed,
    /// The partition has no message with this transaction id.
    Unresolved,
    /// The message has not been delivered to this group.
    NotDelivered,
    /// The partition does not exist, or the group has never popped from it.
    NoConsumer,
    /// In a transaction only: another of its acks causes this message to be delivered again.
    Redelivered,
}

/// The result of a lease extension.
#[derive(Clone, Debug)]
pub struct Extended {
    /// Echoed from the request.
    pub(crate) lease_id: Box<str>,
    /// By partition id, the first offset that the lease still holds. Empty if the lease is unknown
    /// or expired.
    pub(crate) partitions: BTreeMap<i64, i64>,
    /// The earliest new deadline, in Unix microseconds.
    pub(crate) expires_us: Option<i64>,
}

/// The result of a transaction.
#[derive(Debug)]
pub struct TransactionOutcome {
    pub(crate) id: Uuid,
    /// One result per operation, or the reason for the rollback.
    pub result: Result<Vec<TransactionOpResult>, RollbackReason>,
}

/// The result of one operation in a committed transaction.
#[derive(Debug)]
pub enum TransactionOpResult {
    Pushed {
        /// A duplicate here repeats an earlier push in the same transaction.
        outcome: PushOutcome,
    },
    Acked {
        transaction_id: Box<str>,
        dead_lettered: bool,
    },
    /// The operation's index in the request's `kv` array, and its result.
    Kv(usize, KvResult),
    /// The operation's index in the request's `timers` array, and its result.
    Timer(usize, TimerResult),
}

/// Why a transaction was rolled back. `index` is the position of the failing operation.
#[derive(Debug)]
pub enum RollbackReason {
    Ack {
        index: usize,
        reason: AckError,
        transaction_id: Box<str>,
    },
    /// One of the required leases is unknown or has expired.
    Lease {
        lease_id: Box<str>,
    },
    Precondition(Box<FailedPrecondition>),
    /// A push duplicates a stored message.
    Duplicate {
        index: usize,
        transaction_id: Box<str>,
    },
}

/// The upper limits of a pop, reported to clients that set `autopilot`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, schemars::JsonSchema)]
pub struct Autopilot {
    pub(crate) partitions: u32,
    pub(crate) batch: u32,
}
