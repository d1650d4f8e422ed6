//! Encodes responses (RFC 9112 sections 4 to 7) directly into the connection's output buffer.

use bytes::{BufMut, BytesMut};

use super::{Head, Method, Version};

/// The interim response to `Expect: 100-continue` (RFC 9110 section 15.2.1).
pub const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// The wildcard is safe because tokens are sent explicitly, never as ambient credentials.
const CORS_HEADERS: &[u8] = b"access-control-allow-origin: *\r\n\
    access-control-expose-headers: *\r\nvary: origin\r\n";
const PREFLIGHT_HEADERS: &[u8] = b"access-control-allow-methods: GET, POST, PUT, DELETE\r\n\
    access-control-allow-headers: authorization, content-type, *\r\n\
    access-control-max-age: 600\r\n";

const RETRY_AFTER: &[u8] = b"retry-after: ";

/// Width of the `Content-Length` placeholder, enough for just under 10 GB.
const LENGTH_DIGITS: usize = 10;

/// Bodies up to this size are shifted to remove the placeholder's padding, at negligible cost.
const SHIFTED_BODY_BYTES_MAX: usize = 4 * 1024;

/// Width of the chunk size placeholder, enough for just under 4 GiB.
const CHUNK_DIGITS: usize = 8;

/// Capacity reserved up front, so that a typical head causes at most one reallocation.
const HEAD_RESERVE_BYTES: usize = 256;

/// Properties of the request that determine how its response is framed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseStyle {
    /// HTTP/1.0 has no chunked encoding and needs an explicit `Connection: keep-alive`.
    pub http_1_0: bool,
    /// The connection stays open after the response.
    pub keep_alive: bool,
    /// For HEAD requests: send `Content-Length` but no body.
    pub head_only: bool,
    /// Lets the page that sent the request read the response. A service must reject the origins
    /// that it does not allow, and clear this flag for that response.
    pub cors: bool,
    /// Forbids caching. A cache may otherwise reuse the response to a GET or HEAD (RFC 9111 section
    /// 4.2.2), and a pop is a GET. Responses to other methods are not cached by default.
    pub no_store: bool,
}

impl ResponseStyle {
    /// Adds no headers, as for a POST on an HTTP/1.1 connection that stays open.
    pub const PLAIN: ResponseStyle = ResponseStyle {
        http_1_0: false,
        keep_alive: true,
        head_only: false,
        cors: false,
        no_store: false,
    };

    /// For a final error response when no request could be parsed.
    pub const CLOSING: ResponseStyle =
        ResponseStyle { keep_alive: false, no_store: true, ..ResponseStyle::PLAIN };

    pub fn of(head: &Head<'_>) -> ResponseStyle {
        ResponseStyle {
            http_1_0: head.version == Version::Http10,
            keep_alive: head.keep_alive,
            head_only: head.method == Method::Head,
            cors: head.has_browser_headers && head.field("origin").is_some(),
            no_store: matches!(head.method, Method::Get | Method::Head),
        }
    }

    /// Whether the connection survives a streamed response. On HTTP/1.0, closing it ends the body.
    pub fn keeps_alive_after_stream(self) -> bool {
        self.keep_alive && !self.http_1_0
    }
}

/// The status and headers of a response.
#[derive(Clone, Copy, Debug)]
pub struct ResponseHead {
    /// 200 to 599. A 204 response has no body or content type.
    pub status: u16,
    /// Media type of the body.
    pub content_type: &'static str,
    /// Seconds for `Retry-After`.
    pub retry_after_s: Option<u64>,
    /// Methods for `Allow`.
    pub allow: Option<&'static str>,
    /// The challenge for `WWW-Authenticate` (RFC 9110 section 11.6.1).
    pub challenge: Option<&'static str>,
    pub style: ResponseStyle,
}

impl ResponseHead {
    /// Creates a head without optional headers.
    pub fn new(status: u16, content_type: &'static str, style: ResponseStyle) -> ResponseHead {
        ResponseHead {
            status,
            content_type,
            retry_after_s: None,
            allow: None,
            challenge: None,
            style,
        }
    }
}

/// Describes a response that has been appended to a buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    pub status: u16,
    pub body_bytes: usize,
}

