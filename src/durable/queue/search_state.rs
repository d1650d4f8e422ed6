//! The searches by transaction id that a request has asked for, and their results. `search` runs them.

use std::collections::BTreeMap;
use std::ops::Range;

use hashbrown::HashMap;
use uuid::Uuid;

use crate::storage::Segment;
use crate::types::{Record, records_from, transaction_ids};

/// The messages that a search covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum SearchExtent {
    DedupWindow,
    /// The messages at these offsets.
    Between {
        start: i64,
        end: i64,
    },
    /// The messages that await an ack. Unlike the others, this search finds the oldest match: a
    /// lease from version 0.1 can repeat an id, and an ack settles all earlier messages.
    Delivered {
        start: i64,
        end: i64,
    },
}

impl SearchExtent {
    pub(super) fn offsets(self) -> Range<i64> {
        match self {
            SearchExtent::DedupWindow => 0..i64::MAX,
            SearchExtent::Between { start, end } | SearchExtent::Delivered { start, end } => {
                start..end
            }
        }
    }

    pub(super) fn finds_oldest(self) -> bool {
        matches!(self, SearchExtent::Delivered { .. })
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct FoundMessage {
    pub(crate) offset: i64,
    pub(crate) message_id: Uuid,
    pub(super) created_us: i64,
    pub(super) ttl_ms: Option<u64>,
}

impl FoundMessage {
    pub(crate) fn new(offset: i64, record: &Record) -> FoundMessage {
        FoundMessage {
            offset,
            message_id: record.message_id,
            created_us: record.created_us,
            ttl_ms: record.ttl_ms(),
        }
    }

    /// Finds a message with this id in the part of a segment that is within `extent`.
    pub(super) fn in_segment(
        segment: &Segment,
        transaction_id: &[u8],
        extent: SearchExtent,
    ) -> Option<FoundMessage> {
        let offsets = extent.offsets();
        let ids = segment.range.clone().zip(transaction_ids(&segment.payload));
        let mut found =
            ids.filter(|(offset, id)| *id == transaction_id && offsets.contains(offset));
        let (offset, _) = if extent.finds_oldest() { found.next() } else { found.last() }?;
        let index = (offset - segment.range.start) as usize;
        let record = records_from(&segment.payload, index).next()?;
        Some(FoundMessage::new(offset, &record))
    }
}

/// The database searches of one request.
#[derive(Debug, Default)]
pub(crate) struct Searches {
    /// Searches that have yet to run, by partition id and extent.
    pub(super) requested: BTreeMap<(i64, SearchExtent), PartitionSearch>,
    /// By partition id, extent and transaction id.
    pub(super) results: HashMap<(i64, SearchExtent, Box<[u8]>), SearchResult>,
    /// A search was cancelled, so a message that exists may be recorded as not found.
    pub(super) is_incomplete: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SearchResult {
    /// The end of the partition when the search was requested.
    pub(super) searched_to: i64,
    pub(super) found: Option<FoundMessage>,
}

/// The progress of a worker's search for several transaction ids in one partition.
#[derive(Debug, Default)]
pub(super) struct PartitionSearch {
    /// Messages created before this time need not be searched.
    pub(super) since_us: i64,
    /// The ids not found yet, by hash.
    pub(super) ids: HashMap<u64, Vec<Box<[u8]>>>,
    /// The ranges whose hashes are still to be read. They are read from the end.
    pub(super) ranges: Vec<Range<i64>>,
    /// Offsets with a matching hash, newest first, whose messages are still to be compared.
    pub(super) matches: Vec<(i64, u64)>,
    pub(super) searched_to: i64,
    pub(super) found: Vec<(Box<[u8]>, FoundMessage)>,
    pub(super) is_cancelled: bool,
}

impl PartitionSearch {
    pub(super) fn add_id(&mut self, hash: u64, transaction_id: &[u8]) {
        let ids = self.ids.entry(hash).or_default();
        if !ids.iter().any(|id| **id == *transaction_id) {
            ids.push(transaction_id.into());
        }
    }
}
