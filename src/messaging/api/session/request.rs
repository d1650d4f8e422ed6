//! The data frames that carry a request to any route, and its response. The server executes them, so
//! they never reach `Messaging`.

use queen_wire::*;

/// A client's frame about one of its requests.
#[derive(Clone, Copy, Debug)]
pub enum RequestFrame<'a> {
    /// `line` is the method and the target, and has not been validated.
    Start {
        id: u32,
        line: &'a [u8],
        body: &'a [u8],
    },
    /// The client keeps the messages of this response.
    Receipt {
        id: u32,
    },
    Cancel {
        id: u32,
    },
}

/// Whether `frames` start with a [`RequestFrame`].
#[inline]
pub fn is_next(frames: &[u8]) -> bool {
    matches!(frames, [REQUEST | RECEIPT | CANCEL_REQUEST, ..])
}

/// What a `response` frame has before its body.
#[derive(Clone, Copy, Debug)]
pub struct ResponseFrame {
    pub id: u32,
    pub status: u16,
    pub body_bytes: usize,
    pub needs_receipt: bool,
}

impl ResponseFrame {
    #[inline]
    pub fn encode(self) -> [u8; HEADER_BYTES] {
        self.header(0)
    }

    /// Like [`Self::encode`], followed by the headers of a response that has `Retry-After`.
    #[cold]
    pub fn encode_with_retry_after(self, seconds: &[u8]) -> Vec<u8> {
        let headers = [br#"{"retry-after":""#, seconds, br#""}"#].concat();
        [&self.header(headers.len() as u32)[..], &headers].concat()
    }

    #[inline]
    fn header(self, headers_bytes: u32) -> [u8; HEADER_BYTES] {
        let ResponseFrame { id, status, body_bytes, needs_receipt } = self;
        let flags = if body_bytes > 0 { JSON } else { 0 };
        let flags = flags | if needs_receipt { NEEDS_RECEIPT } else { 0 };
        let header = Header { kind: RESPONSE, flags, id, member: 0, value: status.into() };
        header.encode(Lengths { name_bytes: 0, headers_bytes, payload_bytes: body_bytes as u32 })
    }
}
