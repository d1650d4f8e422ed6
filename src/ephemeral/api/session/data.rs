//! The binary frames of a session. A header of fixed size gives the lengths of the name, the headers
//! and the payload, so none of those is searched.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde_json::value::RawValue;

use super::MalformedMessage;
use crate::api::queue_name;
use crate::types::{Body, Call, CallKind, CallerEvent, NewCall, Outcome, QueueAddress};
use queen_api::BodyBytes;
use queen_api::nesting::is_deeper_than;
use queen_types::limits::{CALL_TIMEOUT_MS_MAX, NESTING_MAX, QUEUE_REQUEST_TIMEOUT_MS};
use queen_types::{MonoTime, RequestError, TenantId};

pub const HEADER_BYTES: usize = 24;

const CALL: u8 = 1;
const REPLY: u8 = 2;
const ERROR: u8 = 3;
const FAILURE: u8 = 4;
const END: u8 = 5;
const CANCEL: u8 = 6;
const RECIPIENTS: u8 = 7;
const CREDIT: u8 = 8;
const PUBLISH: u8 = 9;
const MESSAGE: u8 = 10;
const GAP: u8 = 11;

const JSON: u8 = 1;
const WAIT: u8 = 2;
const BROADCAST: u8 = 4;
const PART: u8 = 8;
const TTL: u8 = 16;

/// A frame from a client.
#[derive(Debug)]
pub enum Frame<'a> {
    Call(CallFrame<'a>),
    Cancel {
        id: u32,
    },
    /// A worker's `reply`, `error` or `failure`. The last has no outcome.
    Answer {
        member: u32,
        number: u32,
        outcome: Option<Outcome>,
    },
    /// A part of a worker's streamed reply, or its end.
    Stream {
        member: u32,
        number: u32,
        part: Option<Body>,
    },
    /// The caller of a stream has consumed this much of it.
    Consumed {
        id: u32,
        bytes: u32,
    },
    Credit {
        member: u32,
        credit: u32,
    },
}

/// A `call` or `publish` frame that has not been validated.
#[derive(Debug)]
pub struct CallFrame<'a> {
    pub id: u32,
    pub queue: &'a [u8],
    is_publish: bool,
    flags: u8,
    value: u32,
    body: Body,
}

impl CallFrame<'_> {
    pub fn is_broadcast(&self) -> bool {
        !self.is_publish && self.flags & BROADCAST != 0
    }

    /// The payload of a publish, which must pass [`check_published`].
    pub fn published(&self) -> Option<&Bytes> {
        self.is_publish.then_some(&self.body.bytes)
    }

    /// Completes the call. `queue` is the result of [`queue_address`] for its name.
    #[inline]
    pub fn validate(
        self,
        queue: Arc<QueueAddress>,
        subject: Option<Arc<str>>,
    ) -> Result<NewCall, RequestError> {
        let CallFrame { is_publish, flags, value, body, .. } = self;
        let (kind, timeout_ms) = match (is_publish, flags & !JSON) {
            (false, 0 | WAIT) => (CallKind::Single, value),
            (false, flags) if flags & !WAIT == PART => (CallKind::Stream, value),
            (false, BROADCAST) => (CallKind::Broadcast, value),
            (false, _) => {
                let text =
                    "a call may have the flag JSON, and either BROADCAST or any of WAIT and PART";
                return Err(RequestError::bad_request(text));
            }
            (true, 0 | TTL) if body.is_json && body.headers_bytes == 0 => {
                let ttl_ms = (flags & TTL != 0).then_some(value);
                (CallKind::Publish { ttl_ms }, QUEUE_REQUEST_TIMEOUT_MS)
            }
            (true, _) => {
                let text =
                    "a publish needs the flag JSON, may have the flag TTL, and has no headers";
                return Err(RequestError::bad_request(text));
            }
        };
        if !(1..=CALL_TIMEOUT_MS_MAX).contains(&timeout_ms) {
            let text = format!("the timeout must be from 1 to {CALL_TIMEOUT_MS_MAX} ms");
            return Err(RequestError::bad_request(text));
        }
        let waits_for_responder = flags & WAIT != 0;
        Ok(NewCall {
            queue,
            kind,
            waits_for_responder,
            timeout_ms,
            subject,
            is_end_user: false,
            body,
        })
    }
}

