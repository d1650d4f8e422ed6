//! Commands, replies, queue options and the stored message format of the durable features.
//!
//! These types own their data, because every request is sent to the engine thread.

mod cancellation;
mod command;
mod deliveries;
mod internal;
mod kv;
mod options;
mod replay;
mod reply;
mod segment;
mod stream;
mod timer;
mod ttl;
mod unblock;

pub(crate) use crate::replay_order::partition_hash;
pub use cancellation::Cancellation;
pub(crate) use command::{
    Ack, AckStatus, Configure, Extend, PushItem, PushWarnings, Transaction, TransactionOp,
};
pub use command::{Command, Pop, PopTarget, QueueName, StartPosition};
pub use deliveries::Deliveries;
pub use internal::{DueKind, RetentionStep, SpoolEntry, SpoolReplay, SpoolReplayResult};
pub(crate) use internal::{DueStep, RetentionTarget};
pub(crate) use kv::{
    FailedPrecondition, Increment, KvAction, KvConflict, KvOp, KvOutcome, KvPage, KvResult, KvRow,
    KvWrite, LOCKS_NAMESPACE, LockAction, LockOp, LockOutcome, PageRequest, Permit, PermitValue,
    parse_counter, split_permit_key,
};
pub(crate) use options::{OptionChange, OptionChanges, OptionLayer};
pub use options::{OwnOptions, QueueOptions};
pub(crate) use queen_types::PayloadError;
pub(crate) use queen_types::{DEFAULT_PARTITION, QUEUE_MODE_GROUP};
pub(crate) use replay::{BulkReplay, ReplayOutcome, Replayed, replay_transaction_id};
pub use replay::{DeadLetterFilter, MessageAddress, Replay};
pub(crate) use reply::{
    AckError, AckOutcome, Configured, Extended, PartitionClaim, PushOutcome, PushStatus,
    RollbackReason, SegmentSlice, TransactionOpResult, TransactionOutcome,
};
pub use reply::{Autopilot, Popped, Reply};
pub(crate) use segment::{
    HEADER_BYTES, is_intact, is_intact_plaintext, records_from, segment_of_header,
};
pub use segment::{Record, SegmentWriter, records, transaction_ids};
pub(crate) use stream::{
    ClaimOutcome, ClaimResult, ClaimStatus, CommittedCycle, Cycle, CycleError, CycleLease,
    CycleOutcome, StreamClaim, StreamValue,
};
pub use timer::PayloadFormat;
pub(crate) use timer::{DecompressError, Schedule, TimerAction, TimerOp, TimerResult};
pub use ttl::DeadLetterReason;
pub(crate) use ttl::{ExpiredCounts, ExpiryCutoff, Lifetime, OnExpired, QueueTtl};
pub(crate) use unblock::Remedy;
pub use unblock::{Skipped, Unblock, UnblockOutcome};

/// A stream query's default consumer group is this prefix followed by the query name.
pub(crate) const STREAM_GROUP_PREFIX: &str = "streams.";
