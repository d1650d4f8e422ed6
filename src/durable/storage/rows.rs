//! The values that the engine reads from and writes to PostgreSQL. Times are Unix microseconds.
//!
//! A *segment* is an immutable row of consecutive messages of one partition. A *cursor* is a
//! consumer group's position in a partition; the messages before it are *settled* (completed,
//! dead-lettered or expired). A *discovery* pop selects queues by namespace or task.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio_postgres::Row;
use uuid::Uuid;

use super::{
    ExpiredOffsets, ExpiryCheck, PartitionExpiry, Reservations, StateKey, TenantUsage, Timer,
};
pub use crate::types::QueueName;
use crate::types::{
    DeadLetterReason, Deliveries, ExpiredCounts, KvRow, QueueOptions, StartPosition, StreamValue,
    is_intact, is_intact_plaintext,
};
use queen_auth::Pattern;
use queen_postgres::DbError;
use queen_types::TenantId;

/// The stored hash of a transaction id. The function must never change.
pub(crate) fn hash_of(transaction_id: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(transaction_id)
}

/// The rows of one commit.
#[derive(Debug, Default)]
pub struct WriteSet {
    /// Queues to create or update, by id.
    pub queues: BTreeMap<i64, QueueRow>,
    pub partitions: Vec<NewPartition>,
    pub groups: Vec<NewGroup>,
    pub discoveries: Vec<NewDiscovery>,
    pub segments: Vec<NewSegment>,
    /// The reserved messages of `segments`, by queue id and partition id.
    pub reservations: BTreeMap<(i64, i64), Reservations>,
    /// By group id and partition id.
    pub cursors: BTreeMap<(i64, i64), CursorState>,
    /// The errors that consumers reported for unsettled messages of `cursors`.
    pub cursor_errors: BTreeMap<(i64, i64), Box<str>>,
    pub dead_letters: Vec<NewDeadLetter>,
    /// Ids of dead letters to delete because they were replayed.
    pub replayed_dead_letters: Vec<i64>,
    pub removed_partitions: Vec<i64>,
    /// The cursors of removed partitions, by group id and partition id.
    pub removed_cursors: Vec<(i64, i64)>,
    /// Each spool's replay position: the number of its first entry that is not yet stored.
    pub spool_positions: BTreeMap<Uuid, u64>,
    /// The time of the batch if it replays a spool, because `segments` can then be much older.
    pub spool_replay_us: Option<i64>,
    /// `None` deletes the key.
    pub kv: BTreeMap<StateKey, Option<KvRow>>,
    /// `None` deletes the timer.
    pub timers: BTreeMap<StateKey, Option<Timer>>,
    /// Values with the time of the write. `None` deletes the key.
    pub stream_state: BTreeMap<StreamKey, Option<(StreamValue, i64)>>,
    /// By partition id.
    pub expired_offsets: BTreeMap<i64, PartitionExpiry>,
    /// `true` inserts the expiry check and `false` deletes it.
    pub checks: BTreeMap<ExpiryCheck, bool>,
    pub usage: BTreeMap<TenantId, TenantUsage>,
    /// The next unused id, if it has changed.
    pub next_id: Option<i64>,
    /// Engine time, if a checkpoint is due.
    pub clock_us: Option<i64>,
}

impl WriteSet {
    pub(crate) fn rows(&self) -> usize {
        self.queues.len()
            + self.partitions.len()
            + self.removed_partitions.len()
            + self.groups.len()
            + self.discoveries.len()
            + self.segments.len()
            + self.reservations.len()
            + self.cursors.len()
            + self.dead_letters.len()
            + self.replayed_dead_letters.len()
            + self.spool_positions.len()
            + self.expired_offsets.len()
            + self.checks.len()
            + self.kv.len()
            + self.timers.len()
            + self.stream_state.len()
            + usize::from(self.next_id.or(self.clock_us).is_some())
    }
}

impl QueueName {
    pub(crate) fn from_row(row: &Row) -> Result<QueueName, DbError> {
        Ok(QueueName {
            tenant: TenantId::from_u128(row.try_get::<_, Uuid>("tenant")?.as_u128()),
            name: row.try_get::<_, &str>("name")?.into(),
        })
    }
}

/// The key of one state value of a stream query.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamKey {
    pub(crate) query_id: i64,
    pub(crate) partition_id: i64,
    pub(crate) name: Box<str>,
}

