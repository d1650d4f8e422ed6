//! Reads stored messages from PostgreSQL, by segment or by transaction id. A *segment* is an
//! immutable row that contains consecutive messages of one partition.
//!
//! The queries in `api::browse` and `api::fetch` call these functions on a query worker.

use bytes::Bytes;
use tokio_postgres::Row;

use crate::query::{QueryContext, QueryResult};
use crate::storage::hash_of;
use crate::types::{Record, records};

/// Candidate segments per round trip of a hash search. The first one nearly always matches.
const HASH_SEARCH_BATCH: i64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentKey {
    pub(super) partition_id: i64,
    /// The offset of the segment's first message.
    pub(super) base_offset: i64,
}

pub(super) struct Segment {
    pub(super) key: SegmentKey,
    /// The number of records that `payload` should contain.
    pub(super) count: i32,
    pub(super) payload: Bytes,
}

/// A record, still encrypted if it was stored that way, and its location.
pub(super) struct LocatedMessage {
    pub(super) segment: SegmentKey,
    pub(super) offset: i64,
    pub(super) record: Record,
}

impl Segment {
    pub(super) fn messages(&self) -> impl Iterator<Item = LocatedMessage> {
        let segment = self.key;
        records(&self.payload)
            .zip(segment.base_offset..)
            .map(move |(record, offset)| LocatedMessage { segment, offset, record })
    }
}

/// Returns one element per key: `None` if the segment has been deleted. The keys must come from a
/// statement that checked the tenant.
pub(super) fn read_segments(
    context: &mut QueryContext<'_>,
    keys: &[SegmentKey],
) -> QueryResult<Vec<Option<Segment>>> {
    let partition_ids: Vec<i64> = keys.iter().map(|key| key.partition_id).collect();
    let base_offsets: Vec<i64> = keys.iter().map(|key| key.base_offset).collect();
    let rows =
        context.query(include_str!("sql/read_segments.sql"), &[&partition_ids, &base_offsets])?;
    let mut segments: Vec<_> = keys.iter().map(|_| None).collect();
    for row in rows {
        let index = array_index(&row)?;
        segments[index] = Some(Segment {
            key: keys[index],
            count: row.try_get("count")?,
            payload: Bytes::copy_from_slice(row.try_get("payload")?),
        });
    }
    Ok(segments)
}

/// Returns the 0-based index of the array parameter element that produced `row`.
pub(super) fn array_index(row: &Row) -> QueryResult<usize> {
    let ordinal: i64 = row.try_get("ordinal")?;
    Ok(usize::try_from(ordinal - 1).expect("SQL arrays are 1-based"))
}

/// Finds the newest message with `transaction_id`, using the id hashes stored with each segment.
pub(super) fn find_message(
    context: &mut QueryContext<'_>,
    partition_id: i64,
    transaction_id: &str,
) -> QueryResult<Option<LocatedMessage>> {
    let hash = &hash_of(transaction_id.as_bytes()).to_le_bytes()[..];
    let mut base_offset = i64::MAX;
    loop {
        let rows = context.query(
            include_str!("sql/find_by_hash.sql"),
            &[&partition_id, &base_offset, &hash, &HASH_SEARCH_BATCH],
        )?;
        if rows.is_empty() {
            return Ok(None);
        }
        for row in &rows {
            base_offset = row.try_get("base_offset")?;
            // The SQL substring search also matches bytes that straddle two hashes.
            let hashes: &[u8] = row.try_get("hashes")?;
            if !hashes.chunks(hash.len()).any(|stored| stored == hash) {
                continue;
            }
            // One at a time, because each can be as large as a request body.
            let key = SegmentKey { partition_id, base_offset };
            let Some(segment) = read_segments(context, &[key])?.pop().flatten() else {
                continue;
            };
            let matches = segment
                .messages()
                .filter(|message| message.record.transaction_id == transaction_id);
            if let Some(message) = matches.last() {
                return Ok(Some(message));
            }
        }
    }
}
