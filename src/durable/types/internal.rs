//! The commands that a broker issues itself: spool replay, retention, timer firing and KV expiry.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Record;
use crate::types::TenantId;

/// A message in the spool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpoolEntry {
    pub tenant: TenantId,
    pub queue: Box<str>,
    pub partition: Box<str>,
    /// Set if the message was part of a commit whose outcome is unknown.
    pub planned_offset: Option<i64>,
    pub record: Record,
}

/// Stores spooled messages and moves the spool's position. If `from` equals `to`, only reads it.
#[derive(Debug)]
pub struct SpoolReplay {
    pub spool_id: Uuid,
    pub from: u64,
    pub to: u64,
    pub entries: Vec<SpoolEntry>,
    /// If set, the entries are dead-lettered with this error.
    pub rejection: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum SpoolReplayResult {
    /// The number of the first entry that is not stored.
    Position(u64),
    /// PostgreSQL rejected the step with an error that a retry would repeat.
    Rejected(String),
}

/// The findings of one step of the retention worker.
#[derive(Debug)]
pub enum RetentionStep {
    /// The messages before each offset have been deleted.
    Trimmed(Vec<RetentionTarget>),

    /// These partitions were unused. Each is removed if it still ends at the offset.
    Idle(Vec<RetentionTarget>),
}

#[derive(Clone, Debug)]
pub struct RetentionTarget {
    pub tenant: TenantId,
    pub queue: Box<str>,
    pub partition_id: i64,
    pub offset: i64,
}

/// Rows that the leader processes when their time has come. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DueKind {
    Timers,
    ExpiredKeys,
    ExpiredMessages,
    UnusedQueues,
    Policies,
}

/// Processes the earliest due rows of one kind.
#[derive(Clone, Debug)]
pub struct DueStep {
    pub kind: DueKind,
    pub rows_max: usize,
    /// If set, the rows are postponed instead, and timers are charged an attempt with this error.
    pub rejection: Option<String>,
}
