//! `POST /api/v1/ephemeral/push/next` and `ack/next`: a push or an ack, and then a pop.
//!
//! The body is that of the first part, and the query string that of the pop. The response has the
//! members of both responses. Once the first part has succeeded, the status is 200 even if the pop
//! fails, so that no client or proxy repeats that part.

use bytes::{BufMut, Bytes, BytesMut};

use super::ack::AckBody;
use super::push::PushBody;
use super::{Response, ack, pop, push, schema};
use crate::types::Popped;
use queen_api::openapi::{Doc, Tag};
use queen_api::{JsonResponse, query_values};
use queen_types::limits::UNBUDGETED_BYTES;

/// The JSON object that a successful push or ack has returned.
#[derive(Debug)]
pub struct FirstResult(Bytes);

impl FirstResult {
    pub fn new(body: Bytes) -> FirstResult {
        let result = FirstResult(body);
        // A slice of a peer link's buffer would keep all of that for as long as the pop waits.
        if result.is_small() { FirstResult(Bytes::copy_from_slice(&result.0)) } else { result }
    }

    /// Returns `None` unless `response` is that of a push or an ack that has succeeded.
    pub fn of(response: &Response<'_>) -> Option<FirstResult> {
        const USUAL_BYTES: usize = 128;
        let new_body = || BytesMut::with_capacity(USUAL_BYTES);
        let mut body;
        match response {
            Response::Pushed(pushed) => {
                body = new_body();
                push::write_body(pushed, &mut body);
            }
            Response::Acked(acks, outcomes) => {
                body = new_body();
                ack::write_body(acks, outcomes, &mut body);
            }
            _ => return None,
        }
        // A buffer that has grown has spare capacity, which no budget counts.
        Some(if body.len() > USUAL_BYTES {
            FirstResult::new(body.freeze())
        } else {
            FirstResult(body.freeze())
        })
    }

    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Whether the pop may wait. No budget counts the result meanwhile.
    pub fn is_small(&self) -> bool {
        self.bytes() <= UNBUDGETED_BYTES
    }

    /// Appends the object up to the next member.
    pub fn put_start(&self, out: &mut BytesMut) {
        out.put_slice(&self.0[..self.0.len() - 1]);
        out.put_u8(b',');
    }

    /// Returns the response for a pop that was given up, or has failed with the body `error`.
    pub fn without_messages(&self, error: Option<&[u8]>) -> JsonResponse {
        let mut body = BytesMut::new();
        self.put_start(&mut body);
        body.put_slice(br#""messages":[]"#);
        if let Some(error) = error {
            body.put_slice(br#","popError":"#);
            body.put_slice(error);
        }
        body.put_u8(b'}');
        JsonResponse { status: 200, body: body.freeze() }
    }
}

/// Removes `wait` from the valid query string of a pop, however its name is escaped.
#[cold]
pub fn without_wait(query: &[u8]) -> Box<[u8]> {
    let pairs = query.split(|&byte| byte == b'&');
    Vec::from_iter(pairs.filter(|pair| query_values(pair, ["wait"]).is_err())).join(&b'&').into()
}

pub(super) fn write_body(first: &FirstResult, popped: &Popped, out: &mut BytesMut) {
    first.put_start(out);
    pop::write_members(popped, out);
}

pub const PUSH_DOC: Doc = Doc::new(Tag::Ephemeral, "Push ephemeral messages, then pop")
    .note(
        "The pop runs only if the push has succeeded. If it then fails, the status is still 200, \
         and `popError` has its error.",
    )
    .bounds("Those of a push and of a pop.")
    .query::<schema::EphemeralPop>()
    .body::<PushBody<'_>>()
    .returns::<schema::EphemeralPushedNext>();

pub const ACK_DOC: Doc = Doc::new(Tag::Ephemeral, "Acknowledge ephemeral messages, then pop")
    .note(
        "The pop runs unless the request for the acks fails as a whole. If it then fails, the \
         status is still 200, and `popError` has its error.",
    )
    .bounds("Those of an ack and of a pop. The pop does not wait if `results` exceeds 16 KiB.")
    .query::<schema::EphemeralPop>()
    .body::<AckBody<'_>>()
    .returns::<schema::EphemeralAckedNext>();
