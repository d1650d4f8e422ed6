//! Single-pass, allocation-free request head parser (RFC 9112 sections 2 to 5). A connection calls
//! [`parse_head`] after each read, until the head is complete or invalid.
//!
//! An error depends only on the input up to the offending byte. Fragmentation can therefore delay
//! an error, but never changes the result.

use super::control_headers::{ControlHeaders, is_always_invalid};
use super::head::{FieldSlots, Head, HeadScan, Method, ParsedHead, Slot, Version};
use super::octets::{
    TARGET, TOKEN, VALUE, is_blank, span, token_span, trim_end, trim_start, value_span,
};
use super::simd::{self, ByteSet};
use super::{ParseError, target};
use queen_types::limits;

/// The reason a parse stopped before the end of the head.
enum Stop {
    Partial,
    Bad(&'static ParseError),
}

impl From<&'static ParseError> for Stop {
    fn from(err: &'static ParseError) -> Stop {
        Stop::Bad(err)
    }
}

/// Parses the request head at the start of `buffer`.
///
/// After `Partial`, append more input and call again with the same `scan`; other results reset
/// `scan`. A head that exceeds [`limits::HEAD_BYTES_MAX`] or [`limits::HEAD_FIELDS_MAX`] is `Bad`.
pub fn parse_head<'a>(
    buffer: &'a [u8],
    scan: &mut HeadScan,
    slots: &'a mut FieldSlots,
) -> ParsedHead<'a> {
    let bytes = &buffer[..buffer.len().min(limits::HEAD_BYTES_MAX)];
    if !scan.should_parse(bytes) {
        return ParsedHead::Partial;
    }
    match parse(bytes, slots) {
        Ok((head, length)) => {
            *scan = HeadScan::default();
            ParsedHead::Complete { head, length }
        }
        Err(Stop::Bad(err)) => {
            *scan = HeadScan::default();
            ParsedHead::Bad(*err)
        }
        Err(Stop::Partial) if bytes.len() == limits::HEAD_BYTES_MAX => {
            *scan = HeadScan::default();
            ParsedHead::Bad(ParseError::HEAD_TOO_LARGE)
        }
        Err(Stop::Partial) => {
            *scan = HeadScan { searched: bytes.len(), parsed: bytes.len() };
            ParsedHead::Partial
        }
    }
}

/// A method and a target, which is how a session names a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLine<'a> {
    pub method: Method,
    pub path: &'a [u8],
    pub query: Option<&'a [u8]>,
}

/// Parses a request line that ends after its target, such as `GET /health`.
///
/// # Errors
/// Those that [`parse_head`] reports for the same method and target.
#[inline]
pub fn parse_request_line(line: &[u8]) -> Result<RequestLine<'_>, &'static ParseError> {
    let (method, start) = match parse_method(line) {
        Ok(parsed) => parsed,
        Err(Stop::Bad(err)) => return Err(err),
        Err(Stop::Partial) => return Err(&ParseError::BAD_REQUEST_LINE),
    };
    let text = &line[start..];
    match scan_target(line, start) {
        Ok(_) => Err(&ParseError::BAD_REQUEST_LINE),
        Err(Stop::Bad(err)) => Err(err),
        Err(Stop::Partial) if matches!(text, [.., b'%'] | [.., b'%', _]) => {
            Err(&ParseError::BAD_ESCAPE)
        }
        Err(Stop::Partial) => {
            let target = target::split(method, text, memchr::memchr(b'?', text))?;
            Ok(RequestLine { method, path: target.path, query: target.query })
        }
    }
}

impl HeadScan {
    /// Whether to parse again: either a new line may decide the result, or the input has doubled,
    /// which catches other errors early.
    ///
    /// Total work is linear. The doubling passes form a geometric series, the request line triggers
    /// one pass, a pass triggered by any other line is final, and each line is checked only once.
    fn should_parse(&mut self, bytes: &[u8]) -> bool {
        let is_new = self.searched == 0 || bytes.len() < self.searched;
        let is_due = bytes.len() >= self.parsed * 2 || bytes.len() == limits::HEAD_BYTES_MAX;
        if is_new || is_due {
            return true;
        }
        for line_feed in memchr::memchr_iter(b'\n', &bytes[self.searched..]) {
            let line_end = self.searched + line_feed;
            // A bare LF, or the blank line that ends the head.
            if !bytes[..line_end].ends_with(b"\r") || bytes[..line_end].ends_with(b"\n\r") {
                return true;
            }
            match memchr::memrchr(b'\n', &bytes[..line_end]) {
                Some(before) if is_invalid_line(&bytes[before + 1..=line_end]) => return true,
                Some(_) => {}
                // The request line.
                None => return true,
            }
        }
        self.searched = bytes.len();
        false
    }
}