impl Written {
    pub const NOTHING: Written = Written { status: 0, body_bytes: 0 };
}

/// Appends a complete response, filling in `Content-Length` after the body is written.
///
/// `write_body` must only append to the buffer. For HEAD its output is measured and discarded; for
/// 204 it is not called.
pub fn write_response(
    out: &mut BytesMut,
    head: &ResponseHead,
    write_body: impl FnOnce(&mut BytesMut),
) -> Written {
    out.reserve(HEAD_RESERVE_BYTES);
    write_head_start(out, head);
    write_style_headers(out, head.style, head.style.keep_alive);
    if head.status == 204 {
        out.put_slice(b"\r\n");
        return Written { status: 204, body_bytes: 0 };
    }
    out.put_slice(b"content-length:          0\r\n\r\n");
    let body_start = out.len();
    write_body(out);
    assert!(out.len() >= body_start);
    let length = out.len() - body_start;
    let digits_end = body_start - b"\r\n\r\n".len();
    let mut digits = itoa::Buffer::new();
    let digits = digits.format(length);
    assert!(digits.len() <= LENGTH_DIGITS, "response body too large");
    let digits_start = digits_end - digits.len();
    out[digits_start..digits_end].copy_from_slice(digits.as_bytes());
    if head.style.head_only {
        out.truncate(body_start);
    }
    // Leading whitespace in a value is legal (RFC 9110 section 5.5), so large bodies keep the
    // padding. Remove it where that is cheap, for the sake of simplistic clients.
    if length <= SHIFTED_BODY_BYTES_MAX {
        let field_start = digits_end - LENGTH_DIGITS;
        out.copy_within(digits_start.., field_start);
        out.truncate(out.len() - (digits_start - field_start));
    }
    Written { status: head.status, body_bytes: if head.style.head_only { 0 } else { length } }
}

/// Appends the head of a response whose body of `body_bytes` the caller writes later.
pub fn write_head(out: &mut BytesMut, head: &ResponseHead, body_bytes: usize) {
    write_head_start(out, head);
    write_style_headers(out, head.style, head.style.keep_alive);
    out.put_slice(b"content-length: ");
    out.put_slice(itoa::Buffer::new().format(body_bytes).as_bytes());
    out.put_slice(b"\r\n\r\n");
}

/// Adds a header line to the response that starts at `out[start]`. This moves the body, so it is
/// meant for headers that few routes have.
pub fn insert_header(out: &mut BytesMut, start: usize, line: &str) {
    let at = start + response_head_len(&out[start..]) - b"\r\n".len();
    out.put_slice(line.as_bytes());
    out.put_slice(b"\r\n");
    out[at..].rotate_right(line.len() + b"\r\n".len());
}

/// Returns the offset of the body in an encoded response.
pub fn response_head_len(response: &[u8]) -> usize {
    memchr::memmem::find(response, b"\r\n\r\n").map_or(response.len(), |index| index + 4)
}

/// Returns the digits of `Retry-After` in the head of an encoded response.
pub fn retry_after(head: &[u8]) -> Option<&[u8]> {
    let mut lines = head.split(|&byte| byte == b'\n');
    lines.find_map(|line| line.strip_prefix(RETRY_AFTER)).map(<[u8]>::trim_ascii_end)
}

/// Appends the head of a response of unknown length. Uses chunked encoding, or `Connection: close`
/// on HTTP/1.0.
pub fn start_streamed_response(out: &mut BytesMut, head: &ResponseHead) {
    assert!(head.status != 204);
    out.reserve(HEAD_RESERVE_BYTES);
    write_head_start(out, head);
    write_style_headers(out, head.style, head.style.keeps_alive_after_stream());
    if !head.style.http_1_0 {
        out.put_slice(b"transfer-encoding: chunked\r\n");
    }
    out.put_slice(b"\r\n");
}

