//! Commands and replies of stream processing. An id is `None` if the client's text is not an id.

use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::{RollbackReason, Transaction};

/// One step of a stream on one source partition. All of it commits, or none.
#[derive(Clone, Debug)]
pub struct Cycle {
    pub query_id: Option<i64>,
    pub partition_id: Option<i64>,
    /// Defaults to `streams.<query name>`.
    pub group: Option<Box<str>>,
    /// Applied in order. `None` deletes the key.
    pub state: Vec<(Box<str>, Option<StreamValue>)>,
    /// The pushes, and the ack if it settles any message.
    pub transaction: Transaction,
    /// `None` for a flush, which needs no lease and leaves the cursor alone.
    pub lease: Option<CycleLease>,
}

#[derive(Clone, Debug)]
pub struct StreamValue {
    /// JSON text, exactly as received.
    pub json: Bytes,
    /// The value's numeric `windowEnd` member, by which reads can filter.
    pub window_end_ms: Option<f64>,
}

#[derive(Clone, Debug)]
pub struct CycleLease {
    pub id: Box<str>,
    /// Only echoed: after a `filter` or `flat_map`, the Python SDK counts outputs instead of messages.
    pub count: u32,
    /// Whether to end the lease even if some of its messages are not settled.
    pub release: bool,
}

#[derive(Debug)]
pub struct CycleOutcome {
    pub cycle: Cycle,
    pub result: Result<CommittedCycle, CycleError>,
}

#[derive(Debug)]
pub struct CommittedCycle {
    pub source_queue: Arc<str>,
    pub lease_released: bool,
    pub dead_lettered: bool,
}

/// Why a cycle was rolled back.
#[derive(Debug)]
pub enum CycleError {
    UnknownSource,
    Lease,
    Transaction(RollbackReason),
}

/// Leases partitions that have no unread messages, so that one runner can close their windows.
#[derive(Clone, Debug)]
pub struct StreamClaim {
    pub query_id: Option<i64>,
    /// Each id as sent and as parsed.
    pub partitions: Vec<(Box<str>, Option<i64>)>,
    /// Defaults to `streams.<query name>`.
    pub group: Option<Box<str>>,
    pub lease_s: u32,
}

#[derive(Debug)]
pub struct ClaimOutcome {
    /// `None` if no partition was claimed.
    pub lease_id: Option<Uuid>,
    pub lease_s: u32,
    pub now_us: i64,
    pub partitions: Vec<ClaimResult>,
}

#[derive(Debug)]
pub struct ClaimResult {
    pub partition_id: Box<str>,
    /// Empty if the partition is missing.
    pub partition: Arc<str>,
    pub status: ClaimStatus,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimStatus {
    Claimed { until_us: i64 },
    Busy { until_us: i64 },
    Backlog,
    Missing,
}