/// Whether a CRLF-terminated header line is invalid regardless of earlier lines.
fn is_invalid_line(line: &[u8]) -> bool {
    let (name, rest) = line.split_at(token_span(line));
    if name.is_empty() || rest[0] != b':' {
        return true;
    }
    match split_line(line) {
        Ok((line, _)) => is_always_invalid(name, trim_end(trim_start(&line[name.len() + 1..]))),
        Err(_) => true,
    }
}

fn parse<'a>(bytes: &'a [u8], slots: &'a mut FieldSlots) -> Result<(Head<'a>, usize), Stop> {
    let (method, target_start) = parse_method(bytes)?;
    let (target_end, question) = scan_target(bytes, target_start)?;
    let (version, fields_start) = parse_version(bytes, target_end + 1)?;
    let target = target::split(method, &bytes[target_start..target_end], question)?;
    let mut control = ControlHeaders::new(version);
    let (count, length) = parse_fields(bytes, fields_start, slots, &mut control)?;
    control.finish()?;
    let head = Head {
        method,
        path: target.path,
        query: target.query,
        version,
        host: control.host,
        keep_alive: control.keep_alive(),
        expect_continue: control.expect_continue,
        has_browser_headers: control.has_browser_headers,
        has_content_encoding: control.has_content_encoding,
        framing: control.framing(),
        buffer: bytes,
        slots: &slots.0[..count],
    };
    Ok((head, length))
}

#[inline]
fn byte_at(bytes: &[u8], at: usize) -> Result<u8, Stop> {
    bytes.get(at).copied().ok_or(Stop::Partial)
}

/// Checks that the CR at `at` is followed by LF, and returns the offset after it.
#[inline]
fn after_line_end(bytes: &[u8], at: usize) -> Result<usize, Stop> {
    match byte_at(bytes, at + 1)? {
        b'\n' => Ok(at + 2),
        _ => Err(Stop::Bad(&ParseError::BAD_LINE_END)),
    }
}

/// Reports a bare LF as a line-ending error, and any other byte as `otherwise`.
#[cold]
fn unexpected(byte: u8, otherwise: &'static ParseError) -> Stop {
    match byte {
        b'\n' => Stop::Bad(&ParseError::BAD_LINE_END),
        _ => Stop::Bad(otherwise),
    }
}

/// Returns the method and the offset of the target.
#[inline]
fn parse_method(bytes: &[u8]) -> Result<(Method, usize), Stop> {
    if bytes.starts_with(b"GET ") {
        return Ok((Method::Get, 4));
    }
    if bytes.starts_with(b"POST ") {
        return Ok((Method::Post, 5));
    }
    let end = span(bytes, &TOKEN);
    let after = byte_at(bytes, end)?;
    if after != b' ' || end == 0 {
        return Err(unexpected(after, &ParseError::BAD_REQUEST_LINE));
    }
    let method = match &bytes[..end] {
        b"HEAD" => Method::Head,
        b"PUT" => Method::Put,
        b"DELETE" => Method::Delete,
        b"PATCH" => Method::Patch,
        b"OPTIONS" => Method::Options,
        b"TRACE" => Method::Trace,
        b"CONNECT" => Method::Connect,
        _ => Method::Other,
    };
    Ok((method, end + 1))
}

/// Returns the offset of the space after the target, and that of the first `?` relative to `start`.
#[inline]
fn scan_target(bytes: &[u8], start: usize) -> Result<(usize, Option<usize>), Stop> {
    let mut question = None;
    let mut at = start;
    // `stops` has a bit for each byte that needs a closer check. Handle all of them and advance by
    // a fixed stride. The next load then does not depend on this chunk, so the CPU can run ahead.
    while let Some(chunk) = bytes[at..].first_chunk() {
        let mut stops = simd::stops(ByteSet::Target, chunk);
        while stops != 0 {
            let stop = at + stops.trailing_zeros() as usize;
            if ends_target(bytes, start, stop, &mut question)? {
                return Ok((stop, question));
            }
            stops &= stops - 1;
        }
        at += simd::WIDTH;
    }
    for stop in at..bytes.len() {
        if ends_target(bytes, start, stop, &mut question)? {
            return Ok((stop, question));
        }
    }
    Err(Stop::Partial)
}

