//! The interface through which the engine's workers read and write the database.

use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use uuid::Uuid;

use super::{
    BacklogPage, BacklogScan, CheckScan, CursorRead, CursorState, DeadLetterPage, DiscoveryLoad,
    DuePage, DueScan, ExpiryCheck, HashRow, LeaseLookup, LeasedCursor, MatchingGroup, NewGroup,
    OffsetRange, PartitionLookup, PartitionRow, QueueLabels, QueueLoad, QueueName, QueuePosition,
    SegmentLoad, SegmentRead, Selector, SkippedPartition, StateKey, StateRow, TenantChecks, Timer,
};
use crate::types::{Cancellation, DueKind, Replay};
use queen_postgres::DbError;
use queen_types::TenantId;

/// Offsets that one bulk read covers, which bounds the time it occupies a worker.
pub(crate) const READ_OFFSETS_MAX: i64 = 32_768;

/// Positional statement parameters.
pub(crate) type Params<'a> = &'a [&'a (dyn ToSql + Sync)];

/// The database as the engine's workers use it. Unit tests substitute an in-memory store.
///
/// Each call is one round trip. Methods that take a slice return one result per element.
pub trait Store {
    /// The inner error reports a queue with invalid stored options, without failing the others.
    fn load_queues(
        &mut self,
        keys: &[QueueName],
    ) -> Result<Vec<Result<QueueLoad, DbError>>, DbError>;

    fn load_partitions(
        &mut self,
        keys: &[PartitionLookup],
    ) -> Result<Vec<Option<PartitionRow>>, DbError>;

    /// Returns the stored cursors, with their group ids.
    fn load_cursors(
        &mut self,
        reads: &[CursorRead],
    ) -> Result<Vec<Vec<(i64, CursorState)>>, DbError>;

    fn find_partition_owners(&mut self, ids: &[i64]) -> Result<Vec<Option<QueueName>>, DbError>;

    /// Returns a bounded number of bytes, but at least one required segment.
    fn read_segments(&mut self, reads: &[SegmentRead]) -> Result<Vec<SegmentLoad>, DbError>;

    /// Like [`Store::read_segments`], but truncates large payloads. The result must not be cached.
    fn read_headers(&mut self, reads: &[SegmentRead]) -> Result<Vec<SegmentLoad>, DbError>;

    /// Returns the transaction id hashes of the segments that overlap each range, in offset order.
    fn read_hashes(&mut self, ranges: &[OffsetRange]) -> Result<Vec<Vec<HashRow>>, DbError>;

    fn scan_backlog(&mut self, scans: &[BacklogScan]) -> Result<Vec<BacklogPage>, DbError>;

    /// Counts the messages that some group has not consumed.
    fn count_backlog(&mut self, queue_id: i64) -> Result<i64, DbError>;

    fn load_discovery(
        &mut self,
        selector: &Selector,
        after: &QueuePosition,
    ) -> Result<DiscoveryLoad, DbError>;

    /// Returns `None` for the queues whose groups did not fit in the read, but never for the first.
    fn load_matching_groups(
        &mut self,
        keys: &[QueueLabels],
    ) -> Result<Vec<Option<Vec<MatchingGroup>>>, DbError>;

    /// Reads the cursors of each group at most once, however many of the leases name it.
    fn find_leases(&mut self, keys: &[LeaseLookup]) -> Result<Vec<Vec<LeasedCursor>>, DbError>;

    fn find_dead_letters(
        &mut self,
        tenant: TenantId,
        replay: &Replay,
        cancellation: &Cancellation,
    ) -> Result<DeadLetterPage, DbError>;

    /// Returns a spool's replay position: the number of its first entry that is not yet stored.
    fn spool_position(&mut self, spool_id: Uuid) -> Result<u64, DbError>;

    fn load_state(&mut self, keys: &[StateKey]) -> Result<Vec<StateRow>, DbError>;

    /// Returns a bounded number of decompressed bytes, but at least one timer if any is due.
    fn find_due_timers(
        &mut self,
        scan: DueScan,
        skipped_queues: &[QueueName],
        skipped_partitions: &[SkippedPartition],
    ) -> Result<DuePage<Timer>, DbError>;

    /// Returns each key with its expiry time.
    fn find_expired_keys(&mut self, scan: DueScan) -> Result<DuePage<(i64, StateKey)>, DbError>;

    fn find_due_checks(
        &mut self,
        kind: DueKind,
        scan: DueScan,
    ) -> Result<DuePage<ExpiryCheck>, DbError>;

    /// Finds due checks for expired messages, in the queues that follow `after_queue_id`.
    fn find_checks_by_tenant(
        &mut self,
        scan: DueScan,
        after_queue_id: i64,
    ) -> Result<TenantChecks, DbError>;

    fn find_queue_checks(
        &mut self,
        scan: CheckScan,
        rows_max: usize,
    ) -> Result<DuePage<ExpiryCheck>, DbError>;

    /// Commits a group with its start position in every partition.
    fn register_group(&mut self, group: &NewGroup) -> Result<(), DbError>;

    /// Runs a statement that changes nothing.
    fn read(&mut self, sql: &str, params: Params<'_>) -> Result<Vec<Row>, DbError>;

    /// Commits a statement, provided that the term is current.
    fn write(&mut self, sql: &str, params: Params<'_>) -> Result<Vec<Row>, DbError>;
}
