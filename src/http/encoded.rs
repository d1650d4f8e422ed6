//! Responses that are encoded away from their connection: on another thread, or on another broker.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::response::{write_status_line, write_style_headers};
use super::{ResponseStyle, Written};

/// A complete response, apart from the headers that depend on its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedResponse {
    written: Written,
    /// The header lines, the empty line and the body.
    text: Bytes,
}

impl EncodedResponse {
    /// Keeps the one response that `write` appends, in a buffer of this initial capacity.
    pub fn new(
        capacity_bytes: usize,
        write: impl FnOnce(ResponseStyle, &mut BytesMut) -> Written,
    ) -> EncodedResponse {
        let mut text = BytesMut::with_capacity(capacity_bytes);
        let written = write(ResponseStyle::PLAIN, &mut text);
        text.advance(memchr::memchr(b'\n', &text).map_or(0, |end| end + 1));
        EncodedResponse { written, text: text.freeze() }
    }

    /// The inverse of [`Self::parts`]. Returns `None` if they are not those of a response, which
    /// could leave a client waiting for the rest of it.
    pub fn from_parts(written: Written, text: Bytes) -> Option<EncodedResponse> {
        let head = &text[..text.len().checked_sub(written.body_bytes)?];
        let is_valid = written == Written::NOTHING
            || ((200..600).contains(&written.status)
                && (head == b"\r\n" || head.ends_with(b"\r\n\r\n")));
        is_valid.then_some(EncodedResponse { written, text })
    }

    /// What a peer link carries.
    pub fn parts(&self) -> (Written, &Bytes) {
        (self.written, &self.text)
    }

    pub fn is_nothing(&self) -> bool {
        self.written == Written::NOTHING
    }

    pub fn status(&self) -> u16 {
        self.written.status
    }

    /// The size of the head and the body.
    pub fn bytes(&self) -> usize {
        self.text.len()
    }

    pub fn body(&self) -> Bytes {
        self.text.slice(self.head_bytes()..)
    }

    fn head_bytes(&self) -> usize {
        self.text.len() - self.written.body_bytes
    }

    /// Appends the head, for a request of this style.
    pub fn write_head(&self, style: ResponseStyle, out: &mut BytesMut) {
        write_status_line(out, self.written.status);
        write_style_headers(out, style, style.keep_alive);
        out.put_slice(&self.text[..self.head_bytes()]);
    }

    /// Appends the response, for a request of this style.
    pub fn write(&self, style: ResponseStyle, out: &mut BytesMut) {
        self.write_head(style, out);
        if !style.head_only {
            out.put_slice(&self.text[self.head_bytes()..]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ResponseHead, write_response};

    fn encode(status: u16) -> EncodedResponse {
        EncodedResponse::new(0, |style, out| {
            let head = ResponseHead::new(status, "text/plain", style);
            write_response(out, &head, |out| out.put_slice(b"a\r\n\r\nb"))
        })
    }

    #[test]
    fn response_takes_the_style_of_its_request() {
        let mut out = BytesMut::new();
        encode(429).write(ResponseStyle::CLOSING, &mut out);
        let head = "HTTP/1.1 429 Too Many Requests\r\ncache-control: no-store\r\n\
            connection: close\r\ncontent-type: text/plain\r\ncontent-length: 6\r\n\r\n";
        assert_eq!(out.split(), format!("{head}a\r\n\r\nb"));
        encode(429).write(ResponseStyle { head_only: true, ..ResponseStyle::CLOSING }, &mut out);
        assert_eq!(out, head);
    }

    #[test]
    fn only_the_parts_of_a_response_are_accepted() {
        for response in [encode(200), encode(204), EncodedResponse::new(0, |_, _| Written::NOTHING)]
        {
            let (written, text) = response.parts();
            assert_eq!(EncodedResponse::from_parts(written, text.clone()), Some(response));
        }
        for (status, body_bytes, text) in
            [(200, 0, ""), (200, 2, "{}"), (200, 3, "\r\n"), (200, 0, "a: b\r\n"), (99, 0, "\r\n")]
        {
            let written = Written { status, body_bytes };
            assert_eq!(EncodedResponse::from_parts(written, text.into()), None, "{text:?}");
        }
    }
}