/// Checks that a published payload can be embedded in the response to an HTTP pop.
pub fn check_published(payload: &[u8]) -> Result<(), RequestError> {
    let json: &RawValue = serde_json::from_slice(payload)
        .map_err(|_| RequestError::bad_request("a published payload must be valid JSON"))?;
    if is_deeper_than(json.get(), NESTING_MAX) {
        let text = format!("payload is nested deeper than {NESTING_MAX} levels");
        return Err(RequestError::bad_request(text));
    }
    Ok(())
}

/// Validates the name of a queue in a frame.
pub fn queue_address(tenant: TenantId, name: &[u8]) -> Result<QueueAddress, RequestError> {
    let name =
        str::from_utf8(name).map_err(|_| RequestError::bad_request("queue must be UTF-8"))?;
    Ok(QueueAddress::new(tenant, queue_name(name)?.as_str()))
}

/// Decodes the frame at the start of `rest`, which is a part of `message`, and advances past it.
///
/// # Errors
/// The frame is cut short, or has a type that clients do not send.
#[inline]
pub fn decode<'a>(
    message: BodyBytes<'a>,
    rest: &mut &'a [u8],
) -> Result<Frame<'a>, MalformedMessage> {
    let (header, tail) = rest.split_first_chunk::<HEADER_BYTES>().ok_or(MalformedMessage)?;
    let (words, _) = header.as_chunks::<4>();
    let word = |index: usize| u32::from_le_bytes(words[index]);
    let [kind, flags, name_low, name_high] = words[0];
    let (id, member, value, headers_bytes) = (word(1), word(2), word(3), word(4));
    let name_bytes = usize::from(u16::from_le_bytes([name_low, name_high]));
    let (name, tail) = tail.split_at_checked(name_bytes).ok_or(MalformedMessage)?;
    let body_bytes = headers_bytes as usize + word(5) as usize;
    let (body, tail) = tail.split_at_checked(body_bytes).ok_or(MalformedMessage)?;
    *rest = tail;

    let body =
        || Body { bytes: message.share_or_copy(body), headers_bytes, is_json: flags & JSON != 0 };
    let answer = |outcome| Frame::Answer { member, number: id, outcome };
    Ok(match kind {
        CALL | PUBLISH => Frame::Call(CallFrame {
            id,
            queue: name,
            is_publish: kind == PUBLISH,
            flags,
            value,
            body: body(),
        }),
        REPLY if flags & PART != 0 => Frame::Stream { member, number: id, part: Some(body()) },
        END => Frame::Stream { member, number: id, part: None },
        REPLY => answer(Some(Outcome::Reply(body()))),
        ERROR => {
            let code = str::from_utf8(name).map_err(|_| MalformedMessage)?;
            answer(Some(Outcome::Error { code: code.into(), body: body() }))
        }
        FAILURE => answer(None),
        CANCEL => Frame::Cancel { id },
        CREDIT if member == 0 => Frame::Consumed { id, bytes: value },
        CREDIT => Frame::Credit { member, credit: value },
        _ => return Err(MalformedMessage),
    })
}

/// A frame for a client. Its parts are sent in this order.
#[derive(Debug)]
pub struct Encoded<'a> {
    pub header: [u8; HEADER_BYTES],
    pub name: &'a [u8],
    pub body: &'a Bytes,
}

/// The fields of a header that are not lengths.
#[derive(Clone, Copy, Default)]
struct Fields {
    kind: u8,
    flags: u8,
    id: u32,
    member: u32,
    value: u32,
}

