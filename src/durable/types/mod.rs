//! Commands, replies, queue options and the stored message format of the durable features.
//!
//! These types own their data, because every request is sent to the engine thread.

mod cancellation;
mod command;
mod internal;
mod kv;
mod options;
mod replay;
mod reply;
mod segment;
mod stream;
mod timer;
mod ttl;

pub use cancellation::Cancellation;
pub use command::{
    Ack, AckStatus, Command, Configure, Extend, Pop, PopTarget, PushItem, PushWarnings,
    StartPosition, Transaction, TransactionOp,
};
pub(crate) use command::{partition_hash, tenant_hash};
pub use internal::{
    DueKind, DueStep, RetentionStep, RetentionTarget, SpoolEntry, SpoolReplay, SpoolReplayResult,
};
pub use kv::{
    FailedPrecondition, Increment, KvAction, KvConflict, KvOp, KvOutcome, KvPage, KvResult, KvRow,
    KvWrite, LockAction, LockOp, LockOutcome, PageRequest, Permit,
};
pub(crate) use kv::{LOCKS_NAMESPACE, parse_counter};
pub use options::{OptionChange, OptionChanges, QueueOptions};
pub use queen_types::PayloadError;
pub(crate) use replay::replay_transaction_id;
pub use replay::{BulkReplay, DeadLetterFilter, MessageAddress, Replay, ReplayOutcome, Replayed};
pub use reply::{
    AckError, AckOutcome, Configured, Extended, PartitionClaim, Popped, PushOutcome, PushStatus,
    Reply, RollbackReason, SegmentSlice, TransactionOpResult, TransactionOutcome,
};
pub(crate) use segment::{
    HEADER_BYTES, is_intact, is_intact_plaintext, records_from, segment_of_header,
};
pub use segment::{Record, SegmentWriter, records, transaction_ids};
pub use stream::{
    ClaimOutcome, ClaimResult, ClaimStatus, CommittedCycle, Cycle, CycleError, CycleLease,
    CycleOutcome, StreamClaim, StreamValue,
};
pub use timer::{DecompressError, PayloadFormat, Schedule, TimerAction, TimerOp, TimerResult};
pub use ttl::{DeadLetterReason, ExpiredCounts, ExpiryCutoff, Lifetime, OnExpired, QueueTtl};

/// The partition used when a push does not specify one.
pub(crate) const DEFAULT_PARTITION: &str = "Default";

/// The consumer group used when a pop or ack does not specify one.
pub(crate) const QUEUE_MODE_GROUP: &str = "__QUEUE_MODE__";

/// A stream query's default consumer group is this prefix followed by the query name.
pub(crate) const STREAM_GROUP_PREFIX: &str = "streams.";
