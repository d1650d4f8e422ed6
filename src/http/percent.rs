//! Percent-decoding of path segments and query strings.

use std::borrow::Cow;
use std::iter::FusedIterator;

use super::ParseError;
use super::octets::hex_value;

/// Percent-decodes a path segment (RFC 3986 section 2.1), leaving `+` unchanged. Allocates only if
/// it contains escapes.
///
/// # Errors
/// An escape is malformed or the result is not UTF-8.
pub fn decode_path_segment(raw: &[u8]) -> Result<Cow<'_, str>, ParseError> {
    if memchr::memchr(b'%', raw).is_none() {
        return as_text(raw).map(Cow::Borrowed);
    }
    decode(raw, false).map(Cow::Owned)
}

/// Iterates over the decoded pairs of an `application/x-www-form-urlencoded` query.
///
/// `+` decodes to a space, a pair without `=` has an empty value, and empty pairs are skipped. Text
/// without escapes is borrowed. Iteration can continue after an error.
pub fn form_pairs(query: &[u8]) -> FormPairs<'_> {
    FormPairs { rest: query }
}

/// Iterator returned by [`form_pairs`].
#[derive(Clone, Debug)]
pub struct FormPairs<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for FormPairs<'a> {
    type Item = Result<(Cow<'a, str>, Cow<'a, str>), ParseError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        // Pairs are short, so one plain pass is faster than a vectorized search for each delimiter.
        while !self.rest.is_empty() {
            let mut end = 0;
            let mut equals = None;
            let mut has_escapes = false;
            for &byte in self.rest {
                match byte {
                    b'&' => break,
                    b'=' => equals = equals.or(Some(end)),
                    b'%' | b'+' => has_escapes = true,
                    _ => {}
                }
                end += 1;
            }
            let pair = &self.rest[..end];
            self.rest = self.rest.get(end + 1..).unwrap_or_default();
            if pair.is_empty() {
                continue;
            }
            let (key, value) = equals.map_or((0..end, end..end), |at| (0..at, at + 1..end));
            return Some(if has_escapes {
                decode_form(&pair[key]).and_then(|key| Ok((key, decode_form(&pair[value])?)))
            } else {
                as_text(pair).map(|pair| (pair[key].into(), pair[value].into()))
            });
        }
        None
    }
}

impl FusedIterator for FormPairs<'_> {}

fn decode_form(raw: &[u8]) -> Result<Cow<'_, str>, ParseError> {
    if memchr::memchr2(b'%', b'+', raw).is_none() {
        return as_text(raw).map(Cow::Borrowed);
    }
    decode(raw, true).map(Cow::Owned)
}

fn as_text(raw: &[u8]) -> Result<&str, ParseError> {
    std::str::from_utf8(raw).map_err(|_| ParseError::BAD_ENCODING)
}

fn decode(raw: &[u8], plus_is_space: bool) -> Result<String, ParseError> {
    let mut decoded = Vec::with_capacity(raw.len());
    let mut at = 0;
    while at < raw.len() {
        match raw[at] {
            b'%' => {
                let digit = |position: usize| raw.get(position).copied().and_then(hex_value);
                let (Some(high), Some(low)) = (digit(at + 1), digit(at + 2)) else {
                    return Err(ParseError::BAD_ESCAPE);
                };
                decoded.push(high << 4 | low);
                at += 3;
                continue;
            }
            b'+' if plus_is_space => decoded.push(b' '),
            byte => decoded.push(byte),
        }
        at += 1;
    }
    String::from_utf8(decoded).map_err(|_| ParseError::BAD_ENCODING)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn pairs(query: &str) -> Result<Vec<(String, String)>, ParseError> {
        form_pairs(query.as_bytes())
            .map(|pair| pair.map(|(key, value)| (key.into_owned(), value.into_owned())))
            .collect()
    }

    #[test]
    fn path_segment_is_decoded_once() {
        let decoded = |raw: &'static str| decode_path_segment(raw.as_bytes());
        assert_eq!(decoded("plain+text"), Ok("plain+text".into()));
        assert_matches!(decoded("plain"), Ok(Cow::Borrowed("plain")));
        assert_eq!(decoded("a%2Fb%20c%252F"), Ok("a/b c%2F".into()));
        assert_eq!(decoded("%F0%9f%98%80"), Ok("\u{1f600}".into()));
        assert_eq!(decoded("%00"), Ok("\0".into()));
        for raw in ["%", "a%2", "%zz", "%+1", "% 1", "%%41"] {
            assert_eq!(decoded(raw), Err(ParseError::BAD_ESCAPE), "{raw}");
        }
        for raw in ["%ff", "%c0%80", "%ed%a0%80", "a%C3"] {
            assert_eq!(decoded(raw), Err(ParseError::BAD_ENCODING), "{raw}");
        }
        assert_eq!(decode_path_segment(b"\xff"), Err(ParseError::BAD_ENCODING));
    }

    #[test]
    fn form_decoding() {
        let expected = |list: &[(&str, &str)]| -> Result<Vec<(String, String)>, ParseError> {
            Ok(list.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect())
        };
        assert_eq!(pairs(""), expected(&[]));
        assert_eq!(pairs("&&"), expected(&[]));
        assert_eq!(pairs("a=1&b=2"), expected(&[("a", "1"), ("b", "2")]));
        assert_eq!(pairs("a&=x&c="), expected(&[("a", ""), ("", "x"), ("c", "")]));
        assert_eq!(pairs("a=b=c&&d+e=%2B+%252B"), expected(&[("a", "b=c"), ("d e", "+ %2B")]));
        assert_eq!(pairs("a=%2&b=1"), Err(ParseError::BAD_ESCAPE));
        assert_eq!(pairs("%gg=1"), Err(ParseError::BAD_ESCAPE));
        assert_eq!(pairs("a=%ff"), Err(ParseError::BAD_ENCODING));
    }

    #[test]
    fn plain_pairs_are_borrowed() {
        let pair = form_pairs(b"queue=inbox").next().unwrap().unwrap();
        assert_matches!(pair, (Cow::Borrowed("queue"), Cow::Borrowed("inbox")));
    }
}
