//! The Redis protocol (RESP2): command encoders and a zero-copy reply parser.

use std::io::{self, Write};

use queen_loadtest::protocol::Protocol;
use queen_loadtest::{LoadError, Rejected};

/// Far above the longest line, an error message.
const LINE_BYTES_MAX: usize = 64 * 1024;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Resp;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply<'a> {
    Status(&'a [u8]),
    Error(&'a [u8]),
    Integer(i64),
    Bulk(&'a [u8]),
    /// A null string or array, as returned by a blocking pop that times out.
    Null,
    Array(Items<'a>),
}

/// An iterator over the elements of an array reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Items<'a> {
    rest: &'a [u8],
    remaining: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed Redis reply")]
pub(crate) struct ParseError;

struct Line<'a> {
    kind: u8,
    text: &'a [u8],
    end: usize,
}

impl Protocol for Resp {
    type Response<'a> = Reply<'a>;

    fn read(bytes: &[u8]) -> Result<Option<(Reply<'_>, usize)>, LoadError> {
        Ok(read_reply(bytes).map_err(io::Error::other)?)
    }

    fn to_error(reply: &Reply<'_>) -> Rejected {
        match reply {
            Reply::Error(text) | Reply::Status(text) | Reply::Bulk(text) => {
                Rejected::new(None, text)
            }
            other => Rejected::new(None, format!("{other:?}").as_bytes()),
        }
    }
}

/// Parses the first reply and returns it with its encoded length, or `None` if it is incomplete.
pub(crate) fn read_reply(bytes: &[u8]) -> Result<Option<(Reply<'_>, usize)>, ParseError> {
    let Some(length) = length(bytes)? else {
        return Ok(None);
    };
    Ok(Some((decode(&bytes[..length])?, length)))
}

/// Returns the encoded length of the first reply, including nested elements.
fn length(bytes: &[u8]) -> Result<Option<usize>, ParseError> {
    let mut at = 0;
    let mut remaining = 1_usize;
    while remaining > 0 {
        let Some(line) = first_line(&bytes[at..])? else {
            return Ok(None);
        };
        at += line.end;
        remaining -= 1;
        match line.kind {
            b'$' => {
                let Some(count) = count(line.text)? else {
                    continue;
                };
                let end = at.checked_add(count).ok_or(ParseError)?;
                let Some(tail) = bytes.get(end..end.saturating_add(2)) else {
                    return Ok(None);
                };
                if tail != b"\r\n" {
                    return Err(ParseError);
                }
                at = end + 2;
            }
            b'*' => {
                let count = count(line.text)?.unwrap_or(0);
                remaining = remaining.checked_add(count).ok_or(ParseError)?;
            }
            b'+' | b'-' | b':' => {}
            _ => return Err(ParseError),
        }
    }
    Ok(Some(at))
}

/// Decodes a reply whose framing [`length`] has validated.
fn decode(bytes: &[u8]) -> Result<Reply<'_>, ParseError> {
    let line = first_line(bytes)?.ok_or(ParseError)?;
    let rest = &bytes[line.end..];
    Ok(match line.kind {
        b'+' => Reply::Status(line.text),
        b'-' => Reply::Error(line.text),
        b':' => Reply::Integer(number(line.text)?),
        b'$' => match count(line.text)? {
            Some(count) => Reply::Bulk(&rest[..count]),
            None => Reply::Null,
        },
        b'*' => match count(line.text)? {
            Some(remaining) => Reply::Array(Items { rest, remaining }),
            None => Reply::Null,
        },
        _ => return Err(ParseError),
    })
}

fn first_line(bytes: &[u8]) -> Result<Option<Line<'_>>, ParseError> {
    let Some(&kind) = bytes.first() else {
        return Ok(None);
    };
    let Some(newline) = memchr::memchr(b'\n', bytes) else {
        if bytes.len() > LINE_BYTES_MAX {
            return Err(ParseError);
        }
        return Ok(None);
    };
    let text = bytes[1..newline.max(1)].strip_suffix(b"\r").ok_or(ParseError)?;
    Ok(Some(Line { kind, text, end: newline + 1 }))
}

/// Parses a length, where -1 means null.
fn count(text: &[u8]) -> Result<Option<usize>, ParseError> {
    match number(text)? {
        -1 => Ok(None),
        count => usize::try_from(count).map(Some).map_err(|_| ParseError),
    }
}

fn number(text: &[u8]) -> Result<i64, ParseError> {
    let text = std::str::from_utf8(text).map_err(|_| ParseError)?;
    text.parse().map_err(|_| ParseError)
}

impl<'a> Reply<'a> {
    pub(crate) fn bulk(self) -> Option<&'a [u8]> {
        match self {
            Reply::Bulk(bytes) => Some(bytes),
            _ => None,
        }
    }

    pub(crate) fn items(self) -> Option<Items<'a>> {
        match self {
            Reply::Array(items) => Some(items),
            _ => None,
        }
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Reply<'a>;

    fn next(&mut self) -> Option<Reply<'a>> {
        self.remaining = self.remaining.checked_sub(1)?;
        let read = read_reply(self.rest);
        let (reply, length) = read.ok().flatten().expect("array framing was validated");
        self.rest = &self.rest[length..];
        Some(reply)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl ExactSizeIterator for Items<'_> {}

pub(crate) fn command(args: &[&[u8]], out: &mut Vec<u8>) {
    begin(args.len(), out);
    for text in args {
        arg(text, out);
    }
}