/// Appends the output of `write_part` as one chunk, unframed on HTTP/1.0. Writes nothing for HEAD
/// or for empty output, since an empty chunk would end the body.
pub fn write_chunk(
    out: &mut BytesMut,
    style: ResponseStyle,
    write_part: impl FnOnce(&mut BytesMut),
) {
    let chunk_start = out.len();
    if !style.http_1_0 {
        out.put_slice(b"00000000\r\n");
    }
    let part_start = out.len();
    write_part(out);
    assert!(out.len() >= part_start);
    let length = out.len() - part_start;
    if length == 0 || style.head_only {
        out.truncate(chunk_start);
        return;
    }
    if !style.http_1_0 {
        write_hexadecimal(&mut out[chunk_start..chunk_start + CHUNK_DIGITS], length as u64);
        out.put_slice(b"\r\n");
    }
}

/// Appends the end of a streamed response.
pub fn end_streamed_response(out: &mut BytesMut, style: ResponseStyle) {
    if !style.http_1_0 && !style.head_only {
        out.put_slice(b"0\r\n\r\n");
    }
}

#[inline]
pub(super) fn write_status_line(out: &mut BytesMut, status: u16) {
    assert!((200..600).contains(&status));
    match status {
        200 => out.put_slice(b"HTTP/1.1 200 OK\r\n"),
        201 => out.put_slice(b"HTTP/1.1 201 Created\r\n"),
        status => {
            out.put_slice(b"HTTP/1.1 ");
            put_decimal(out, u64::from(status));
            out.put_slice(b" ");
            out.put_slice(reason(status).as_bytes());
            out.put_slice(b"\r\n");
        }
    }
}

/// Status line and the fields that do not depend on framing.
fn write_head_start(out: &mut BytesMut, head: &ResponseHead) {
    write_status_line(out, head.status);
    if head.status != 204 {
        out.put_slice(b"content-type: ");
        out.put_slice(head.content_type.as_bytes());
        out.put_slice(b"\r\n");
    }
    if let Some(seconds) = head.retry_after_s {
        out.put_slice(RETRY_AFTER);
        put_decimal(out, seconds);
        out.put_slice(b"\r\n");
    }
    if let Some(challenge) = head.challenge {
        out.put_slice(b"www-authenticate: ");
        out.put_slice(challenge.as_bytes());
        out.put_slice(b"\r\n");
    }
    if let Some(methods) = head.allow {
        out.put_slice(b"allow: ");
        out.put_slice(methods.as_bytes());
        out.put_slice(b"\r\n");
        if head.style.cors {
            out.put_slice(PREFLIGHT_HEADERS);
        }
    }
}

pub(super) fn write_style_headers(out: &mut BytesMut, style: ResponseStyle, keep_alive: bool) {
    if style.no_store {
        out.put_slice(b"cache-control: no-store\r\n");
    }
    if style.cors {
        out.put_slice(CORS_HEADERS);
    }
    if !keep_alive {
        out.put_slice(b"connection: close\r\n");
    } else if style.http_1_0 {
        out.put_slice(b"connection: keep-alive\r\n");
    }
}

/// Reason phrases of the less common statuses (RFC 9110 section 15); clients ignore them.
fn reason(status: u16) -> &'static str {
    match status {
        202 => "Accepted",
        204 => "No Content",
        400 => "Bad Request",
        401 => "Unauthorized",
        403 => "Forbidden",
        404 => "Not Found",
        405 => "Method Not Allowed",
        408 => "Request Timeout",
        409 => "Conflict",
        413 => "Content Too Large",
        415 => "Unsupported Media Type",
        417 => "Expectation Failed",
        422 => "Unprocessable Content",
        429 => "Too Many Requests",
        431 => "Request Header Fields Too Large",
        500 => "Internal Server Error",
        501 => "Not Implemented",
        502 => "Bad Gateway",
        503 => "Service Unavailable",
        504 => "Gateway Timeout",
        505 => "HTTP Version Not Supported",
        _ => "Status",
    }
}

/// Fills `field` with `value` in zero-padded hexadecimal.
fn write_hexadecimal(field: &mut [u8], mut value: u64) {
    for digit in field.iter_mut().rev() {
        *digit = b"0123456789abcdef"[(value % 16) as usize];
        value /= 16;
    }
    assert!(value == 0, "chunk too large");
}

