//! Recognizes a head that repeats the previous one, as those of a pipeline usually do.
//!
//! Comparing bytes costs a fraction of parsing them, and the previous head has been validated.

use std::ops::Range;

use super::{Framing, Head};
use queen_types::limits;

/// Longer numbers are left to the parser.
const LENGTH_DIGITS_MAX: usize = 9;

/// The bytes of a valid head, without the digits of its `Content-Length`.
#[derive(Clone, Copy, Debug)]
pub struct HeadPattern<'a> {
    before_length: &'a [u8],
    after_length: &'a [u8],
}

impl<'a> HeadPattern<'a> {
    /// `head_bytes` is the length from the parser. Returns `None` without a `Content-Length`.
    pub fn of(head: &Head<'a>, head_bytes: usize) -> Option<HeadPattern<'a>> {
        let Framing::Length(_) = head.framing else {
            return None;
        };
        let index =
            head.all_fields().position(|(name, _)| name.eq_ignore_ascii_case(b"content-length"))?;
        let slot = head.slots[index];
        Some(HeadPattern {
            before_length: &head.buffer[..slot.value_start as usize],
            after_length: &head.buffer[slot.value_end as usize..head_bytes],
        })
    }

    /// Returns the range of the body if `input` starts with a complete request that has this head.
    #[inline]
    pub fn find_body(&self, input: &[u8]) -> Option<Range<usize>> {
        let rest = input.strip_prefix(self.before_length)?;
        let digits = rest.iter().take(LENGTH_DIGITS_MAX).take_while(|byte| byte.is_ascii_digit());
        let (count, body_bytes) = digits.fold((0, 0), |(count, value), digit| {
            (count + 1, 10 * value + usize::from(digit & 0xf))
        });
        let rest = rest[count..].strip_prefix(self.after_length)?;
        let head_bytes = input.len() - rest.len();
        (count > 0 && head_bytes <= limits::HEAD_BYTES_MAX && body_bytes <= rest.len())
            .then(|| head_bytes..head_bytes + body_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FieldSlots, HeadScan, ParsedHead, parse_head};

    const FIRST: &[u8] =
        b"POST /a HTTP/1.1\r\nhost: h\r\nContent-Length: 2 \r\naccept: */*\r\n\r\n";

    /// The parser's view of a complete request: its head without the length, and its body.
    fn parse(input: &[u8]) -> Option<(String, Range<usize>)> {
        let slots = &mut FieldSlots::default();
        let ParsedHead::Complete { head, length } =
            parse_head(input, &mut HeadScan::default(), slots)
        else {
            return None;
        };
        let Framing::Length(body_bytes) = head.framing else {
            return None;
        };
        let fields = head.all_fields().filter(|(name, _)| *name != b"Content-Length");
        let text =
            format!("{:?} {:?}", Head { framing: Framing::None, ..head }, Vec::from_iter(fields));
        let end = length.checked_add(body_bytes as usize).filter(|end| *end <= input.len())?;
        Some((text, length..end))
    }

    fn find_body(first: &[u8], input: &[u8]) -> Option<Range<usize>> {
        let slots = &mut FieldSlots::default();
        let ParsedHead::Complete { head, length } =
            parse_head(first, &mut HeadScan::default(), slots)
        else {
            panic!("the first head is invalid");
        };
        HeadPattern::of(&head, length).unwrap().find_body(input)
    }

    fn with_length(head: &[u8], length: &str, body_bytes: usize) -> Vec<u8> {
        let head = str::from_utf8(head).unwrap().replace(": 2 ", &format!(": {length} "));
        [head.as_bytes(), &vec![b'x'; body_bytes]].concat()
    }

    #[test]
    fn matches_any_complete_length() {
        for (length, body_bytes) in [("0", 0), ("7", 7), ("0012", 12), ("1000", 1000)] {
            let input = with_length(FIRST, length, body_bytes);
            assert_eq!(find_body(FIRST, &input), Some(input.len() - body_bytes..input.len()));
            assert!((0..input.len()).all(|end| find_body(FIRST, &input[..end]).is_none()));
        }
        for length in ["", "-1", "+1", "1,1", "1 1", "18446744073709551617"] {
            assert_eq!(find_body(FIRST, &with_length(FIRST, length, 20)), None, "{length}");
        }
    }

    #[test]
    fn agrees_with_the_parser_after_any_edit() {
        let input = with_length(FIRST, "12", 200);
        let (expected, _) = parse(&input).unwrap();
        for (at, byte) in (0..FIRST.len() + 2).flat_map(|at| (0..=255).map(move |it| (at, it))) {
            for (inserted, skipped) in [(&[byte][..], 0), (&[byte], 1), (&[], 1)] {
                let edited = [&input[..at], inserted, &input[at + skipped..]].concat();
                if let Some(body) = find_body(FIRST, &edited) {
                    assert_eq!(parse(&edited), Some((expected.clone(), body)));
                }
            }
        }
    }

    #[test]
    fn more_digits_cannot_exceed_the_limit_of_a_head() {
        let padding = "*".repeat(limits::HEAD_BYTES_MAX - FIRST.len());
        let first = str::from_utf8(FIRST).unwrap().replace("*/*", &format!("*/*{padding}"));
        let first = first.as_bytes();
        assert!(find_body(first, &with_length(first, "3", 3)).is_some());
        assert_eq!(find_body(first, &with_length(first, "03", 3)), None);
    }
}