#[derive(Clone, Debug)]
pub struct QueueRow {
    pub id: i64,
    pub tenant: TenantId,
    pub name: Box<str>,
    /// Empty if the queue has none; likewise `task`.
    pub namespace: Box<str>,
    pub task: Box<str>,
    pub options: QueueOptions,
    pub expired: ExpiredCounts,
    pub created_us: i64,
}

/// A queue as loaded into the cache, without its partitions.
#[derive(Debug, Default)]
pub struct QueueLoad {
    /// `None` if the queue does not exist. It can have groups nevertheless.
    pub queue: Option<QueueRow>,
    /// Ids and names of the consumer groups.
    pub groups: Vec<(i64, Arc<str>)>,
    pub(crate) conflated_groups: Vec<i64>,
    /// Ids and names of the stream queries that read the queue.
    pub(crate) stream_queries: Vec<(i64, Box<str>)>,
    pub has_partitions: bool,
    /// The read had no room for the groups, so the queue must be loaded again.
    pub(crate) is_deferred: bool,
}

#[derive(Clone, Debug)]
pub struct NewPartition {
    pub id: i64,
    pub queue_id: i64,
    pub name: Arc<str>,
    pub created_us: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PartitionLookup {
    Id(i64),
    Name { queue_id: i64, name: Arc<str> },
}

#[derive(Clone, Debug, Default)]
pub struct PartitionRow {
    pub id: i64,
    pub queue_id: i64,
    pub name: Arc<str>,
    /// The oldest retained offset.
    pub first_offset: i64,
    pub next_offset: i64,
    /// Creation time of the last message, or 0.
    pub written_us: i64,
    /// The stored cursors, with their group ids.
    pub cursors: Vec<(i64, CursorState)>,
    /// The cursors were not read, because the queue has many groups.
    pub omits_cursors: bool,
    pub expired: Option<Box<ExpiredOffsets>>,
    pub reservations: Reservations,
}

/// Reads the cursor of one group in a partition, or those of all groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CursorRead {
    pub partition_id: i64,
    pub group_id: Option<i64>,
}

#[derive(Clone, Debug)]
pub struct NewGroup {
    pub id: i64,
    pub queue: QueueName,
    pub name: Arc<str>,
    pub start: StartPosition,
    pub conflation: bool,
    pub created_us: i64,
}

/// A group's position in a partition. A cursor without a row has the default value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CursorState {
    /// The first offset that is not settled.
    pub committed: i64,
    /// The end of the last delivery, exclusive.
    pub batch_end: i64,
    /// The lease on `committed..batch_end`.
    pub lease_id: Option<Uuid>,
    pub lease_until_us: i64,
    /// The duration of the last lease that a pop has taken, without extensions, or 0.
    pub lease_s: i32,
    /// Failures counted against the message at `committed`.
    pub retries: i32,
    /// Deliveries since `committed` last moved.
    pub attempts: i32,
    /// Read it through `deliveries`.
    pub earlier_deliveries: Deliveries,
    /// Earlier expired leases of the message at `committed`. Read it through `queue::crashes`.
    pub expired_leases: i32,
    /// Nothing is delivered before this time (`retryDelay`).
    pub held_until_us: i64,
    /// When a message was last settled, or 0.
    pub settled_us: i64,
    pub settled_count: i64,
    /// Messages before this offset are delivered in small parts (`maxDeliveries`, or after their
    /// batch has failed as a whole).
    pub isolated_end: i64,
    /// The time of the last delivery that did not repeat an unsettled message, or 0.
    pub delivered_us: i64,
    /// When a consumer last settled a message, here or under a lease that this renewed, or 0.
    /// Unlike `settled_us`, it ignores expiry.
    pub acked_us: i64,
}

impl CursorState {
    /// A cursor that has settled everything before `offset`.
    pub(crate) fn at(offset: i64) -> CursorState {
        CursorState { committed: offset, batch_end: offset, ..CursorState::default() }
    }

    /// How often each unsettled message has been delivered.
    pub(crate) fn deliveries(&self) -> Deliveries {
        self.earlier_deliveries.with_last(self.committed..self.batch_end)
    }

    /// Keeps the last delivery from counting for the messages from `offset` on.
    pub(crate) fn give_back(&mut self, offset: i64) {
        self.earlier_deliveries = self.earlier_deliveries.with_only(self.committed..offset);
    }

    pub(crate) fn is_leased(&self, now_us: i64) -> bool {
        self.lease_id.is_some() && self.lease_until_us > now_us
    }
}

