//! The layout of a spool file, and the search for its intact entries. `entry` encodes the message.
//!
//! ```text
//! file      "QSPOOL1\n", u64 number of the first entry, entries
//! entry     u32 body length, u32 CRC-32 of the body, body
//! body      u64 number of the entry, message
//! ```

use bytes::Buf;

use crate::types::SpoolEntry;

const MAGIC: &[u8; 8] = b"QSPOOL1\n";
pub(super) const HEADER_BYTES: u64 = 16;
/// The length, checksum and number that precede a message.
pub(super) const ENTRY_HEADER_BYTES: usize = 16;

pub(super) fn header(first: u64) -> Vec<u8> {
    [*MAGIC, first.to_le_bytes()].concat()
}

pub(super) fn append_entry(bytes: &mut Vec<u8>, number: u64, entry: &SpoolEntry) {
    let start = bytes.len();
    bytes.extend_from_slice(&[0; 8]);
    bytes.extend_from_slice(&number.to_le_bytes());
    entry.write(bytes);
    let body = &bytes[start + 8..];
    let length = u32::try_from(body.len()).expect("entry size fits in u32");
    let checksum = crc32fast::hash(body);
    bytes[start..start + 4].copy_from_slice(&length.to_le_bytes());
    bytes[start + 4..start + 8].copy_from_slice(&checksum.to_le_bytes());
}

/// Returns the number of the first entry of a spool file.
pub fn parse_header(bytes: &[u8]) -> Option<u64> {
    let rest = bytes.strip_prefix(MAGIC)?;
    Some(u64::from_le_bytes(rest.get(..8)?.try_into().ok()?))
}

/// Returns the body of the entry at byte `at`, if it is complete and its checksum matches.
pub fn body_at(bytes: &[u8], at: usize) -> Option<&[u8]> {
    let head = bytes.get(at..at + 8)?;
    let length = u32::from_le_bytes(head[..4].try_into().ok()?) as usize;
    let checksum = u32::from_le_bytes(head[4..].try_into().ok()?);
    let body = bytes.get(at + 8..at + 8 + length)?;
    (crc32fast::hash(body) == checksum).then_some(body)
}

pub(super) struct IntactEntry<'a> {
    pub(super) number: u64,
    pub(super) message: &'a [u8],
    /// The position in the file after the entry.
    pub(super) end: usize,
}

/// The intact entries of a file. After a damaged one, searches byte by byte for the next.
pub(super) fn intact_entries(bytes: &[u8], first: u64) -> impl Iterator<Item = IntactEntry<'_>> {
    let mut from = HEADER_BYTES as usize;
    let mut next = first;
    std::iter::from_fn(move || {
        let entry = (from..bytes.len()).find_map(|at| {
            let number = u64::from_le_bytes(*bytes.get(at + 8..)?.first_chunk()?);
            // Rules out nearly every wrong position without computing a checksum.
            if number.checked_sub(next)? > ((at - from) / ENTRY_HEADER_BYTES) as u64 {
                return None;
            }
            let message = body_at(bytes, at)?.get(8..)?;
            let end = at + ENTRY_HEADER_BYTES + message.len();
            Some(IntactEntry { number, message, end })
        })?;
        from = entry.end;
        next = entry.number + 1;
        Some(entry)
    })
}

/// Whether the end of a file can be the beginning of the entry with this number.
pub(super) fn is_incomplete_entry(mut tail: &[u8], number: u64) -> bool {
    if tail.len() < ENTRY_HEADER_BYTES {
        return true;
    }
    let length = tail.get_u32_le() as usize;
    let checksum = tail.get_u32_le();
    // If the checksum matches, the entry is complete and its length is damaged.
    tail.len() < length
        && tail.starts_with(&number.to_le_bytes())
        && crc32fast::hash(tail) != checksum
}