/// Validates the byte at `at` and returns whether it ends the target. Records the first `?`.
#[inline]
fn ends_target(
    bytes: &[u8],
    start: usize,
    at: usize,
    question: &mut Option<usize>,
) -> Result<bool, Stop> {
    match byte_at(bytes, at)? {
        b' ' if at > start => return Ok(true),
        b'?' => _ = question.get_or_insert(at - start),
        b'%' => {
            for digit in at + 1..at + 3 {
                if !byte_at(bytes, digit)?.is_ascii_hexdigit() {
                    return Err(Stop::Bad(&ParseError::BAD_ESCAPE));
                }
            }
        }
        byte if TARGET[usize::from(byte)] => {}
        b' ' | b'\r' => return Err(Stop::Bad(&ParseError::BAD_REQUEST_LINE)),
        byte => return Err(unexpected(byte, &ParseError::BAD_TARGET)),
    }
    Ok(false)
}

/// Returns the version and the offset of the first header.
#[inline]
fn parse_version(bytes: &[u8], start: usize) -> Result<(Version, usize), Stop> {
    const LINE: &[u8; 10] = b"HTTP/1.1\r\n";
    if bytes[start..].starts_with(LINE) {
        return Ok((Version::Http11, start + LINE.len()));
    }
    for (offset, &expected) in LINE.iter().enumerate() {
        let byte = byte_at(bytes, start + offset)?;
        match expected {
            b'1' if byte.is_ascii_digit() => {}
            _ if byte == expected => {}
            b'\n' => return Err(Stop::Bad(&ParseError::BAD_LINE_END)),
            _ => return Err(unexpected(byte, &ParseError::BAD_REQUEST_LINE)),
        }
    }
    match (bytes[start + 5], bytes[start + 7]) {
        (b'1', b'0') => Ok((Version::Http10, start + LINE.len())),
        _ => Err(Stop::Bad(&ParseError::UNSUPPORTED_VERSION)),
    }
}

/// Parses headers into `slots`. Returns their count and the offset after the blank line. Not
/// inlined, to avoid register spills in the loop.
#[inline(never)]
fn parse_fields<'a>(
    bytes: &'a [u8],
    start: usize,
    slots: &mut FieldSlots,
    control: &mut ControlHeaders<'a>,
) -> Result<(usize, usize), Stop> {
    let mut rest = &bytes[start..];
    let mut free = slots.0.iter_mut();
    loop {
        let line_start = bytes.len() - rest.len();
        if byte_at(rest, 0)? == b'\r' {
            let count = limits::HEAD_FIELDS_MAX - free.len();
            return Ok((count, after_line_end(bytes, line_start)?));
        }
        let Some(slot) = free.next() else {
            return Err(Stop::Bad(&ParseError::TOO_MANY_FIELDS));
        };
        let name_length = token_span(rest);
        if name_length == 0 || rest.get(name_length) != Some(&b':') {
            return Err(bad_name(rest, name_length));
        }
        // Scanning from the start of the line avoids a data dependency on the name scan.
        let (line, lines) = split_line(rest)?;
        let value = trim_start(&line[name_length + 1..]);
        let value_start = line_start + line.len() - value.len();
        let value = trim_end(value);
        *slot = Slot {
            name_start: line_start as u32,
            name_end: (line_start + name_length) as u32,
            value_start: value_start as u32,
            value_end: (value_start + value.len()) as u32,
        };
        control.record(&line[..name_length], value)?;
        rest = lines;
    }
}

/// Classifies a line whose leading token of `length` bytes is empty or not followed by a colon.
#[cold]
fn bad_name(line: &[u8], length: usize) -> Stop {
    match (line.first(), line.get(length)) {
        (_, None) => Stop::Partial,
        (Some(first), _) if is_blank(*first) => Stop::Bad(&ParseError::FOLDED_HEADER),
        (_, Some(byte)) => unexpected(*byte, &ParseError::BAD_HEADER_NAME),
    }
}