/// A search for the cursors that hold a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseLookup {
    pub lease_id: Uuid,
    /// Other tenants' groups are not read. `None` for an id that does not come from a client.
    pub tenant: Option<TenantId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeasedCursor {
    pub(crate) partition_id: i64,
    pub(crate) group_id: i64,
}

/// An id that no group has. It has no cursors, so a backlog scan for it finds every partition with
/// messages.
pub(crate) const NO_GROUP_ID: i64 = 0;

/// One page of the search for partitions in which a group has unconsumed messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BacklogScan {
    pub queue_id: i64,
    pub group_id: i64,
    /// The page starts after this partition name.
    pub after: Box<str>,
}

#[derive(Debug, Default)]
pub struct BacklogPage {
    pub partition_ids: Vec<i64>,
    /// `None` on the last page.
    pub continue_after: Option<Box<str>>,
}

/// The parameters of a discovery pop. An empty namespace or task matches every queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Selector {
    pub tenant: TenantId,
    pub namespace: Arc<str>,
    pub task: Arc<str>,
    pub group: Arc<str>,
    /// The names that the pop's token may consume; `None` for all. It is part of the key only
    /// in memory, because a pop that finds nothing must not hide messages from pops with other tokens.
    pub(crate) permitted: Option<Arc<[Pattern]>>,
}

impl Selector {
    pub fn new(tenant: TenantId, namespace: &str, task: &str, group: &str) -> Selector {
        Selector {
            tenant,
            namespace: namespace.into(),
            task: task.into(),
            group: group.into(),
            permitted: None,
        }
    }

    pub(crate) fn permits(&self, queue: &str) -> bool {
        self.permitted.as_ref().is_none_or(|patterns| patterns.iter().any(|one| one.matches(queue)))
    }

    /// The permitted names as a parameter for `LIKE ANY`.
    pub(super) fn like_patterns(&self) -> Vec<String> {
        self.permitted.as_deref().map_or_else(|| vec!["%".to_owned()], like_patterns)
    }

    pub fn matches(&self, queue: &QueueRow) -> bool {
        self.tenant == queue.tenant && self.selects(&queue.name, &queue.namespace, &queue.task)
    }

    /// Like [`Selector::matches`], for a queue of the same tenant.
    pub(crate) fn selects(&self, queue: &str, namespace: &str, task: &str) -> bool {
        (self.namespace.is_empty() || *self.namespace == *namespace)
            && (self.task.is_empty() || *self.task == *task)
            && self.permits(queue)
    }
}

/// The parameters of a pop that count only when it registers its group.
#[derive(Clone, Copy, Debug)]
pub struct GroupOptions {
    pub start: StartPosition,
    pub conflation: bool,
}

/// The first discovery pop of a group, or the first with a token's scope.
#[derive(Clone, Debug)]
pub struct NewDiscovery {
    pub selector: Selector,
    pub since_us: i64,
    pub options: GroupOptions,
}

/// A queue with the namespace and task that it is about to get.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct QueueLabels {
    pub queue: QueueName,
    pub namespace: Arc<str>,
    pub task: Arc<str>,
}

/// A group with a stored discovery that matches a [`QueueLabels`].
#[derive(Clone, Debug)]
pub struct MatchingGroup {
    pub name: Arc<str>,
    /// The time of its first discovery pop.
    pub since_us: i64,
    pub options: GroupOptions,
}

/// Converts the patterns of a token's scope to a parameter for `LIKE ANY`.
pub(crate) fn like_patterns<'a>(patterns: impl IntoIterator<Item = &'a Pattern>) -> Vec<String> {
    let convert = |pattern: &Pattern| {
        let literal = pattern.text.replace('\\', r"\\").replace('%', r"\%").replace('_', r"\_");
        if pattern.is_prefix { literal + "%" } else { literal }
    };
    // PostgreSQL rejects NUL, which no name contains.
    patterns.into_iter().filter(|pattern| !pattern.text.contains('\0')).map(convert).collect()
}

/// Records a group's first discovery pop. The group reads queues created since then from their
/// first message.
#[derive(Clone, Debug)]
pub struct DiscoveryRow {
    pub since_us: i64,
    /// Ids of queues that are exempt from this rule, because the group was deleted from them.
    pub(crate) excepted: Vec<i64>,
}

/// Maximum number of queues in a [`DiscoveryLoad`].
pub(crate) const DISCOVERY_PAGE_QUEUES: usize = if cfg!(test) { 64 } else { 1_024 };