/// Starts a command. Follow it with `args` calls to [`arg`].
pub(crate) fn begin(args: usize, out: &mut Vec<u8>) {
    write!(out, "*{args}\r\n").expect("writing to memory does not fail");
}

pub(crate) fn arg(text: &[u8], out: &mut Vec<u8>) {
    write!(out, "${}\r\n", text.len()).expect("writing to memory does not fail");
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sample replies in the format of Redis 7.
    const REPLIES: [&[u8]; 13] = [
        b"+OK\r\n",
        b"-WRONGTYPE Operation against a key\r\n",
        b":0\r\n",
        b":-12\r\n",
        b"$5\r\nab\r\nc\r\n",
        b"$0\r\n\r\n",
        b"$-1\r\n",
        b"*0\r\n",
        b"*-1\r\n",
        b"*2\r\n$1\r\nk\r\n$3\r\n{}\n\r\n",
        b"*3\r\n:1\r\n*2\r\n+a\r\n*-1\r\n$-1\r\n",
        // XREADGROUP: one stream with two single-field entries.
        b"*1\r\n*2\r\n$1\r\ns\r\n*2\r\n*2\r\n$3\r\n1-0\r\n*2\r\n$1\r\nd\r\n$2\r\nxx\r\n\
          *2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nd\r\n$2\r\nyy\r\n",
        // BLMPOP: a key and its values.
        b"*2\r\n$1\r\nk\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n",
    ];

    #[test]
    fn truncated_replies_are_incomplete() {
        for bytes in REPLIES {
            for cut in 0..bytes.len() {
                let shown = String::from_utf8_lossy(bytes);
                assert_eq!(read_reply(&bytes[..cut]), Ok(None), "{shown} cut at {cut}");
            }
            let (_, length) = read_reply(bytes).unwrap().unwrap();
            assert_eq!(length, bytes.len());
        }
    }

    #[test]
    fn parses_pipelined_replies() {
        let stream = REPLIES.concat();
        for cut in 0..=stream.len() {
            let mut at = 0;
            let mut seen = 0;
            while let Some((reply, length)) = read_reply(&stream[at..cut]).unwrap() {
                assert_eq!(length, REPLIES[seen].len());
                assert_eq!(reply, read_reply(REPLIES[seen]).unwrap().unwrap().0);
                at += length;
                seen += 1;
            }
            assert!(cut < stream.len() || seen == REPLIES.len());
        }
    }

    #[test]
    fn parses_each_reply_type() {
        let read = |index: usize| read_reply(REPLIES[index]).unwrap().unwrap().0;
        assert_eq!(read(0), Reply::Status(b"OK"));
        assert_eq!(read(1), Reply::Error(b"WRONGTYPE Operation against a key"));
        assert_eq!(read(3), Reply::Integer(-12));
        assert_eq!(read(4).bulk(), Some(&b"ab\r\nc"[..]));
        assert_eq!(read(5).bulk(), Some(&b""[..]));
        assert_eq!((read(6), read(8)), (Reply::Null, Reply::Null));
        assert_eq!(read(7).items().unwrap().len(), 0);
        let nested: Vec<Reply<'_>> = read(10).items().unwrap().collect();
        assert_eq!(nested[0], Reply::Integer(1));
        assert_eq!(nested[1].items().unwrap().last(), Some(Reply::Null));
        assert_eq!(nested[2], Reply::Null);
    }

    #[test]
    fn parses_nested_stream_entries() {
        let (reply, _) = read_reply(REPLIES[11]).unwrap().unwrap();
        let stream = reply.items().unwrap().next().unwrap();
        let entries = stream.items().unwrap().nth(1).unwrap().items().unwrap();
        let ids: Vec<&[u8]> =
            entries.map(|entry| entry.items().unwrap().next().unwrap().bulk().unwrap()).collect();
        assert_eq!(ids, [b"1-0", b"1-1"]);
    }

    #[test]
    fn rejects_malformed_replies() {
        let long = [b"+".as_slice(), &vec![b'x'; LINE_BYTES_MAX]].concat();
        for bytes in [
            b"HTTP/1.1 200 OK\r\n".as_slice(),
            b"\n",
            b"+OK\n",
            b":x\r\n",
            b"$-2\r\n",
            b"$1\r\nab\r\n",
            b"$9223372036854775807\r\n",
            b"*x\r\n",
            b"*2\r\n*9223372036854775807\r\n*9223372036854775807\r\n*9223372036854775807\r\n",
            b"*1\r\n!\r\n",
            &long,
        ] {
            let outcome = read_reply(bytes);
            let shown = String::from_utf8_lossy(&bytes[..bytes.len().min(40)]);
            assert!(!matches!(outcome, Ok(Some(_))), "{shown}");
            assert!(outcome.is_err() || bytes[0] == b'$', "{shown}");
        }
    }

    #[test]
    fn commands_are_framed() {
        let mut out = Vec::new();
        command(&[b"RPUSH", b"k", b"a\r\nb"], &mut out);
        assert_eq!(out, b"*3\r\n$5\r\nRPUSH\r\n$1\r\nk\r\n$4\r\na\r\nb\r\n");
        let (reply, length) = read_reply(&out).unwrap().unwrap();
        assert_eq!((reply.items().unwrap().len(), length), (3, out.len()));
    }
}