fn put_decimal(out: &mut BytesMut, value: u64) {
    out.put_slice(itoa::Buffer::new().format(value).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP_ALIVE: ResponseStyle = ResponseStyle::PLAIN;

    fn head(status: u16, style: ResponseStyle) -> ResponseHead {
        ResponseHead::new(status, "application/json", style)
    }

    fn written(head: &ResponseHead, body: &[u8]) -> String {
        let mut out = BytesMut::from(&b"before"[..]);
        write_response(&mut out, head, |out| out.put_slice(body));
        String::from_utf8(out[6..].to_vec()).unwrap()
    }

    #[test]
    fn basic_response() {
        assert_eq!(
            written(&head(200, KEEP_ALIVE), b"{\"a\":123456}"),
            "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n\
             content-length: 12\r\n\r\n{\"a\":123456}"
        );
    }

    #[test]
    fn content_length_matches_body() {
        for length in [0, 1, 9, 10, 99, 100, 12_345, 1_000_000] {
            let text = written(&head(200, KEEP_ALIVE), &vec![b'x'; length]);
            let (fields, body) = text.split_once("\r\n\r\n").unwrap();
            let (_, declared) = fields.rsplit_once(':').unwrap();
            assert_eq!(declared.trim_start().parse(), Ok(length));
            assert_eq!(body.len(), length);
        }
    }

    #[test]
    fn no_content_response() {
        let mut head = head(204, ResponseStyle { keep_alive: false, ..KEEP_ALIVE });
        head.allow = Some("GET, HEAD, OPTIONS");
        assert_eq!(
            written(&head, b"never written"),
            "HTTP/1.1 204 No Content\r\nallow: GET, HEAD, OPTIONS\r\nconnection: close\r\n\r\n"
        );
    }

    #[test]
    fn head_response_keeps_content_length() {
        let text = written(&head(200, ResponseStyle { head_only: true, ..KEEP_ALIVE }), b"12345");
        assert!(text.ends_with("content-length: 5\r\n\r\n"), "{text}");
    }

    #[test]
    fn retry_after_and_connection_headers() {
        let mut head = head(429, ResponseStyle { http_1_0: true, ..KEEP_ALIVE });
        head.retry_after_s = Some(u64::MAX);
        let text = written(&head, b"{}");
        assert!(text.starts_with("HTTP/1.1 429 Too Many Requests\r\n"), "{text}");
        assert!(text.contains("\r\nretry-after: 18446744073709551615\r\n"), "{text}");
        assert!(text.contains("\r\nconnection: keep-alive\r\n"), "{text}");
        head.style.keep_alive = false;
        assert!(written(&head, b"{}").contains("\r\nconnection: close\r\n"));
    }

    fn streamed(style: ResponseStyle) -> (String, String) {
        let mut out = BytesMut::new();
        start_streamed_response(&mut out, &head(200, style));
        for part in ["[1,", "", "2, and a good deal more]"] {
            write_chunk(&mut out, style, |out| out.put_slice(part.as_bytes()));
        }
        end_streamed_response(&mut out, style);
        let text = String::from_utf8(out.to_vec()).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        (head.to_owned(), body.to_owned())
    }

    #[test]
    fn streamed_response_is_chunked() {
        let (head, body) = streamed(KEEP_ALIVE);
        assert!(head.ends_with("\r\ntransfer-encoding: chunked"), "{head}");
        assert!(!head.contains("content-length"));
        let mut decoded = BytesMut::new();
        let mut decoder = crate::ChunkedDecoder::new(1_000);
        let progress = decoder.decode(body.as_bytes(), &mut decoded).unwrap();
        assert!(progress.complete);
        assert_eq!(progress.consumed, body.len());
        assert_eq!(&decoded[..], b"[1,2, and a good deal more]");
    }

    #[test]
    fn http_1_0_stream_closes_connection() {
        let style = ResponseStyle { http_1_0: true, ..KEEP_ALIVE };
        let (head, body) = streamed(style);
        assert!(head.ends_with("\r\nconnection: close"), "{head}");
        assert_eq!(body, "[1,2, and a good deal more]");
        assert!(!style.keeps_alive_after_stream());
    }

    #[test]
    fn streamed_head_response_has_no_body() {
        let (_, body) = streamed(ResponseStyle { head_only: true, ..KEEP_ALIVE });
        assert_eq!(body, "");
    }
}
