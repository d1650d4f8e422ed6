//! The stored state of message expiry (TTL): which offsets of a partition have expired, and the
//! scheduled *checks* that look for more. The background *expiry scan* runs the due checks.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::{Buf, BufMut};
use roaring::RoaringTreemap;
use tokio_postgres::Row;

use super::{BacklogPage, BacklogScan, DuePage, NO_GROUP_ID, NewPartition, QueueName, Store};
use crate::types::{DueKind, ExpiredCounts};
use queen_postgres::DbError;

/// Maximum number of checks loaded at once when a full queue tries to free space before the expiry
/// scan.
const SCAN_CHECKS_MAX: usize = 1_024;

/// The expired messages of a partition. They remain in their immutable segments until retention
/// deletes those.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExpiredOffsets {
    /// Every message before this offset has expired.
    pub(crate) before: i64,
    /// Later messages that have expired. Those that all groups have passed are removed.
    pub(crate) holes: RoaringTreemap,
    /// All groups have passed this offset at some time. An earlier message that had expired when a
    /// group was created or rewound gets no further dead letter.
    pub(crate) consumed_before: i64,
    /// Pairs of an expired offset and the id of a group for which that message has yet to end: the
    /// group's lease may still complete it, or its dead letter did not fit in the batch.
    pub(crate) deferred: BTreeSet<(i64, i64)>,
    /// The deferred offsets that were dropped or republished, which is done once for all groups.
    pub(crate) disposed: BTreeSet<i64>,
}

impl ExpiredOffsets {
    pub(crate) fn contains(&self, offset: i64) -> bool {
        offset < self.before || self.holes.contains(offset as u64)
    }

    /// Counts the entries of `holes` at or after `offset`.
    pub(crate) fn holes_from(&self, offset: i64) -> i64 {
        count_from(&self.holes, offset)
    }

    /// The first offset at or after `offset` that has not expired.
    pub(crate) fn skip(&self, offset: i64) -> i64 {
        let start = offset.max(self.before);
        if !self.contains(start) {
            return start;
        }
        // A binary search for the end of the run of holes.
        let holes = self.holes_from(start);
        (0..=holes.ilog2()).rev().fold(start, |end, bit| {
            let probe = end + (1 << bit);
            if holes - self.holes_from(probe) == probe - start { probe } else { end }
        })
    }

    /// The first offset at or after `offset` that has not expired, or is deferred for the group.
    pub(crate) fn next_for(&self, group_id: i64, offset: i64) -> i64 {
        let live = self.skip(offset);
        self.deferred_for(group_id, offset..live).next().unwrap_or(live)
    }

    /// The offsets in `range` that are deferred for the group.
    pub(crate) fn deferred_for(
        &self,
        group_id: i64,
        range: Range<i64>,
    ) -> impl Iterator<Item = i64> {
        let pairs = self.deferred.range((range.start, 0)..(range.end.max(range.start), 0));
        pairs.filter(move |pair| pair.1 == group_id).map(|pair| pair.0)
    }

    /// Counts the offsets in `range` that have expired, and are not deferred for the group.
    pub(crate) fn count_settled(&self, group_id: i64, range: Range<i64>) -> i64 {
        let head_end = self.before.min(range.end).max(range.start);
        let holes = self.holes_from(head_end) - self.holes_from(range.end.max(head_end));
        head_end - range.start + holes - self.deferred_for(group_id, range).count() as i64
    }

    /// Records that a deferred message has ended for the group.
    pub(crate) fn resolve(&mut self, offset: i64, group_id: i64) {
        self.deferred.remove(&(offset, group_id));
        if self.deferred.range((offset, 0)..(offset + 1, 0)).next().is_none() {
            self.disposed.remove(&offset);
        }
    }

    /// Drops the holes that no longer matter, given the position of the slowest group.
    pub(crate) fn compact(&mut self, first_offset: i64, slowest: i64) {
        self.before = self.skip(first_offset);
        self.consumed_before = self.consumed_before.max(slowest);
        self.holes.remove_range(..self.before.max(slowest) as u64);
    }

    /// Encodes everything but `before`, which has its own column. A disposed offset is stored like
    /// one that is deferred for [`NO_GROUP_ID`].
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.put_i64_le(self.consumed_before);
        self.holes.serialize_into(&mut bytes).expect("writing to memory");
        let disposed = self.disposed.iter().map(|&offset| (offset, NO_GROUP_ID));
        for (offset, group_id) in self.deferred.iter().copied().chain(disposed) {
            bytes.put_i64_le(offset);
            bytes.put_i64_le(group_id);
        }
        bytes
    }

    pub(crate) fn from_row(row: &Row) -> Result<Option<Box<ExpiredOffsets>>, DbError> {
        let before = row.try_get::<_, Option<i64>>("expired_before")?.unwrap_or(0);
        let decode = |mut bytes: &[u8]| {
            // A purge stores no bytes. Corrupt ones can only make a message expire twice.
            let consumed_before = bytes.try_get_i64_le().unwrap_or(0);
            let holes = RoaringTreemap::deserialize_from(&mut bytes).unwrap_or_default();
            let (disposed, deferred): (BTreeSet<_>, _) =
                std::iter::from_fn(|| bytes.try_get_i64_le().ok().zip(bytes.try_get_i64_le().ok()))
                    .partition(|&(_, group_id)| group_id == NO_GROUP_ID);
            let disposed = disposed.into_iter().map(|(offset, _)| offset).collect();
            Box::new(ExpiredOffsets { before, holes, consumed_before, deferred, disposed })
        };
        Ok(row.try_get::<_, Option<&[u8]>>("expired")?.map(decode))
    }
}

