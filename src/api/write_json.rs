//! Appends JSON fragments to an output buffer.

use std::borrow::Cow;

use bytes::{BufMut, BytesMut};
use queen_json_scan::unescaped;
use serde::Serialize;

/// Appends `value` as JSON.
pub fn put_json(out: &mut BytesMut, value: &impl Serialize) {
    serde_json::to_writer(out.writer(), value).expect("response types serialize to JSON");
}

/// Appends `text` verbatim.
#[inline]
pub fn put(out: &mut BytesMut, text: &str) {
    out.extend_from_slice(text.as_bytes());
}

/// Appends `text` as a JSON string (RFC 8259 section 7).
pub fn put_text(out: &mut BytesMut, text: &str) {
    put(out, "\"");
    put(out, &escape(text));
    put(out, "\"");
}

/// Returns `text` with JSON escapes but without quotes. Allocates only if it needs any.
#[inline(always)]
pub fn escape(text: &str) -> Cow<'_, str> {
    const WORD_BYTES: usize = size_of::<u64>();
    let has_none = |bytes: &[u8]| unescaped(bytes).is_empty();
    // The last word overlaps the others, because a loop over the remaining bytes costs more.
    let bytes = text.as_bytes();
    let is_plain = match bytes.last_chunk::<WORD_BYTES>() {
        Some(last) => has_none(last) && has_none(bytes.as_chunks::<WORD_BYTES>().0.as_flattened()),
        None => has_none(bytes),
    };
    if is_plain {
        return Cow::Borrowed(text);
    }
    Cow::Owned(add_escapes(text))
}

#[cold]
fn add_escapes(text: &str) -> String {
    let quoted = serde_json::to_string(text).expect("a string serializes");
    quoted[1..quoted.len() - 1].to_owned()
}

pub fn put_number(out: &mut BytesMut, value: impl itoa::Integer) {
    out.put_slice(itoa::Buffer::new().format(value).as_bytes());
}

/// Appends a hexadecimal number in lower case, without leading zeros.
pub fn put_hex(out: &mut BytesMut, value: u64) {
    let digit = |place: usize| b"0123456789abcdef"[(value >> (60 - 4 * place) & 0x0f) as usize];
    let digits: [u8; 16] = std::array::from_fn(digit);
    out.extend_from_slice(&digits[(value | 1).leading_zeros() as usize / 4..]);
}

/// Returns `value / 1000` as a JSON number, without a fraction if it is whole: `1.5`, `30`.
pub fn thousandths(value: u64) -> serde_json::Number {
    if value.is_multiple_of(1_000) {
        return (value / 1_000).into();
    }
    serde_json::Number::from_f64(value as f64 / 1_000.0).expect("the quotient is finite")
}

/// Appends `,"key":` and a number. `key` needs no escaping.
#[inline]
pub fn put_member(out: &mut BytesMut, key: &str, value: u64) {
    put(out, ",\"");
    put(out, key);
    put(out, "\":");
    put_number(out, value);
}

pub fn put_flag(out: &mut BytesMut, value: bool) {
    put(out, if value { "true" } else { "false" });
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn written(write: impl FnOnce(&mut BytesMut)) -> String {
        let mut out = BytesMut::new();
        write(&mut out);
        String::from_utf8(out.to_vec()).unwrap()
    }

    #[test]
    fn numbers() {
        for value in [0, 9, 10, 12_345, u64::MAX - 1, u64::MAX] {
            assert_eq!(written(|out| put_number(out, value)), value.to_string());
            assert_eq!(written(|out| put_hex(out, value)), format!("{value:x}"));
        }
        for (value, text) in [
            (0, "0"),
            (1, "0.001"),
            (10, "0.01"),
            (1_500, "1.5"),
            (30_000, "30"),
            (86_400_250, "86400.25"),
        ] {
            assert_eq!(thousandths(value).to_string(), text);
        }
    }

    #[test]
    fn ascii_escapes_match_serde_json() {
        for byte in 0..0x80_u8 {
            for (before, after) in [(1, 1), (0, 20), (17, 0), (16, 18)] {
                let text = format!("{:before$}{}{:after$}", "", char::from(byte), "");
                let expected = serde_json::to_string(&text).unwrap();
                assert_eq!(written(|out| put_text(out, &text)), expected);
            }
        }
    }

    proptest! {
        #[test]
        fn escapes_match_serde_json(text in any::<String>()) {
            let expected = serde_json::to_string(&text).unwrap();
            prop_assert_eq!(written(|out| put_text(out, &text)), expected);
        }
    }
}
