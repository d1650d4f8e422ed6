//! The segment format. A segment packs consecutive messages of a partition into one database row.
//! Pops slice messages out of it without parsing their payloads.
//!
//! ```text
//! message   u32 length of the rest, u8 flags, i64 created (microseconds), 16 bytes id,
//!           u16 length and transaction id, [16 bytes trace id], [u16 length and producer],
//!           [u64 TTL (milliseconds, all ones for none), u32 deaths, u16 length and path],
//!           [u16 length and recipient], payload
//! flags     1: has a trace id, 2: has a producer, 4: the payload is encrypted, 8: has a lifetime,
//!           16: is overdue, which has no field and is ignored before 0.7.3,
//!           32: has a recipient, only together with 8 and from 0.8.0
//! ```
//! Integers are little-endian. The format is persistent: the only allowed change is a new flag.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use uuid::Uuid;

use super::Lifetime;

const HAS_TRACE: u8 = 1;
const HAS_PRODUCER: u8 = 2;
const IS_ENCRYPTED: u8 = 4;
const HAS_LIFETIME: u8 = 8;
const IS_OVERDUE: u8 = 16;
const HAS_RECIPIENT: u8 = 32;

/// A prefix of this length has all of a message except the end of its payload. The fields before
/// the payload take less than 11 KiB, most of it for the longest path.
pub(crate) const HEADER_BYTES: usize = 16 << 10;

/// One stored message. Its `Bytes` fields share the segment's buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub message_id: Uuid,
    /// The deduplication key, in UTF-8.
    pub transaction_id: Bytes,
    /// When the broker accepted the message, in Unix microseconds.
    pub created_us: i64,
    pub trace_id: Option<Uuid>,
    /// The subject of the producer's bearer token, in UTF-8.
    pub producer: Option<Bytes>,
    pub lifetime: Option<Box<Lifetime>>,
    pub encrypted: bool,
    /// JSON text, or ciphertext if `encrypted` is set.
    pub payload: Bytes,
}

impl Record {
    /// The message's own TTL.
    pub(crate) fn ttl_ms(&self) -> Option<u64> {
        self.lifetime.as_ref()?.ttl_ms
    }

    /// See [`Lifetime::is_overdue`].
    pub(crate) fn is_overdue(&self) -> bool {
        self.lifetime.as_ref().is_some_and(|lifetime| lifetime.is_overdue)
    }

    /// See [`Lifetime::recipient`].
    pub(crate) fn recipient(&self) -> Option<&[u8]> {
        self.lifetime.as_ref()?.recipient.as_deref()
    }

    /// The lifetime of a replayed or republished copy, which inherits neither TTL nor recipient.
    pub(crate) fn next_lifetime(&self, path: Bytes) -> Box<Lifetime> {
        Box::new(Lifetime { deaths: self.death_count(), path, ..Lifetime::default() })
    }

    /// The number of times that the message has failed or expired, counting the present failure.
    pub(crate) fn death_count(&self) -> u32 {
        self.lifetime.as_ref().map_or(1, |lifetime| lifetime.deaths.saturating_add(1))
    }

    /// The encoded size, including the length prefix.
    pub(crate) fn packed_bytes(&self) -> usize {
        let trace = self.trace_id.map_or(0, |_| 16);
        let producer = self.producer.as_ref().map_or(0, |name| 2 + name.len());
        let lifetime = self.lifetime.as_ref().map_or(0, |lifetime| 8 + 4 + 2 + lifetime.path.len());
        let recipient = self.recipient().map_or(0, |name| 2 + name.len());
        let optional = trace + producer + lifetime + recipient;
        4 + 1 + 8 + 16 + 2 + self.transaction_id.len() + optional + self.payload.len()
    }
}

/// Packs messages into a segment.
#[derive(Debug, Default)]
pub struct SegmentWriter {
    bytes: BytesMut,
    count: u32,
}

impl SegmentWriter {
    /// Encodes `records` into a buffer with no spare capacity.
    pub fn pack(records: &[Record]) -> Bytes {
        let length = records.iter().map(Record::packed_bytes).sum();
        let bytes = BytesMut::with_capacity(length);
        let mut writer = SegmentWriter { bytes, count: 0 };
        records.iter().for_each(|record| writer.push(record));
        assert_eq!(writer.bytes.len(), length);
        writer.finish()
    }

