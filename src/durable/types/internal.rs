//! The commands that a broker issues itself: spool replay, retention, timer firing and KV expiry.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Record;
use queen_types::TenantId;

/// A message in the spool, the disk buffer for pushes that could not be committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpoolEntry {
    pub tenant: TenantId,
    pub queue: Box<str>,
    pub partition: Box<str>,
    /// Set if the message was part of a commit whose outcome is unknown.
    pub planned_offset: Option<i64>,
    pub record: Record,
}

/// Stores the spooled messages numbered `from..to`, and advances the spool's replay position in the
/// same commit. If `from` equals `to`, only reads the position.
#[derive(Debug)]
pub struct SpoolReplay {
    pub spool_id: Uuid,
    pub from: u64,
    pub to: u64,
    pub entries: Vec<SpoolEntry>,
    /// If set, the entries are dead-lettered with this error.
    pub rejection: Option<String>,
}

impl SpoolReplay {
    /// A step that only reads the position.
    pub(crate) fn empty(spool_id: Uuid) -> SpoolReplay {
        SpoolReplay { spool_id, from: 0, to: 0, entries: Vec::new(), rejection: None }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub enum SpoolReplayResult {
    /// The number of the first entry that is not stored.
    Position(u64),
    /// PostgreSQL rejected the step with an error that a retry would repeat.
    Rejected(String),
}

impl SpoolReplayResult {
    /// The position of a spool that is older than all whose positions the database keeps.
    pub(crate) const EXPIRED_POSITION: u64 = i64::MAX as u64;
}

/// The findings of one step of the retention worker.
#[derive(Debug)]
pub enum RetentionStep {
    /// The messages before each offset have been deleted.
    Trimmed(Vec<RetentionTarget>),

    /// These partitions were unused. Each is removed if it still ends at the offset.
    Idle(Vec<RetentionTarget>),
}

/// A partition and the offset that a [`RetentionStep`] refers to.
#[derive(Clone, Debug)]
pub struct RetentionTarget {
    pub tenant: TenantId,
    pub queue: Box<str>,
    pub partition_id: i64,
    pub offset: i64,
}

/// The kinds of rows that the engine processes when their time has come. The discriminants are
/// stored in the database, so the order must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DueKind {
    Timers,
    /// KV rows whose TTL has passed.
    ExpiredKeys,
    ExpiredMessages,
    /// Queues that may have been unused for longer than `queueExpiresMs`.
    UnusedQueues,
    /// Queues whose options must be updated because the policies have changed.
    Policies,
}

/// Processes the earliest due rows of one kind.
#[derive(Clone, Debug)]
pub struct DueStep {
    pub(crate) kind: DueKind,
    pub(crate) rows_max: usize,
    /// The error with which the previous step was rejected. If set, the rows are postponed instead
    /// of processed, and each timer records a failed attempt.
    pub(crate) rejection: Option<String>,
}