impl Fields {
    #[inline]
    fn encode<'a>(self, name: &'a str, body: &'a Body) -> Encoded<'a> {
        let flags = self.flags | if body.is_json { JSON } else { 0 };
        Fields { flags, ..self }.encode_parts(name, &body.bytes, body.split().0.len())
    }

    #[inline]
    fn encode_parts<'a>(self, name: &'a str, body: &'a Bytes, headers_bytes: usize) -> Encoded<'a> {
        let name = &name.as_bytes()[..name.len().min(u16::MAX.into())];
        let [name_low, name_high] = (name.len() as u16).to_le_bytes();
        let words = [
            [self.kind, self.flags, name_low, name_high],
            self.id.to_le_bytes(),
            self.member.to_le_bytes(),
            self.value.to_le_bytes(),
            (headers_bytes as u32).to_le_bytes(),
            ((body.len() - headers_bytes) as u32).to_le_bytes(),
        ];
        let header = words.as_flattened().try_into().expect("six words");
        Encoded { header, name, body }
    }

    fn encode_empty(self) -> Encoded<'static> {
        static EMPTY: Body = Body { bytes: Bytes::new(), headers_bytes: 0, is_json: false };
        self.encode("", &EMPTY)
    }
}

/// Passes the frame for an event of the call `id` to `send`.
#[inline]
pub fn for_caller(id: u32, event: &CallerEvent, send: impl FnOnce(Encoded<'_>)) {
    let fields = Fields { id, ..Fields::default() };
    let (outcome, flags) = match event {
        CallerEvent::Outcome(outcome) => (outcome, 0),
        CallerEvent::Part(outcome) => (outcome, PART),
        &CallerEvent::Recipients(value) => {
            return send(Fields { kind: RECIPIENTS, value, ..fields }.encode_empty());
        }
        CallerEvent::End => return send(Fields { kind: END, ..fields }.encode_empty()),
    };
    match outcome {
        Outcome::Reply(body) => send(Fields { kind: REPLY, flags, ..fields }.encode("", body)),
        Outcome::Error { code, body } => {
            send(Fields { kind: ERROR, flags, ..fields }.encode(code, body))
        }
        Outcome::Failure(failure) => {
            let mut json = BytesMut::new();
            failure.write_embedded(&mut json);
            let fields = Fields { kind: FAILURE, flags, value: failure.status.into(), ..fields };
            send(fields.encode(&failure.code, &Body::json(json)));
        }
    }
}

/// Encodes a call for the worker `member`.
#[inline]
pub fn call(member: u32, number: u32, call: &Call, now: MonoTime) -> Encoded<'_> {
    let flags = if call.kind == CallKind::Stream { PART } else { 0 };
    let fields = Fields { kind: CALL, flags, id: number, member, value: call.remaining_ms(now) };
    fields.encode(call.subject.as_deref().unwrap_or_default(), &call.body)
}

/// Encodes the cancellation of a call that the worker `member` holds.
pub fn cancel(member: u32, number: u32) -> Encoded<'static> {
    Fields { kind: CANCEL, id: number, member, ..Fields::default() }.encode_empty()
}

/// Encodes the credit for a stream of the worker `member`.
pub fn credit(member: u32, number: u32, bytes: u32) -> Encoded<'static> {
    Fields { kind: CREDIT, id: number, member, value: bytes, flags: 0 }.encode_empty()
}

/// Encodes a message for the subscriber `member`.
#[inline]
pub fn message<'a>(member: u32, subject: Option<&'a str>, payload: &'a Bytes) -> Encoded<'a> {
    let fields = Fields { kind: MESSAGE, flags: JSON, member, ..Fields::default() };
    fields.encode_parts(subject.unwrap_or_default(), payload, 0)
}

pub fn gap(member: u32) -> Encoded<'static> {
    Fields { kind: GAP, member, ..Fields::default() }.encode_empty()
}
