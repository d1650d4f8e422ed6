//! Fuzz targets for the parsers in `queen_http`.

use std::borrow::Cow;

use bytes::BytesMut;
use queen_http::{
    ChunkedDecoder, FieldSlots, Framing, Head, HeadScan, Method, ParseError, ParsedHead, Version,
    decode_path_segment, form_pairs, parse_head,
};
use queen_types::limits;

use crate::Check;

/// Head and chunked-body entries start with the control bytes that their target documents.
const HEADS: &[&[u8]] = &[
    b"\0\x10GET / HTTP/1.1\r\nHost: a\r\n\r\n",
    b"\0\x20POST /a%2Fb?c=d+e HTTP/1.1\r\nhost: a:1\r\ncontent-length: 10\r\n\r\n{\"a\":true}",
    b"\0\x30POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n",
    b"\0\x05GET http://a:80/b?c HTTP/1.0\r\nConnection: keep-alive, TE\r\nX: \t caf\xe9 \t\r\n\r\n",
    b"\0\x08OPTIONS * HTTP/1.1\r\nHost: [::1]:80\r\nConnection: close\r\n\r\n",
    b"\0\x09CONNECT a:443 HTTP/1.1\r\nHost: a:443\r\n\r\n",
    b"\0\x0aPRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
];

const CHUNKED_BODIES: &[&[u8]] = &[
    b"\0\x05\xff5\r\nhello\r\n0\r\n\r\n",
    b"\0\x07\x101;a=b;c=\"d\"\r\nx\r\n00A\r\n0123456789\r\n0;e\r\nX: y\r\nZ:\r\n\r\nGET",
    b"\0\x02\xffffffffffffffffff\r\n",
    b"\0\x09\x030\r\n\r\n",
];

const QUERIES: &[&[u8]] = &[
    b"wait=true&timeout=30000&consumerGroup=a%20b+c&&=&x",
    b"a=%F0%9F%98%80&b=%2B%25&c=%zz",
    b"partition=Default&limit=10&after=%C3%A9",
];

const PATHS: &[&[u8]] = &[b"inbox", b"a%2Fb%20c%252F", b"%F0%9F%98%80", b"caf%c3%a9+"];

pub(crate) fn checks() -> Vec<Check> {
    vec![
        Check::new(head, HEADS),
        Check::new(chunked_body, CHUNKED_BODIES),
        Check::new(query, QUERIES),
        Check::new(path, PATHS),
    ]
}

/// Calls `read` with the head at the start of `data`, if there is one, and the bytes after it.
pub(crate) fn with_head<T>(data: &[u8], read: impl FnOnce(&Head<'_>, &[u8]) -> T) -> Option<T> {
    match parse_head(data, &mut HeadScan::default(), &mut FieldSlots::default()) {
        ParsedHead::Complete { head, length } => Some(read(&head, &data[length..])),
        _ => None,
    }
}

/// Interprets the first two bytes as a split offset into the remaining data.
fn cut_point(data: &[u8]) -> Option<(usize, &[u8])> {
    let (&[high, low], rest) = data.split_first_chunk::<2>()?;
    let number = usize::from(u16::from_be_bytes([high, low]));
    Some((number % (rest.len() + 1), rest))
}

/// An owned, comparable [`ParsedHead`].
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Complete { summary: String, fields: Vec<(Vec<u8>, Vec<u8>)>, length: usize },
    Partial,
    Bad(ParseError),
}

fn parse(input: &[u8], scan: &mut HeadScan) -> Outcome {
    let mut slots = FieldSlots::default();
    match parse_head(input, scan, &mut slots) {
        ParsedHead::Complete { head, length } => {
            check_complete(input, &head, length);
            let own = |(name, value): (&[u8], &[u8])| (name.to_vec(), value.to_vec());
            Outcome::Complete {
                summary: format!("{head:?} {:?}", head.query),
                fields: head.all_fields().map(own).collect(),
                length,
            }
        }
        ParsedHead::Partial => Outcome::Partial,
        ParsedHead::Bad(err) => Outcome::Bad(err),
    }
}

fn check_complete(input: &[u8], head: &Head<'_>, length: usize) {
    assert!(length <= input.len());
    assert!(length <= limits::HEAD_BYTES_MAX);
    let bytes = &input[..length];
    assert!(bytes.ends_with(b"\r\n\r\n"));
    for (at, &byte) in bytes.iter().enumerate() {
        match byte {
            b'\r' => assert_eq!(bytes.get(at + 1), Some(&b'\n'), "bare CR"),
            b'\n' => assert_eq!(bytes[at - 1], b'\r', "bare LF"),
            b'\t' => {}
            _ => assert!(byte >= 0x20 && byte != 0x7f, "control byte"),
        }
    }
    assert!(!head.path.is_empty());
    assert!(head.path[0] == b'/' || matches!(head.method, Method::Options | Method::Connect));
    for part in [head.path, head.query.unwrap_or_default()] {
        assert!(part.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'#'));
    }
    assert_ne!(decode_path_segment(head.path), Err(ParseError::BAD_ESCAPE));
    for pair in form_pairs(head.query.unwrap_or_default()) {
        assert!(
            pair.is_ok() || pair == Err(ParseError::BAD_ENCODING),
            "the parser accepted an invalid escape"
        );
    }
    assert!(head.all_fields().count() <= limits::HEAD_FIELDS_MAX);
    assert!(head.fields("hOST").count() <= 1);
    assert!(head.field("host").is_some() || head.version == Version::Http10);
    let lengths = head.fields("content-length").count();
    let codings = head.fields("transfer-encoding").count();
    match head.framing {
        Framing::None => assert_eq!((lengths, codings), (0, 0)),
        Framing::Length(_) => assert_eq!((lengths, codings), (1, 0)),
        Framing::Chunked => assert_eq!((lengths, codings), (0, 1)),
    }
    assert!(!head.expect_continue || head.field("expect").is_some());
}