/// Counts the entries at or after `offset`.
pub(crate) fn count_from(offsets: &RoaringTreemap, offset: i64) -> i64 {
    let earlier = (offset as u64).checked_sub(1).map_or(0, |last| offsets.rank(last));
    (offsets.len() - earlier) as i64
}

/// A partition row whose expired offsets have changed.
#[derive(Debug)]
pub struct PartitionExpiry {
    pub(crate) partition: NewPartition,
    pub(crate) expired: ExpiredOffsets,
    /// The holes that are not reserved. A backlog counts reserved messages by their recipient's
    /// cursor alone, so that none is subtracted twice.
    pub(crate) counted_holes: RoaringTreemap,
    /// Zero, the position of each cursor, and the end of the holes, which a seek or a new group can
    /// pass without changing this row. Statistics need the number of holes after each.
    pub(crate) positions: BTreeSet<i64>,
}

impl PartitionExpiry {
    /// Maps the positions to an array literal, because parameters cannot be arrays of arrays.
    pub(super) fn array(&self, value: impl Fn(i64) -> i64) -> String {
        let values = Vec::from_iter(self.positions.iter().map(|&offset| value(offset).to_string()));
        format!("{{{}}}", values.join(","))
    }
}

pub(crate) fn expired_counts_of(row: &Row) -> Result<ExpiredCounts, DbError> {
    Ok(ExpiredCounts {
        dlq: row.try_get("expired_dlq")?,
        forwarded: row.try_get("expired_forwarded")?,
        dropped: row.try_get("expired_dropped")?,
    })
}

/// A scheduled expiry check. Running it consults the cache, so an early or repeated one is harmless.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExpiryCheck {
    pub(crate) due_us: i64,
    pub queue_id: i64,
    pub(crate) subject: CheckSubject,
    pub(crate) queue: QueueName,
}

/// The messages or queue that a check examines. Its JSON form is stored, so names must not change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CheckSubject {
    /// The oldest messages of the partition with this id, and its [`ExpiredOffsets::deferred`]
    /// ones.
    Head(i64),
    /// A segment in which some messages have their own TTL.
    Segment { partition_id: i64, start: i64, end: i64 },
    /// The consumed messages from `start` on, which have become pending again.
    Rewound { partition_id: i64, start: i64 },
    /// The partitions after this name, because the queue's TTL has changed.
    Partitions { after: Box<str> },
    /// The partitions after this name, because a group has moved back in all of them.
    RewoundPartitions { after: Box<str> },
    /// The backlog over `maxSize`.
    Overflow,
    /// Whether the queue itself has expired.
    Unused,
}

/// The earliest due checks of each tenant, among a bounded number of queues.
#[derive(Debug)]
pub struct TenantChecks {
    pub checks: Vec<ExpiryCheck>,
    /// The next search continues after this queue. Zero if this one reached the last queue.
    pub after_queue_id: i64,
}

/// The checks of one queue that are due by a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CheckScan {
    pub(crate) queue_id: i64,
    pub(crate) until_us: i64,
}

impl CheckScan {
    /// Returns a bounded number of [`CheckSubject::Head`] and [`CheckSubject::Segment`] subjects.
    pub(crate) fn fetch(self, store: &mut dyn Store) -> Result<DuePage<CheckSubject>, DbError> {
        let page = store.find_queue_checks(self, SCAN_CHECKS_MAX)?;
        let mut rows = Vec::new();
        for check in page.rows {
            match check.subject {
                CheckSubject::Head(_) | CheckSubject::Segment { .. } => rows.push(check.subject),
                CheckSubject::Rewound { partition_id, .. } => {
                    rows.push(CheckSubject::Head(partition_id))
                }
                _ if rows.len() < SCAN_CHECKS_MAX => {
                    let ids = check.scan_partitions(store)?.partition_ids;
                    rows.extend(ids.into_iter().map(CheckSubject::Head));
                }
                _ => {}
            }
        }
        // Checks that did not fit are left to the expiry scan.
        let next_due_us = page.next_due_us.max(self.until_us);
        Ok(DuePage { rows, next_due_us })
    }
}

impl ExpiryCheck {
    /// Reads the next page of partitions, if the check concerns all of them.
    pub(crate) fn scan_partitions(&self, store: &mut dyn Store) -> Result<BacklogPage, DbError> {
        let (CheckSubject::Partitions { after } | CheckSubject::RewoundPartitions { after }) =
            &self.subject
        else {
            return Ok(BacklogPage::default());
        };
        let scan =
            BacklogScan { queue_id: self.queue_id, group_id: NO_GROUP_ID, after: after.clone() };
        Ok(store.scan_backlog(&[scan])?.remove(0))
    }

    pub(crate) fn kind(&self) -> DueKind {
        match self.subject {
            CheckSubject::Unused => DueKind::UnusedQueues,
            _ => DueKind::ExpiredMessages,
        }
    }

    pub(super) fn subject_json(&self) -> String {
        serde_json::to_string(&self.subject).expect("subjects are serializable")
    }

    pub(super) fn from_row(row: &Row) -> Result<ExpiryCheck, DbError> {
        Ok(ExpiryCheck {
            due_us: row.try_get("due_us")?,
            queue_id: row.try_get("queue_id")?,
            subject: serde_json::from_str(row.try_get("subject")?).map_err(|error| {
                DbError::Statement {
                    reason: format!("invalid row in queen.expiry_check: {error}"),
                    retryable: false,
                    sqlstate: None,
                }
            })?,
            queue: QueueName::from_row(row)?,
        })
    }
}