    /// Appends a message.
    ///
    /// # Panics
    /// If the transaction id or producer exceeds 65,535 bytes, or the record exceeds 4 GiB. Request
    /// limits rule out both.
    pub fn push(&mut self, record: &Record) {
        let start = self.bytes.len();
        self.bytes.put_u32_le(0);
        let flag = |is_set, bit| if is_set { bit } else { 0 };
        let flags = flag(record.trace_id.is_some(), HAS_TRACE)
            | flag(record.producer.is_some(), HAS_PRODUCER)
            | flag(record.encrypted, IS_ENCRYPTED)
            | flag(record.lifetime.is_some(), HAS_LIFETIME)
            | flag(record.is_overdue(), IS_OVERDUE)
            | flag(record.recipient().is_some(), HAS_RECIPIENT);
        self.bytes.put_u8(flags);
        self.bytes.put_i64_le(record.created_us);
        self.bytes.put_slice(record.message_id.as_bytes());
        put_prefixed(&mut self.bytes, &record.transaction_id);
        if let Some(trace_id) = &record.trace_id {
            self.bytes.put_slice(trace_id.as_bytes());
        }
        if let Some(producer) = &record.producer {
            put_prefixed(&mut self.bytes, producer);
        }
        if let Some(lifetime) = &record.lifetime {
            self.bytes.put_u64_le(lifetime.ttl_ms.unwrap_or(u64::MAX));
            self.bytes.put_u32_le(lifetime.deaths);
            put_prefixed(&mut self.bytes, &lifetime.path);
            if let Some(recipient) = &lifetime.recipient {
                put_prefixed(&mut self.bytes, recipient);
            }
        }
        self.bytes.put_slice(&record.payload);
        let length = u32::try_from(self.bytes.len() - start - 4).expect("record is under 4 GiB");
        self.bytes[start..start + 4].copy_from_slice(&length.to_le_bytes());
        self.count += 1;
    }

    pub fn count(&self) -> u32 {
        self.count
    }

    pub fn finish(self) -> Bytes {
        self.bytes.freeze()
    }
}

fn put_prefixed(bytes: &mut BytesMut, text: &[u8]) {
    let length = u16::try_from(text.len()).expect("name is under 64 KiB");
    bytes.put_u16_le(length);
    bytes.put_slice(text);
}

/// Iterates over a segment's records, stopping at the first corrupt one.
pub fn records(segment: &Bytes) -> impl Iterator<Item = Record> {
    records_from(segment, 0)
}

/// Like [`records`], but skips the first `count` records without decoding them.
pub(crate) fn records_from(segment: &Bytes, count: usize) -> impl Iterator<Item = Record> {
    let mut rest = segment.clone();
    let complete = (0..count).all(|_| split_record(&mut rest).is_some());
    std::iter::from_fn(move || {
        let bytes = split_record(&mut rest).filter(|_| complete)?;
        decode_record(bytes)
    })
}

/// The transaction id of each record. Much faster than [`records`].
pub fn transaction_ids(mut segment: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = segment.try_get_u32_le().ok()? as usize;
        // Skip the flags, the creation time and the message id.
        let mut rest = segment.split_off(..length)?.get(1 + 8 + 16..)?;
        let id_length = rest.try_get_u16_le().ok()?;
        rest.get(..usize::from(id_length))
    })
}

/// Turns the first [`HEADER_BYTES`] of a longer segment of one message into a well-formed segment.
pub(crate) fn segment_of_header(header: &[u8]) -> Bytes {
    let rest = &header[4..HEADER_BYTES];
    [&(rest.len() as u32).to_le_bytes()[..], rest].concat().into()
}

/// Whether `segment` consists of exactly `count` well-formed records.
pub(crate) fn is_intact(segment: &Bytes, count: i32) -> bool {
    all_records(segment, count, |_| true)
}

/// Like [`is_intact`], and also checks that no payload is encrypted. This does not rely on the flag
/// alone: ciphertext always starts with a control byte, and stored JSON never does.
pub(crate) fn is_intact_plaintext(segment: &Bytes, count: i32) -> bool {
    all_records(segment, count, |record| {
        let first = record.payload.first();
        !record.encrypted && first.is_some_and(|byte| *byte >= b' ')
    })
}

fn all_records(segment: &Bytes, count: i32, predicate: impl Fn(&Record) -> bool) -> bool {
    let mut rest = segment.clone();
    let complete = (0..count).all(|_| {
        let record = split_record(&mut rest).and_then(decode_record);
        record.as_ref().is_some_and(&predicate)
    });
    complete && count > 0 && rest.is_empty()
}

/// Splits the next length-prefixed record off the front of `rest`.
fn split_record(rest: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(rest.try_get_u32_le().ok()?).ok()?;
    (length <= rest.len()).then(|| rest.split_to(length))
}