/// Checks that a head parses the same way whole and split. The first two bytes select the split.
fn head(data: &[u8]) {
    let Some((cut, input)) = cut_point(data) else {
        return;
    };
    let whole = parse(input, &mut HeadScan::default());
    if let Outcome::Complete { length, .. } = whole {
        assert_eq!(parse(&input[..length], &mut HeadScan::default()), whole);
        assert_eq!(parse(&input[..length - 1], &mut HeadScan::default()), Outcome::Partial);
    }
    let mut scan = HeadScan::default();
    let front = parse(&input[..cut], &mut scan);
    if front != Outcome::Partial {
        assert_eq!(front, whole, "the prefix parses differently");
        return;
    }
    let resumed = parse(input, &mut scan);
    if resumed == Outcome::Partial && matches!(whole, Outcome::Bad(_)) {
        // The error may be delayed until the end of the head, but must be the same.
        let mut ended = input.to_vec();
        ended.extend_from_slice(b"\r\n\r\n");
        assert_eq!(parse(&ended, &mut scan), whole, "the error depends on the split");
        return;
    }
    assert_eq!(resumed, whole, "the head depends on the split");
}

/// Returns the bytes consumed, if the body is complete, and the decoded data.
fn decode(limit_bytes: u64, pieces: &[&[u8]]) -> (Result<Option<usize>, ParseError>, BytesMut) {
    let mut decoder = ChunkedDecoder::new(limit_bytes);
    let mut body = BytesMut::new();
    let mut consumed = 0;
    for piece in pieces {
        match decoder.decode(piece, &mut body) {
            Ok(progress) => {
                assert!(progress.consumed <= piece.len());
                assert!(progress.complete || progress.consumed == piece.len());
                consumed += progress.consumed;
                if progress.complete {
                    let after = decoder.decode(b"x", &mut body).expect("nothing follows the end");
                    assert_eq!(after.consumed, 0);
                    return (Ok(Some(consumed)), body);
                }
            }
            Err(err) => {
                assert_eq!(decoder.decode(piece, &mut body), Err(err), "errors must be sticky");
                return (Err(err), body);
            }
        }
    }
    (Ok(None), body)
}

/// Checks that chunked decoding is independent of fragmentation. The first two bytes select the
/// split and the third the size limit.
fn chunked_body(data: &[u8]) {
    let Some((cut, rest)) = cut_point(data) else {
        return;
    };
    let Some((&limit, input)) = rest.split_first() else {
        return;
    };
    let cut = cut.min(input.len());
    let limit_bytes = if limit == 255 { u64::MAX } else { u64::from(limit) };
    let whole = decode(limit_bytes, &[input]);
    assert!(whole.1.len() as u64 <= limit_bytes);
    assert!(whole.1.len() <= input.len());
    let (front, back) = input.split_at(cut);
    assert_eq!(decode(limit_bytes, &[front, back]), whole, "the body depends on the split");
    let bytes: Vec<&[u8]> = input.chunks(1).collect();
    assert_eq!(decode(limit_bytes, &bytes), whole, "byte-by-byte decoding differs");
    if let Ok(Some(consumed)) = whole.0 {
        assert_eq!(decode(limit_bytes, &[&input[..consumed]]), whole);
        assert!(input[..consumed].ends_with(b"\r\n"));
    }
}

fn encode(text: &str, is_form: bool) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        match byte {
            b' ' if is_form => encoded.push('+'),
            _ if byte.is_ascii_alphanumeric() => encoded.push(char::from(byte)),
            _ => encoded.push_str(&format!("%{byte:02X}")),
        }
    }
    encoded
}

/// Checks that a decoded query survives an encode and decode round trip.
fn query(data: &[u8]) {
    let pieces = data.split(|&byte| byte == b'&').filter(|piece| !piece.is_empty());
    assert_eq!(form_pairs(data).count(), pieces.count());
    for pair in form_pairs(data) {
        match pair {
            Ok((key, value)) => {
                let encoded = format!("{}={}", encode(&key, true), encode(&value, true));
                let again: Vec<_> = form_pairs(encoded.as_bytes()).collect();
                assert_eq!(again, [Ok((key, value))]);
            }
            Err(err) => assert_eq!(err.status, 400),
        }
    }
}

/// Checks that a decoded path segment survives an encode and decode round trip.
fn path(data: &[u8]) {
    match decode_path_segment(data) {
        Ok(text) => {
            assert!(text.len() <= data.len());
            assert_eq!(matches!(text, Cow::Borrowed(_)), !data.contains(&b'%'));
            let encoded = encode(&text, false);
            assert_eq!(decode_path_segment(encoded.as_bytes()), Ok(text));
        }
        Err(err) => {
            assert_eq!(err.status, 400);
            let is_plain = !data.contains(&b'%') && std::str::from_utf8(data).is_ok();
            assert!(!is_plain, "plain text was rejected");
        }
    }
}
