//! `POST /api/v1/ephemeral/push/next` and `ack/next`: a push or an ack, and then a pop.
//!
//! The body is that of the first part, and the query string that of the pop. The response has the
//! members of both responses. Once the first part has succeeded, the status is 200 even if the pop
//! fails, so that no client or proxy repeats that part.

use bytes::{BufMut, Bytes, BytesMut};

use super::ack::AckBody;
use super::push::PushBody;
use super::{pop, schema};
use crate::types::Popped;
use queen_api::JsonResponse;
use queen_api::openapi::{Doc, Tag};

/// The JSON object that a successful push or ack has returned.
#[derive(Debug)]
pub struct FirstResult(pub Bytes);

impl FirstResult {
    /// Appends the object up to the next member.
    pub fn put_start(&self, out: &mut BytesMut) {
        out.put_slice(&self.0[..self.0.len() - 1]);
        out.put_u8(b',');
    }

    /// Returns the response for a pop that has failed with this body.
    pub fn with_pop_error(&self, error: &[u8]) -> JsonResponse {
        let mut body = BytesMut::new();
        self.put_start(&mut body);
        for part in [br#""messages":[],"popError":"#, error, b"}"] {
            body.put_slice(part);
        }
        JsonResponse { status: 200, body: body.freeze() }
    }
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
    .bounds(
        "Those of an ack and of a pop. Acks of over 16 KiB count against \
         `QUEEN_REQUEST_BUFFER_BYTES` while the pop waits.",
    )
    .query::<schema::EphemeralPop>()
    .body::<AckBody<'_>>()
    .returns::<schema::EphemeralAckedNext>();