fn decode_record(mut bytes: Bytes) -> Option<Record> {
    let flags = bytes.try_get_u8().ok()?;
    let created_us = bytes.try_get_i64_le().ok()?;
    let message_id = take_uuid(&mut bytes)?;
    let transaction_id = take_prefixed(&mut bytes)?;
    let trace_id = match flags & HAS_TRACE {
        0 => None,
        _ => Some(take_uuid(&mut bytes)?),
    };
    let producer = match flags & HAS_PRODUCER {
        0 => None,
        _ => Some(take_prefixed(&mut bytes)?),
    };
    let lifetime = match flags & HAS_LIFETIME {
        0 => None,
        _ => Some(Box::new(Lifetime {
            ttl_ms: Some(bytes.try_get_u64_le().ok()?).filter(|&ms| ms != u64::MAX),
            is_overdue: flags & IS_OVERDUE != 0,
            deaths: bytes.try_get_u32_le().ok()?,
            path: take_prefixed(&mut bytes)?,
            recipient: match flags & HAS_RECIPIENT {
                0 => None,
                _ => Some(take_prefixed(&mut bytes)?),
            },
        })),
    };
    Some(Record {
        message_id,
        transaction_id,
        created_us,
        trace_id,
        producer,
        lifetime,
        encrypted: flags & IS_ENCRYPTED != 0,
        payload: bytes,
    })
}

fn take_uuid(bytes: &mut Bytes) -> Option<Uuid> {
    let mut id = [0; 16];
    bytes.try_copy_to_slice(&mut id).ok()?;
    Some(Uuid::from_bytes(id))
}

fn take_prefixed(bytes: &mut Bytes) -> Option<Bytes> {
    let length = usize::from(bytes.try_get_u16_le().ok()?);
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u64) -> Record {
        Record {
            lifetime: None,
            message_id: Uuid::from_u128(u128::from(number) + 7),
            transaction_id: Bytes::from(format!("transaction {number}")),
            created_us: 1_700_000_000_000_000 + number as i64,
            trace_id: number.is_multiple_of(2).then(|| Uuid::from_u128(99)),
            producer: number.is_multiple_of(3).then(|| Bytes::from_static(b"producer")),
            encrypted: number.is_multiple_of(5),
            payload: Bytes::from(format!("{{\"n\":{number}}}")),
        }
    }

    #[test]
    fn records_round_trip() {
        let mut writer = SegmentWriter::default();
        let packed: Vec<Record> = (0..30).map(record).collect();
        packed.iter().for_each(|record| writer.push(record));
        assert_eq!(writer.count(), 30);
        let segment = writer.finish();
        assert_eq!(records(&segment).collect::<Vec<_>>(), packed);
        for count in 0..32 {
            let remaining: Vec<_> = records_from(&segment, count).collect();
            assert_eq!(remaining, packed[count.min(30)..], "skipping {count}");
        }
    }

    #[test]
    fn recipient_is_stored_before_the_payload() {
        let lifetime = Lifetime { recipient: Some("billing".into()), ..Lifetime::default() };
        let reserved = Record { lifetime: Some(Box::new(lifetime)), ..record(1) };
        let segment = SegmentWriter::pack(std::slice::from_ref(&reserved));
        assert_eq!(segment[4], 8 | 32);
        assert!(segment.ends_with(b"\x07\0billing{\"n\":1}"));
        assert_eq!(records(&segment).collect::<Vec<_>>(), [reserved]);
    }

    #[test]
    fn truncated_segment_ends_early() {
        let segment = SegmentWriter::pack(&[0, 1, 2].map(record));
        for end in 0..segment.len() {
            assert!(records(&segment.slice(..end)).count() < 3, "cut at {end}");
            assert!(!is_intact(&segment.slice(..end), 3), "cut at {end}");
        }
    }

    #[test]
    fn validates_record_count_and_plaintext() {
        let segment = SegmentWriter::pack(&[1, 2, 3].map(record));
        let states = [-1, 0, 2, 3, 4].map(|count| is_intact(&segment, count));
        assert_eq!(states, [false, false, false, true, false]);
        assert!(is_intact_plaintext(&segment, 3));
        let is_plain = |record| is_intact_plaintext(&SegmentWriter::pack(&[record]), 1);
        assert!(!is_plain(record(5)), "record 5 is encrypted");
        for payload in [&b"\x01sealed"[..], b""] {
            let payload = Bytes::from_static(payload);
            let unflagged = Record { payload, ..record(1) };
            assert!(!is_plain(unflagged));
        }
    }
}
