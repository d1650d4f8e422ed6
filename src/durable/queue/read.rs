//! Reads messages from cached segments (rows of consecutive messages), and decrypts them for
//! delivery. A cache miss requests a load and blocks the request.
//!
//! Pops, acks and expiry call [`Planner::read`] or [`Planner::read_one`] during validation, and are
//! planned again once the segments have been loaded.

use std::ops::Range;

use hashbrown::HashSet;

use super::planner::{Plan, Planner};
use crate::cache::{Load, PartitionRef};
use crate::storage::cipher::AssociatedData;
use crate::storage::{ExpiredOffsets, SegmentContent, SegmentRead};
use crate::types::{PayloadError, Record, SegmentSlice, SegmentWriter, transaction_ids};
use queen_types::RequestError;

/// Maximum number of messages to read ahead after a cache miss.
const READ_AHEAD_OFFSETS: i64 = 512;

/// Consecutive messages of one partition.
#[derive(Debug, Default)]
pub(crate) struct Messages {
    pub(crate) range: Range<i64>,
    pub(crate) slices: Vec<SegmentSlice>,
    /// Size of the segments that the slices refer to.
    pub(crate) bytes: usize,
    /// Why the message at `range.end` cannot be read.
    pub(crate) error: Option<PayloadError>,
    is_encrypted: bool,
}

impl Messages {
    /// The records with their offsets.
    pub(crate) fn records(&self) -> impl Iterator<Item = (i64, Record)> {
        self.slices.iter().flat_map(SegmentSlice::records)
    }

    /// The transaction ids with their offsets. Much faster than [`Self::records`].
    fn transaction_ids(&self) -> impl Iterator<Item = (i64, &[u8])> {
        self.slices.iter().flat_map(|slice| {
            let stored = (slice.base_offset..slice.to).zip(transaction_ids(&slice.segment));
            stored.skip((slice.from - slice.base_offset) as usize)
        })
    }

    /// The offset of the first message that has the transaction id of an earlier one.
    pub(super) fn first_repeated_id(&self) -> Option<i64> {
        let count = self.count() as usize;
        if count < 2 {
            return None;
        }
        let mut ids = HashSet::with_capacity(count);
        self.transaction_ids().find(|(_, id)| !ids.insert(*id)).map(|(offset, _)| offset)
    }

    /// Truncates the messages so that a stream client processes them in offset order. Such a client
    /// sorts a batch by (`createdAt`, `id`) and counts messages. The batch therefore ends before a
    /// message that sorts out of order (such as a fired timer) or has expired.
    pub(super) fn keep_stream_order(&mut self, is_expired: impl Fn(i64) -> bool) {
        let mut previous = None;
        let cut = self.records().find(|(offset, record)| {
            let key = Some((record.created_us / 1_000, record.message_id));
            is_expired(*offset) || std::mem::replace(&mut previous, key) >= key
        });
        if let Some((end, _)) = cut {
            self.truncate(end);
        }
    }

    pub(super) fn count(&self) -> i64 {
        self.slices.iter().map(|slice| slice.to - slice.from).sum()
    }

    /// Leaves out expired messages, after which the slices may no longer be consecutive.
    pub(super) fn omit(&mut self, expired: &ExpiredOffsets) {
        for slice in std::mem::take(&mut self.slices) {
            let mut from = expired.skip(slice.from);
            while from < slice.to {
                let to =
                    (from..slice.to).find(|&offset| expired.contains(offset)).unwrap_or(slice.to);
                self.slices.push(SegmentSlice { from, to, ..slice.clone() });
                self.range.end = to;
                from = expired.skip(to);
            }
        }
    }

    pub(crate) fn truncate(&mut self, end: i64) {
        self.range.end = end;
        self.slices.retain_mut(|slice| {
            slice.to = slice.to.min(end);
            slice.from < end
        });
        self.bytes = self.slices.iter().map(|slice| slice.segment.len()).sum();
    }
}

impl Planner<'_> {
    /// Reads the retained part of `range`. Stops before a corrupt segment, and before a segment
    /// other than the first that would exceed `max_bytes`.
    pub(crate) fn read(
        &mut self,
        partition: PartitionRef,
        range: Range<i64>,
        max_bytes: usize,
    ) -> Plan<Messages> {
        let cached = self.cache.partition(partition);
        let next_offset = cached.next_offset;
        let start = range.start.max(cached.first_offset);
        let end = range.end.min(next_offset);
        let unpacked = self.batch.unpacked.get(&partition).map_or(0, Vec::len);
        if end > next_offset - unpacked as i64 {
            self.batch.pack(self.cache, &self.settings.cipher, partition);
        }
        let mut messages = Messages { range: start..start, ..Messages::default() };
        while messages.range.end < end {
            let from = messages.range.end;
            let Some(segment) = self.cache.segment(partition.id, from) else {
                let read = SegmentRead::exact(partition.id, from..end);
                let end = next_offset.min(end + READ_AHEAD_OFFSETS.min(8 * (end - start)));
                return self.load(Load::Segments(SegmentRead { end, ..read }));
            };
            if segment.content == SegmentContent::Corrupt {
                messages.error = Some(PayloadError::Corrupt);
                break;
            }
            if from > start && messages.bytes + segment.payload.len() > max_bytes {
                break;
            }
            messages.range.end = segment.range.end.min(end);
            messages.bytes += segment.payload.len();
            messages.is_encrypted |= segment.content == SegmentContent::Encrypted;
            messages.slices.push(SegmentSlice {
                segment: segment.payload.clone(),
                base_offset: segment.range.start,
                from,
                to: messages.range.end,
            });
        }
        Ok(messages)
    }

    /// Reads one message. Returns `None` if it was removed or is corrupt.
    pub(crate) fn read_one(
        &mut self,
        partition: PartitionRef,
        offset: i64,
    ) -> Plan<Option<Record>> {
        let messages = self.read(partition, offset..offset + 1, 0)?;
        Ok(messages.records().next().map(|(_, record)| record))
    }

    /// Decrypts messages up to the first that fails. This happens before they are leased, because
    /// an `autoAck` pop could not deliver them again.
    ///
    /// # Errors
    /// If even the first message is unreadable.
    pub(super) fn decrypt(
        &self,
        partition: PartitionRef,
        messages: &mut Messages,
    ) -> Result<(), RequestError> {
        if messages.is_encrypted {
            let mut writer = SegmentWriter::default();
            let decrypted = messages.records().try_for_each(|(offset, record)| {
                let position = AssociatedData::stored(partition.id, offset);
                self.settings.cipher.decrypt(position, record).map(|record| writer.push(&record))
            });
            messages.error = decrypted.err();
            let from = messages.range.start;
            let to = from + i64::from(writer.count());
            messages.range.end = to;
            messages.slices =
                vec![SegmentSlice { segment: writer.finish(), base_offset: from, from, to }];
        }
        match messages.error {
            Some(cause) if messages.range.is_empty() => Err(RequestError::UnreadablePayload {
                cause,
                message: format!(
                    "the message at offset {} of partition {:?} of queue {:?}",
                    messages.range.start,
                    self.cache.partition(partition).name,
                    self.cache.queue(partition.queue).name
                ),
            }),
            _ => Ok(()),
        }
    }
}
