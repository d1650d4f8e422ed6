//! Text as people type it, and as editors and shells save it. It is always UTF-8, and no other
//! encoding is detected.

use std::io;
use std::ops::{Index, RangeFrom};

/// The UTF-8 byte order mark, with which PowerShell and other Windows programs begin a file.
const BOM: &[u8] = "\u{feff}".as_bytes();

/// Returns a `str` or a `[u8]` without its leading byte order mark, if it has one.
#[inline]
pub fn without_bom<T>(text: &T) -> &T
where
    T: AsRef<[u8]> + Index<RangeFrom<usize>, Output = T> + ?Sized,
{
    if text.as_ref().starts_with(BOM) { &text[BOM.len()..] } else { text }
}

/// Returns the text of a file or a line, without a byte order mark.
///
/// # Errors
/// It is not UTF-8, or has a NUL. UTF-16 without a byte order mark is often valid UTF-8 with NULs.
pub fn decode(bytes: &[u8]) -> io::Result<&str> {
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let problem = "not UTF-8 text; convert it to that encoding";
    text.map(without_bom).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, problem))
}

/// Returns a single value, such as a token, without a byte order mark or surrounding white space.
pub fn trim(text: &str) -> &str {
    without_bom(text).trim()
}

/// Returns a warning if a segment of `topic` would be a wildcard in NATS or Redis.
pub fn wildcard_warning(topic: &str) -> Option<String> {
    let mut segments = topic.as_bytes().split(|byte| matches!(byte, b'.' | b':' | b'/'));
    segments.any(|segment| matches!(segment, b"*" | b">")).then(|| {
        format!("there are no wildcards, so the topic {topic:?} matches only that exact name")
    })
}
