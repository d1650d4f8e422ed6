//! Sans-I/O HTTP/1.1 (RFC 9110, RFC 9112): request parsing, chunked bodies, URL decoding and
//! response encoding. Parsing is strict: malformed input is a [`ParseError`], except that a request
//! target may contain some characters that RFC 3986 requires to be escaped, such as `|` and `[`.

mod chunked;
mod control_headers;
mod encoded;
mod error;
mod head;
mod octets;
mod parse;
mod percent;
mod repeated;
mod response;
mod simd;
mod target;

pub use chunked::{ChunkedDecoder, ChunkedProgress};
pub use encoded::EncodedResponse;
pub use error::ParseError;
pub use head::{FieldSlots, Framing, Head, HeadScan, Method, ParsedHead, Version};
pub use parse::{RequestLine, parse_head, parse_request_line};
pub use percent::{FormPairs, decode_path_segment, form_pairs};
pub use repeated::HeadPattern;
pub use response::{
    CONTINUE, ResponseHead, ResponseStyle, Written, end_streamed_response, insert_header,
    response_head_len, retry_after, start_streamed_response, write_chunk, write_head,
    write_response,
};
pub use simd::unmask;