/// A position among the queues that match a selector, which are sorted by task and then by name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct QueuePosition {
    pub task: Arc<str>,
    pub name: Arc<str>,
}

impl QueuePosition {
    /// The position before the first matching queue.
    pub fn start_of(selector: &Selector) -> QueuePosition {
        QueuePosition { task: selector.task.clone(), name: "".into() }
    }
}

/// A page of the queues that match a selector.
#[derive(Debug)]
pub struct DiscoveryLoad {
    /// Valid only on the first page.
    pub row: Option<DiscoveryRow>,
    /// Whether `row` exists, and has its options and the names that the selector permits.
    pub(crate) is_recorded: bool,
    /// Fewer than `DISCOVERY_PAGE_QUEUES` only on the last page.
    pub queues: Vec<QueuePosition>,
}

#[derive(Clone, Debug)]
pub struct NewSegment {
    pub partition_id: i64,
    pub base_offset: i64,
    pub count: i32,
    /// Creation time of the last message.
    pub created_us: i64,
    /// `hash_of` each transaction id, little-endian.
    pub hashes: Bytes,
    pub payload: Bytes,
}

#[derive(Clone, Debug)]
pub struct NewDeadLetter {
    pub queue_id: i64,
    pub partition_id: i64,
    pub group: Box<str>,
    pub offset: i64,
    pub error: Box<str>,
    pub retries: i32,
    pub attempts: i32,
    pub reason: DeadLetterReason,
    pub failed_us: i64,
    pub transaction_id: Box<str>,
    /// The message, packed as a segment of one.
    pub record: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct OffsetRange {
    pub partition_id: i64,
    pub start: i64,
    pub end: i64,
}

/// The transaction id hashes of one segment.
#[derive(Clone, Debug)]
pub struct HashRow {
    pub base_offset: i64,
    pub created_us: i64,
    pub hashes: Bytes,
}

impl HashRow {
    /// Offsets and hashes.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = (i64, u64)> {
        let hashes = self.hashes.as_chunks().0.iter().enumerate();
        hashes.map(|(index, hash)| (self.base_offset + index as i64, u64::from_le_bytes(*hash)))
    }
}

/// Reads the segments of `start..required_end`, and those up to `end` if they are small.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SegmentRead {
    pub partition_id: i64,
    pub start: i64,
    pub required_end: i64,
    pub end: i64,
}

impl SegmentRead {
    pub fn exact(partition_id: i64, Range { start, end }: Range<i64>) -> SegmentRead {
        SegmentRead { partition_id, start, required_end: end, end }
    }
}

#[derive(Clone, Debug)]
pub struct Segment {
    pub range: Range<i64>,
    pub payload: Bytes,
    pub content: SegmentContent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentContent {
    Plaintext,
    /// At least one message is not plain JSON.
    Encrypted,
    /// The row is malformed or missing. The payload is empty.
    Corrupt,
}

/// The result of a [`SegmentRead`].
#[derive(Debug, Default)]
pub struct SegmentLoad {
    /// Retention has removed at least the messages before this offset.
    pub first_offset: i64,
    /// Consecutive segments. They end early if the read reached its byte limit.
    pub segments: Vec<Segment>,
}

impl SegmentLoad {
    /// Validates the rows that overlap a read, in offset order. A row without a payload was over
    /// the byte limit. Gaps become corrupt segments.
    pub(crate) fn new(
        read: &SegmentRead,
        first_offset: i64,
        rows: Vec<(Range<i64>, Option<Bytes>)>,
    ) -> SegmentLoad {
        let corrupt =
            |range| Segment { range, payload: Bytes::new(), content: SegmentContent::Corrupt };
        let mut segments = Vec::new();
        let mut next = read.start.max(first_offset);
        for (range, payload) in rows.into_iter().chain([(read.end..read.end, None)]) {
            segments.extend((next < range.start).then(|| corrupt(next..range.start)));
            let Some(payload) = payload else { break };
            let count = (range.end - range.start) as i32;
            next = range.end;
            let content = if is_intact_plaintext(&payload, count) {
                SegmentContent::Plaintext
            } else if is_intact(&payload, count) {
                SegmentContent::Encrypted
            } else {
                segments.push(corrupt(range));
                continue;
            };
            segments.push(Segment { range, payload, content });
        }
        SegmentLoad { first_offset, segments }
    }
}
