//! What a batch of requests comes to: what is to be stored, and what everybody is answered once it is.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use uuid::Uuid;

use super::image::{CursorRef, QueueSlot};
use super::waiters::Waiter;
use crate::engine::seal::{Place, Seal};
use crate::limits::{SEGMENT_BYTES, SEGMENT_MESSAGES_MAX};
use crate::model::durable::{Piece, Record, Reply, SegmentWriter};
use crate::model::{ClientRef, Refusal};
use crate::postgres::durable::{CursorState, NewDeadLetter, NewSegment, SpoolStep};

/// The outcome of a batch, as it was judged.
#[derive(Debug, Default)]
pub(super) struct Draft {
    /// Queues that come to be.
    pub(super) queues: Vec<QueueSlot>,
    /// Partitions that come to be, with when.
    pub(super) partitions: Vec<(QueueSlot, usize, i64)>,
    /// What is appended, by partition.
    pub(super) appends: BTreeMap<(QueueSlot, usize), Append>,
    /// Places that change, and what they were.
    pub(super) cursors: BTreeMap<CursorRef, CursorState>,
    pub(super) dead_letters: Vec<NewDeadLetter>,
    /// Messages that pops have found too old, and their bytes.
    pub(super) expired: usize,
    pub(super) expired_bytes: usize,
    /// The spooled pushes that it stores, if it does.
    pub(super) spooled: Option<SpoolStep>,
    /// Dead letters that are pushed once more.
    pub(super) replayed: BTreeSet<i64>,
    pub(super) answers: Vec<(ClientRef, Answer)>,
    /// Whether somebody is refused by what is remembered alone: nothing that is stored would notice if
    /// that was not so any more.
    pub(super) refuses: bool,
    /// Pops that have begun to wait: they wait no more where nothing comes of this.
    pub(super) parked: Vec<u64>,
    /// Whether all who wait were looked at.
    pub(super) looked_at_all: bool,
    /// Queues in which those who wait were looked at.
    pub(super) looked_at: BTreeSet<QueueSlot>,
    /// Queues in which something may have become ready for somebody who waits.
    pub(super) stirred: BTreeSet<QueueSlot>,
}

/// What one client is answered.
#[derive(Debug)]
pub(super) enum Answer {
    Reply(Reply),
    Refused(Refusal),
    Popped(Popped),
}

/// What a pop takes; the messages are looked up before it is stored.
#[derive(Debug)]
pub(super) struct Popped {
    pub(super) queue: Option<Arc<str>>,
    pub(super) group: Arc<str>,
    pub(super) lease_id: Option<Uuid>,
    pub(super) claims: Vec<Claim>,
    /// Messages that it may still take.
    pub(super) left: i64,
    /// Partitions of which nothing could be taken where something is ready.
    pub(super) refusals: usize,
    /// Why nothing was taken where something is ready: it is answered where there is nothing else.
    pub(super) unopened: Option<Refusal>,
    /// The waiter, if it has waited: it waits on where nothing comes of this.
    pub(super) waiter: Option<Waiter>,
}

/// What is taken from one partition.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) cursor: CursorRef,
    pub(super) from: i64,
    pub(super) to: i64,
    pub(super) attempt: u32,
    /// The messages; `None`: not looked up yet.
    pub(super) pieces: Option<Vec<Piece>>,
}

/// Messages that follow upon a partition's end.
#[derive(Debug)]
pub(super) struct Append {
    pub(super) base_offset: i64,
    pub(super) records: Vec<Record>,
    pub(super) hashes: Vec<u64>,
}

impl Popped {
    pub(super) fn add(&mut self, claim: Claim) {
        self.left -= claim.to - claim.from;
        self.claims.push(claim);
    }
}

impl Draft {
    /// Whether nothing is to be stored.
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
            && self.partitions.is_empty()
            && self.appends.is_empty()
            && self.cursors.is_empty()
            && self.dead_letters.is_empty()
            && self.spooled.is_none()
            && self.replayed.is_empty()
    }

    /// The queues that have something new but for messages and places.
    pub(super) fn changed_queues(&self) -> BTreeSet<QueueSlot> {
        let made = self.partitions.iter().map(|&(queue, ..)| queue);
        self.queues.iter().copied().chain(made).collect()
    }

    /// The partitions in which messages or places are new.
    pub(super) fn changed_partitions(&self) -> BTreeSet<(QueueSlot, usize)> {
        let moved = self
            .cursors
            .keys()
            .map(|cursor| (cursor.queue, cursor.partition));
        self.appends.keys().copied().chain(moved).collect()
    }

    /// A message that is about to be stored.
    pub(super) fn record(&self, queue: QueueSlot, partition: usize, offset: i64) -> Option<Record> {
        let append = self.appends.get(&(queue, partition))?;
        let place = usize::try_from(offset - append.base_offset).ok()?;
        append.records.get(place).cloned()
    }
}

impl Append {
    /// Packs the messages into segments: as many in each as lie in one page of the database.
    pub(super) fn pack(&self, partition_id: i64, seal: Option<&Seal>) -> Vec<NewSegment> {
        let records: Cow<'_, [Record]> = match seal {
            None => Cow::Borrowed(&self.records),
            Some(seal) => {
                let place = |offset| Place::Stored {
                    partition_id,
                    offset,
                };
                let numbered = (self.base_offset..).zip(&self.records);
                numbered
                    .map(|(offset, record)| seal.close(place(offset), record.clone()))
                    .collect()
            }
        };
        let (mut segments, mut first) = (Vec::new(), 0);
        while first < records.len() {
            let part = first..first + count_in_page(&records[first..]);
            let hashes = self.hashes[part.clone()].iter();
            segments.push(NewSegment {
                partition_id,
                base_offset: self.base_offset + first as i64,
                count: i32::try_from(part.len()).expect("a segment holds a few hundred"),
                // None is older than the one before it.
                created_us: records[part.end - 1].created_us,
                hashes: hashes.flat_map(|hash| hash.to_le_bytes()).collect(),
                payload: SegmentWriter::pack(&records[part.clone()]),
            });
            first = part.end;
        }
        segments
    }
}

/// How many of the first messages make a segment, with their hashes; one however large it is.
fn count_in_page(records: &[Record]) -> usize {
    let mut bytes = 0;
    let fits = |record: &&Record| {
        bytes += record.packed_bytes() + size_of::<u64>();
        bytes <= SEGMENT_BYTES
    };
    let candidates = records.iter().take(SEGMENT_MESSAGES_MAX as usize);
    candidates.take_while(fits).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::durable::records;

    #[test]
    fn a_segment_lies_in_one_page_with_its_hashes() {
        for payload_bytes in [1, 60, 256, 3_000, 9_000] {
            let record = Record {
                message_id: Uuid::nil(),
                transaction_id: "id".into(),
                created_us: 1,
                trace_id: Some(Uuid::nil()),
                producer: Some("ada".into()),
                encrypted: false,
                payload: vec![b'1'; payload_bytes].into(),
            };
            let append = Append {
                base_offset: 7,
                records: vec![record; 300],
                hashes: vec![1; 300],
            };
            let mut read = Vec::new();
            for row in append.pack(1, None) {
                assert!(row.count == 1 || row.payload.len() + row.hashes.len() <= SEGMENT_BYTES);
                assert_eq!(row.base_offset, 7 + read.len() as i64);
                read.extend(records(&row.payload));
            }
            assert_eq!(read, append.records);
        }
    }
}
