//! HTTP protocol errors and their status codes.

/// A request rejected at the HTTP level. The connection closes afterwards, because the start of the
/// next request is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParseError {
    pub status: u16,
    /// Stable machine-readable identifier.
    pub code: &'static str,
    /// Human-readable message.
    pub text: &'static str,
}

macro_rules! parse_errors {
    ($($(#[$doc:meta])* $name:ident = $status:literal $code:literal $text:literal;)+) => {
        impl ParseError {
            $($(#[$doc])* pub const $name: ParseError = ParseError {
                status: $status,
                code: $code,
                text: $text,
            };)+
        }
    };
}

parse_errors! {
    /// RFC 9112 section 3.
    BAD_REQUEST_LINE = 400 "bad_request_line" "the request line is malformed";
    /// RFC 9112 section 2.2: bare CR or LF.
    BAD_LINE_END = 400 "bad_line_end" "request and header lines must end with CRLF";
    /// RFC 9112 section 3.2.
    BAD_TARGET = 400 "bad_target" "the request target is malformed";
    /// RFC 3986 section 2.1.
    BAD_ESCAPE = 400 "bad_escape" "a percent sign must be followed by two hexadecimal digits";
    /// Decoded text that is not UTF-8.
    BAD_ENCODING = 400 "bad_encoding" "percent-encoded text must be UTF-8";
    /// RFC 9112 section 5: the name must be a token immediately followed by a colon.
    BAD_HEADER_NAME = 400 "bad_header" "a header name is malformed";
    /// RFC 9110 section 5.5.
    BAD_HEADER_VALUE = 400 "bad_header" "a header value contains a control character";
    /// RFC 9112 section 5.2.
    FOLDED_HEADER = 400 "bad_header" "a header line must not begin with whitespace";
    /// RFC 9112 section 3.2.
    MISSING_HOST = 400 "missing_host" "an HTTP/1.1 request must have a Host header";
    /// RFC 9112 section 3.2.
    REPEATED_HOST = 400 "repeated_host" "a request must not have more than one Host header";
    /// RFC 9110 section 7.2.
    BAD_HOST = 400 "bad_host" "the Host header is malformed";
    /// RFC 9110 section 8.6.
    BAD_LENGTH = 400 "bad_length" "Content-Length must be one decimal number";
    /// RFC 9112 section 6.3.
    REPEATED_LENGTH = 400 "conflicting_length" "a request must not have more than one Content-Length";
    /// RFC 9112 section 6.1.
    CONFLICTING_LENGTH = 400 "conflicting_length"
        "Content-Length and Transfer-Encoding cannot be combined";
    /// RFC 9112 section 6.1.
    BAD_CODING = 400 "bad_transfer_encoding" "Transfer-Encoding must be exactly chunked";
    /// RFC 9112 section 6.1.
    CODING_ON_1_0 = 400 "bad_transfer_encoding" "Transfer-Encoding requires HTTP/1.1";
    /// RFC 9112 section 7.1.
    BAD_CHUNK = 400 "bad_chunk" "the chunked body is malformed";
    /// RFC 9112 section 7.1.1.
    CHUNK_EXTENSION_TOO_LARGE = 400 "bad_chunk" "the chunk extensions are too long";
    /// RFC 6455 section 4.2.1.
    NOT_A_WEBSOCKET = 400 "websocket_required"
        "this route needs a WebSocket handshake of version 13; a proxy must pass on the Upgrade and \
         Connection headers";
    /// RFC 9110 section 15.5.9.
    REQUEST_TIMEOUT = 408 "request_timeout" "timed out reading the request";
    /// RFC 9110 section 15.5.14. The server adds the limit to the text.
    BODY_TOO_LARGE = 413 "body_too_large" "the request body is too large";
    /// RFC 9110 section 15.5.18.
    UNKNOWN_EXPECTATION = 417 "unknown_expectation" "only Expect: 100-continue is supported";
    /// RFC 6585 section 5.
    HEAD_TOO_LARGE = 431 "header_too_large" "the request head is larger than 64 KiB";
    /// RFC 6585 section 5.
    TOO_MANY_FIELDS = 431 "header_too_large" "the request has more than 128 header fields";
    /// RFC 9112 section 6.1.
    UNKNOWN_CODING = 501 "unsupported_coding" "only Transfer-Encoding: chunked is supported";
    /// RFC 9110 section 15.6.6.
    UNSUPPORTED_VERSION = 505 "unsupported_version" "only HTTP/1.1 and HTTP/1.0 are supported";
}