/// Validates the first header line and splits `text` at its CRLF. The name is already validated.
#[inline(always)]
fn split_line(text: &[u8]) -> Result<(&[u8], &[u8]), Stop> {
    let mut length = 0;
    loop {
        length += value_span(&text[length..]);
        let (line, after) = text.split_at(length);
        match after {
            [b'\r', b'\n', lines @ ..] => return Ok((line, lines)),
            [] | [b'\r'] => return Err(Stop::Partial),
            [b'\r', ..] => return Err(Stop::Bad(&ParseError::BAD_LINE_END)),
            [byte, ..] if VALUE[usize::from(*byte)] => length += 1,
            [byte, ..] => return Err(unexpected(*byte, &ParseError::BAD_HEADER_VALUE)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const HEAD: &[u8] = b"GET /a?b HTTP/1.1\r\nHost: a\r\nX-One: 1 \r\nx-one:\t2\r\n\r\nrest";

    #[test]
    fn header_lookup_ignores_case() {
        let mut slots = FieldSlots::default();
        let ParsedHead::Complete { head, length } =
            parse_head(HEAD, &mut HeadScan::default(), &mut slots)
        else {
            panic!("expected a complete head");
        };
        assert_eq!(&HEAD[length..], b"rest");
        assert_eq!(head.field("HOST"), Some(&b"a"[..]));
        assert_eq!(head.field("X-ONE"), Some(&b"1"[..]));
        assert_eq!(head.fields("x-one").collect::<Vec<_>>(), [b"1", b"2"]);
        assert_eq!(head.field("x-on"), None);
        assert_eq!(head.all_fields().count(), 3);
    }

    #[test]
    fn scan_resets_after_complete_head() {
        let mut slots = FieldSlots::default();
        let mut scan = HeadScan::default();
        assert_matches!(parse_head(&HEAD[..20], &mut scan, &mut slots), ParsedHead::Partial);
        assert_ne!(scan, HeadScan::default());
        assert_matches!(parse_head(HEAD, &mut scan, &mut slots), ParsedHead::Complete { .. });
        assert_eq!(scan, HeadScan::default());
    }

    #[test]
    fn invalid_line_is_rejected_under_any_fragmentation() {
        let lines = [
            ("GET /%zz HTTP/1.1\r\n", ParseError::BAD_ESCAPE),
            ("GET / HTTP/1.1\r\nHost: a\r\nX-O ne: 1\r\n", ParseError::BAD_HEADER_NAME),
            ("GET / HTTP/1.1\r\nHost: a\r\n: 1\r\n", ParseError::BAD_HEADER_NAME),
            ("GET / HTTP/1.1\r\nHost: a\r\n folded\r\n", ParseError::FOLDED_HEADER),
            ("GET / HTTP/1.1\r\nHost: a\r\nX: \x01\r\n", ParseError::BAD_HEADER_VALUE),
            ("GET / HTTP/1.1\r\nHost: a\r\nX: 1\ry\r\n", ParseError::BAD_LINE_END),
            ("GET / HTTP/1.1\r\nHost: a\r\nX: 1\n", ParseError::BAD_LINE_END),
            ("GET / HTTP/1.1\r\nHost: a b\r\n", ParseError::BAD_HOST),
            ("GET / HTTP/1.1\r\nContent-Length: -1\r\n", ParseError::BAD_LENGTH),
        ];
        for (text, expected) in lines {
            for piece in 1..=text.len() {
                let mut slots = FieldSlots::default();
                let mut scan = HeadScan::default();
                let mut ends = (piece..text.len()).step_by(piece).chain([text.len()]);
                let found = ends.find_map(|end| {
                    match parse_head(&text.as_bytes()[..end], &mut scan, &mut slots) {
                        ParsedHead::Bad(err) => Some(err),
                        ParsedHead::Partial => None,
                        ParsedHead::Complete { .. } => panic!("accepted {text:?}"),
                    }
                });
                assert_eq!(found, Some(expected), "{text:?} in pieces of {piece}");
            }
        }
    }

    #[test]
    fn fragmented_head_is_rarely_reparsed() {
        let mut bytes = b"GET / HTTP/1.1\r\nHost: a\r\n".to_vec();
        for number in 0..120 {
            bytes.extend_from_slice(format!("X-{number}: {}\r\n", "v".repeat(400)).as_bytes());
        }
        let mut slots = FieldSlots::default();
        let mut scan = HeadScan::default();
        let mut passes = 0;
        for length in 1..bytes.len() {
            let before = scan.parsed;
            assert_matches!(
                parse_head(&bytes[..length], &mut scan, &mut slots),
                ParsedHead::Partial
            );
            passes += u32::from(scan.parsed != before);
        }
        assert!(passes <= usize::BITS, "{passes} passes over {} bytes", bytes.len());
    }
}
