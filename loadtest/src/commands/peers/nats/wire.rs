//! The NATS client protocol: command encoders and a zero-copy parser for server frames.

use std::io::{self, Write};

use queen_loadtest::protocol::Protocol;
use queen_loadtest::{LoadError, Rejected};

/// Far above the longest control line, `INFO`.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// The highest `max_payload` a NATS server supports, including headers.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Nats;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Frame<'a> {
    /// Server metadata as JSON, sent first on every connection.
    Info(&'a [u8]),
    Message(Message<'a>),
    Ping,
    /// Confirms that all commands before the `PING` were processed.
    Pong,
    /// Only sent in verbose mode.
    Ok,
    Error(&'a [u8]),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Message<'a> {
    pub(crate) subject: &'a [u8],
    pub(crate) subscription: &'a [u8],
    /// The reply subject.
    pub(crate) reply: Option<&'a [u8]>,
    /// The header block, or empty. Its first line may carry a status such as `404`.
    pub(crate) headers: &'a [u8],
    pub(crate) payload: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed NATS frame")]
pub(crate) struct ParseError;

impl Protocol for Nats {
    type Response<'a> = Frame<'a>;

    fn read(bytes: &[u8]) -> Result<Option<(Frame<'_>, usize)>, LoadError> {
        Ok(read_frame(bytes).map_err(io::Error::other)?)
    }

    fn to_error(frame: &Frame<'_>) -> Rejected {
        let text = match frame {
            Frame::Error(text) => text,
            Frame::Message(message) if message.payload.is_empty() => message.headers,
            Frame::Message(message) => message.payload,
            _ => b"unexpected frame",
        };
        Rejected::new(None, text)
    }
}

/// Parses the first frame and returns it with its encoded length, or `None` if it is incomplete.
pub(crate) fn read_frame(bytes: &[u8]) -> Result<Option<(Frame<'_>, usize)>, ParseError> {
    let Some(newline) = memchr::memchr(b'\n', bytes) else {
        if bytes.len() > LINE_BYTES_MAX {
            return Err(ParseError);
        }
        return Ok(None);
    };
    let line = bytes[..newline].strip_suffix(b"\r").ok_or(ParseError)?;
    let (verb, rest) = match memchr::memchr(b' ', line) {
        Some(space) => (&line[..space], line[space + 1..].trim_ascii()),
        None => (line, &line[line.len()..]),
    };
    let frame = match verb {
        b"MSG" => return read_message(rest, false, bytes, newline + 1),
        b"HMSG" => return read_message(rest, true, bytes, newline + 1),
        b"PING" => Frame::Ping,
        b"PONG" => Frame::Pong,
        b"+OK" => Frame::Ok,
        b"INFO" => Frame::Info(rest),
        b"-ERR" => Frame::Error(rest),
        _ => return Err(ParseError),
    };
    Ok(Some((frame, newline + 1)))
}

/// `line` is `subject sid [reply] [header length] total length`. The content begins at `start`.
fn read_message<'a>(
    line: &'a [u8],
    has_headers: bool,
    bytes: &'a [u8],
    start: usize,
) -> Result<Option<(Frame<'a>, usize)>, ParseError> {
    // Repeated spaces count as one separator; JetStream in NATS 2.9 sends them.
    let mut fields = line.split(|&byte| byte == b' ').filter(|field| !field.is_empty());
    let mut field = || fields.next();
    let subject = field().ok_or(ParseError)?;
    let subscription = field().ok_or(ParseError)?;
    // The field count shows whether the optional reply subject is present.
    let third = field().ok_or(ParseError)?;
    let fourth = field();
    let fifth = field();
    let (reply, header_length, length) = match (has_headers, fourth, fifth) {
        (false, None, None) => (None, 0, number(third)?),
        (false, Some(length), None) => (Some(third), 0, number(length)?),
        (true, Some(length), None) => (None, number(third)?, number(length)?),
        (true, Some(headers), Some(length)) => (Some(third), number(headers)?, number(length)?),
        _ => return Err(ParseError),
    };
    if fields.next().is_some() || header_length > length {
        return Err(ParseError);
    }
    let end = start + length;
    let Some(tail) = bytes.get(end..end + 2) else {
        return Ok(None);
    };
    if tail != b"\r\n" {
        return Err(ParseError);
    }
    let (headers, payload) = bytes[start..end].split_at(header_length);
    let message = Message { subject, subscription, reply, headers, payload };
    Ok(Some((Frame::Message(message), end + 2)))
}

fn number(text: &[u8]) -> Result<usize, ParseError> {
    let text = std::str::from_utf8(text).map_err(|_| ParseError)?;
    let number = text.parse().map_err(|_| ParseError)?;
    if number > MESSAGE_BYTES_MAX {
        return Err(ParseError);
    }
    Ok(number)
}

/// Appends a `CONNECT` that disables `+OK` and enables headers and no-responder errors.
pub(crate) fn connect(out: &mut Vec<u8>) {
    out.extend_from_slice(
        b"CONNECT {\"verbose\":false,\"pedantic\":false,\"tls_required\":false,\"lang\":\"rust\",\
          \"version\":\"0\",\"name\":\"queen-loadtest\",\"protocol\":1,\"headers\":true,\
          \"no_responders\":true}\r\n",
    );
}

/// Appends a `SUB`, optionally in a queue `group`.
pub(crate) fn subscribe(
    subject: &str,
    group: Option<&str>,
    subscription: usize,
    out: &mut Vec<u8>,
) {
    let written = match group {
        Some(group) => write!(out, "SUB {subject} {group} {subscription}\r\n"),
        None => write!(out, "SUB {subject} {subscription}\r\n"),
    };
    written.expect("writing to memory does not fail");
}

pub(crate) fn publish(subject: &[u8], reply: Option<&[u8]>, payload: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(b"PUB ");
    out.extend_from_slice(subject);
    out.push(b' ');
    if let Some(reply) = reply {
        out.extend_from_slice(reply);
        out.push(b' ');
    }
    write!(out, "{}\r\n", payload.len()).expect("writing to memory does not fail");
    out.extend_from_slice(payload);
    out.extend_from_slice(b"\r\n");
}

pub(crate) fn ping(out: &mut Vec<u8>) {
    out.extend_from_slice(b"PING\r\n");
}

pub(crate) fn pong(out: &mut Vec<u8>) {
    out.extend_from_slice(b"PONG\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAMES: [&[u8]; 11] = [
        b"INFO {\"server_id\":\"N\",\"headers\":true} \r\n",
        b"PING\r\n",
        b"PONG\r\n",
        b"+OK\r\n",
        b"-ERR 'Unknown Protocol Operation'\r\n",
        b"MSG a.b 9 5\r\nx\r\nyz\r\n",
        b"MSG a.b 9 _INBOX.1 0\r\n\r\n",
        b"HMSG a 1 12 14\r\nNATS/1.0\r\n\r\nhi\r\n",
        b"HMSG a 1 _INBOX.7 16 16\r\nNATS/1.0 503\r\n\r\n\r\n",
        b"MSG $JS.ACK.S.C.1.2.3.4.5 12 2\r\n{}\r\n",
        b"MSG a 1  2\r\n{}\r\n",
    ];

    #[test]
    fn truncated_frames_are_incomplete() {
        for bytes in FRAMES {
            for cut in 0..bytes.len() {
                let shown = String::from_utf8_lossy(bytes);
                assert_eq!(read_frame(&bytes[..cut]), Ok(None), "{shown} cut at {cut}");
            }
            let (_, length) = read_frame(bytes).unwrap().unwrap();
            assert_eq!(length, bytes.len());
        }
    }

    #[test]
    fn parses_consecutive_frames() {
        let stream = FRAMES.concat();
        for cut in 0..=stream.len() {
            let mut at = 0;
            let mut seen = 0;
            while let Some((frame, length)) = read_frame(&stream[at..cut]).unwrap() {
                assert_eq!(frame, read_frame(FRAMES[seen]).unwrap().unwrap().0);
                at += length;
                seen += 1;
            }
            assert!(cut < stream.len() || seen == FRAMES.len());
        }
    }

    #[test]
    fn parses_message_fields() {
        let message = |index: usize| match read_frame(FRAMES[index]).unwrap().unwrap().0 {
            Frame::Message(message) => message,
            other => panic!("{other:?}"),
        };
        let plain = message(5);
        assert_eq!((plain.subject, plain.subscription), (&b"a.b"[..], &b"9"[..]));
        assert_eq!((plain.reply, plain.payload), (None, &b"x\r\nyz"[..]));
        let with_reply = message(6);
        assert_eq!((with_reply.reply, with_reply.payload), (Some(&b"_INBOX.1"[..]), &b""[..]));
        let with_headers = message(7);
        assert_eq!(with_headers.headers, b"NATS/1.0\r\n\r\n");
        assert_eq!((with_headers.reply, with_headers.payload), (None, &b"hi"[..]));
        let status = message(8);
        assert_eq!(status.headers, b"NATS/1.0 503\r\n\r\n");
        assert_eq!(status.reply, Some(&b"_INBOX.7"[..]));
        let frame = |index: usize| read_frame(FRAMES[index]).unwrap().unwrap().0;
        assert_eq!(frame(4), Frame::Error(b"'Unknown Protocol Operation'"));
        assert!(matches!(frame(0), Frame::Info(text) if text.ends_with(b"}")));
    }

    #[test]
    fn rejects_malformed_frames() {
        let long = vec![b'x'; LINE_BYTES_MAX + 1];
        for bytes in [
            b"HTTP/1.1 200 OK\r\n".as_slice(),
            b"PING\n",
            b"MSG a\r\n",
            b"MSG a 1\r\n",
            b"MSG a 1 x\r\n",
            b"MSG a 1 r 1 2\r\n",
            b"MSG a 1 1\r\nab\r\n",
            b"MSG a 1 99999999999\r\n",
            b"HMSG a 1 5\r\n",
            b"HMSG a 1 5 4\r\n",
            b"HMSG a 1 r 1 2 3\r\n",
            &long,
        ] {
            let shown = String::from_utf8_lossy(&bytes[..bytes.len().min(40)]);
            assert_eq!(read_frame(bytes), Err(ParseError), "{shown}");
        }
    }

    #[test]
    fn encodes_commands() {
        let mut out = Vec::new();
        subscribe("a.*", Some("g"), 1, &mut out);
        subscribe("b", None, 2, &mut out);
        publish(b"a.b", Some(b"r"), b"hi", &mut out);
        publish(b"a.b", None, b"", &mut out);
        ping(&mut out);
        pong(&mut out);
        let expected =
            b"SUB a.* g 1\r\nSUB b 2\r\nPUB a.b r 2\r\nhi\r\nPUB a.b 0\r\n\r\nPING\r\nPONG\r\n";
        assert_eq!(out, expected);
    }
}
