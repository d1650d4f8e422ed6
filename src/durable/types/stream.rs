//! Commands and replies of stream processing (see `docs/guides/streams.md`).
//!
//! A stream query runs in a client, the runner, which pops from a source queue and commits its
//! results as a [`Cycle`]. An id is `None` if the client sent text that is not a valid id.

use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::{RollbackReason, Transaction};

/// The result of processing one source partition: state changes, pushes and an ack, which commit
/// atomically.
#[derive(Clone, Debug)]
pub struct Cycle {
    pub(crate) query_id: Option<i64>,
    pub(crate) partition_id: Option<i64>,
    /// Defaults to `streams.<query name>`.
    pub(crate) group: Option<Box<str>>,
    /// Changes to the query's state, applied in order. `None` deletes the key.
    pub(crate) state: Vec<(Box<str>, Option<StreamValue>)>,
    /// The pushes, and the ack if it settles any message.
    pub(crate) transaction: Transaction,
    /// `None` for a flush: a cycle that consumes no messages, and so needs no lease.
    pub(crate) lease: Option<CycleLease>,
}

/// A value in a stream query's state.
#[derive(Clone, Debug)]
pub struct StreamValue {
    /// JSON text, exactly as received.
    pub(crate) json: Bytes,
    /// The value's numeric `windowEnd` member, by which reads can filter.
    pub(crate) window_end_ms: Option<f64>,
}

/// The lease under which the runner popped the cycle's input.
#[derive(Clone, Debug)]
pub(crate) struct CycleLease {
    pub(crate) id: Box<str>,
    /// The runner's message count. It is echoed but not used, because after a `filter` or
    /// `flat_map` the Python SDK counts outputs instead of messages.
    pub(crate) count: u32,
    /// Whether to end the lease even if some of its messages are not settled.
    pub(crate) release: bool,
}

#[derive(Debug)]
pub struct CycleOutcome {
    pub(crate) cycle: Cycle,
    pub(crate) result: Result<CommittedCycle, CycleError>,
}

#[derive(Debug)]
pub(crate) struct CommittedCycle {
    pub(crate) source_queue: Arc<str>,
    pub(crate) lease_released: bool,
    pub(crate) dead_lettered: bool,
}

/// Why a cycle was rolled back.
#[derive(Debug)]
pub(crate) enum CycleError {
    /// The query does not exist, or the partition is not in its source queue.
    UnknownSource,
    /// The cycle's lease is not the current one on the partition.
    Lease,
    /// The cycle has no lease, and the group has one on the partition.
    PartitionLeased,
    /// The cycle has no lease, and deletes a key that does not exist.
    KeyGone,
    Transaction(RollbackReason),
}

/// Leases partitions that have no unread messages, so that one runner can close their windows.
#[derive(Clone, Debug)]
pub struct StreamClaim {
    pub(crate) query_id: Option<i64>,
    /// Each id as sent and as parsed.
    pub(crate) partitions: Vec<(Box<str>, Option<i64>)>,
    /// Defaults to `streams.<query name>`.
    pub(crate) group: Option<Box<str>>,
    pub(crate) lease_s: u32,
}

#[derive(Debug)]
pub struct ClaimOutcome {
    /// `None` if no partition was claimed.
    pub(crate) lease_id: Option<Uuid>,
    pub(crate) lease_s: u32,
    pub(crate) now_us: i64,
    pub(crate) partitions: Vec<ClaimResult>,
}

#[derive(Debug)]
pub(crate) struct ClaimResult {
    pub(crate) partition_id: Box<str>,
    /// Empty if the partition is missing.
    pub(crate) partition: Arc<str>,
    pub(crate) status: ClaimStatus,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimStatus {
    /// The caller now holds a lease until this time.
    Claimed { until_us: i64 },
    /// Another lease is active until this time.
    Busy { until_us: i64 },
    /// The group has unread messages in the partition, or is not registered on the queue.
    Backlog,
    /// The query or the partition was not found.
    Missing,
}
