//! Types that represent a parsed request head: the request line and headers.

use std::fmt;

use super::ParseError;
use queen_types::limits;

/// The method of a request, case-sensitive (RFC 9110 section 9.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Get,
    Head,
    Post,
    Put,
    Delete,
    Patch,
    Options,
    Trace,
    Connect,
    /// Any other valid method token.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    Http10,
    Http11,
}

/// How the body is delimited (RFC 9112 section 6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    None,
    /// `Content-Length`, in bytes.
    Length(u64),
    Chunked,
}

/// Byte offsets of one header within the head.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Slot {
    pub(super) name_start: u32,
    pub(super) name_end: u32,
    pub(super) value_start: u32,
    pub(super) value_end: u32,
}

const _: () = assert!(limits::HEAD_BYTES_MAX <= u32::MAX as usize);

/// Reusable storage for header offsets, so that [`super::parse_head`] does not allocate.
pub struct FieldSlots(pub(super) [Slot; limits::HEAD_FIELDS_MAX]);

impl Default for FieldSlots {
    fn default() -> FieldSlots {
        FieldSlots([Slot::default(); limits::HEAD_FIELDS_MAX])
    }
}

/// Parser progress kept between reads. Prevents quadratic rescanning of a head that arrives in
/// small fragments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeadScan {
    /// Length of the prefix already searched for a blank or invalid line.
    pub(super) searched: usize,
    /// Input length at the last full parse.
    pub(super) parsed: usize,
}

/// A request head; borrows from the buffer it was parsed from.
#[derive(Clone, Copy)]
pub struct Head<'a> {
    pub method: Method,
    /// The path, still percent-encoded, with validated escapes. Scheme and host are stripped from
    /// an absolute-form target. `*` for the asterisk-form, and the authority for CONNECT.
    pub path: &'a [u8],
    /// The undecoded query string, without the `?`.
    pub query: Option<&'a [u8]>,
    pub version: Version,
    /// The value of `Host`, which HTTP/1.0 does not require.
    pub host: Option<&'a [u8]>,
    /// Whether the client wants the connection to stay open (RFC 9112 section 9.3).
    pub keep_alive: bool,
    /// Whether the client sent `Expect: 100-continue`.
    pub expect_continue: bool,
    /// Whether there is an `Origin`, `Referer`, `Sec-Fetch-Site` or `Accept-Language` header.
    /// Browsers always send one, so other requests can skip the cross-site checks.
    pub has_browser_headers: bool,
    /// Whether there is a `Content-Encoding` header.
    pub has_content_encoding: bool,
    pub framing: Framing,
    pub(super) buffer: &'a [u8],
    pub(super) slots: &'a [Slot],
}

impl<'a> Head<'a> {
    /// Returns the trimmed value of the first header called `name`, ignoring case.
    pub fn field(&self, name: &str) -> Option<&'a [u8]> {
        self.fields(name).next()
    }

    /// Returns the trimmed values of all headers called `name`, ignoring case.
    pub fn fields(&self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.all_fields()
            .filter(move |(candidate, _)| candidate.eq_ignore_ascii_case(name.as_bytes()))
            .map(|(_, value)| value)
    }

    /// Returns the first coding other than `identity` that was applied to the body, if there is a
    /// body (RFC 9110 section 8.4).
    pub fn content_coding(&self) -> Option<&'a [u8]> {
        if matches!(self.framing, Framing::None | Framing::Length(0)) {
            return None;
        }
        let codings = self.fields("content-encoding").flat_map(|list| list.split(|&b| b == b','));
        codings
            .map(<[u8]>::trim_ascii)
            .find(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case(b"identity"))
    }

    /// Returns the name and trimmed value of every header, in order.
    pub fn all_fields(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let buffer = self.buffer;
        self.slots.iter().map(move |slot| {
            let name = &buffer[slot.name_start as usize..slot.name_end as usize];
            let value = &buffer[slot.value_start as usize..slot.value_end as usize];
            (name, value)
        })
    }
}

/// Omits headers because they may contain credentials.
impl fmt::Debug for Head<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Head")
            .field("method", &self.method)
            .field("path", &self.path.escape_ascii().to_string())
            .field("version", &self.version)
            .field("keep_alive", &self.keep_alive)
            .field("expect_continue", &self.expect_continue)
            .field("framing", &self.framing)
            .finish_non_exhaustive()
    }
}

/// Result of [`super::parse_head`].
#[derive(Debug)]
pub enum ParsedHead<'a> {
    Complete {
        head: Head<'a>,
        /// Size of the head including the blank line, which is the offset of the body.
        length: usize,
    },
    /// More input is needed.
    Partial,
    /// The request is malformed, unsupported or too large.
    Bad(ParseError),
}
