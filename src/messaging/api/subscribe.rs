//! `GET /api/v1/ephemeral/subscribe`: a topic as Server-Sent Events (HTML Standard, section 9.2).
//! docs/reference/http-api.md#server-sent-events specifies them.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::events::{COMMENT, MEDIA_TYPE, put_data, put_event, replace_line_breaks, write_head};
use super::members::validate_label;
use crate::topics::log::{EventPayload, Published};
use queen_api::openapi::{Doc, Tag};
use queen_api::write_json::{put, put_text};
use queen_api::{Failure, Request};
use queen_ephemeral::api::{bad_request, queue_name};
use queen_http::{ResponseStyle, end_streamed_response, write_chunk};
use queen_types::{BufferCharge, QueueName, RequestError};

const MESSAGE_START: &str = "{\"payload\":";

#[derive(Deserialize, JsonSchema)]
struct SubscribeParams {
    /// The name of the topic.
    queue: String,
    /// A JSON value of up to 1,024 bytes, for the list of members.
    label: Option<String>,
}

/// A valid request.
#[derive(Debug)]
pub struct Subscription {
    pub queue: QueueName<'static>,
    pub label: Option<Box<str>>,
}

pub fn decode(request: &Request<'_>) -> Result<Subscription, RequestError> {
    let SubscribeParams { queue, label } = request.query().map_err(bad_request)?;
    let label = label.as_deref().map(serde_json::from_str::<&RawValue>).transpose();
    let label = label.map_err(|_| {
        RequestError::bad_request("label must be JSON; put a string in quotes, as in %22ada%22")
    })?;
    Ok(Subscription { queue: queue_name(queue)?, label: validate_label(label)? })
}

/// A part of the response.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    Gap,
    Message(&'a Published),
    /// Keeps proxies from closing a quiet stream.
    Comment,
    /// Ends the response. As the first event, it becomes an ordinary response with its own status.
    Error(&'a Failure),
}

/// Encodes one response, with a chunk for each event.
#[derive(Debug)]
pub struct Encoder {
    style: ResponseStyle,
    has_started: bool,
}

impl Encoder {
    /// The connection must close after the response.
    pub fn new(style: ResponseStyle) -> Encoder {
        Encoder { style: ResponseStyle { keep_alive: false, ..style }, has_started: false }
    }

    /// Appends an event, after the head of the response if it is the first.
    pub fn write(&mut self, event: Event<'_>, out: &mut BytesMut) {
        if !std::mem::replace(&mut self.has_started, true) {
            if let Event::Error(failure) = event {
                failure.write(self.style, out);
                return;
            }
            write_head(self.style, out);
        }
        write_chunk(out, self.style, |out| match event {
            // A browser ignores an event without data.
            Event::Gap => put_event("gap", out, |out| put(out, "{}")),
            Event::Message(message) => put_data(out, |out| {
                put(out, MESSAGE_START);
                out.extend_from_slice(&message.payload);
                put_message_end(message, out);
            }),
            Event::Comment => put(out, COMMENT),
            Event::Error(failure) => put_event("error", out, |out| failure.write_embedded(out)),
        });
        if let Event::Error(_) = event {
            end_streamed_response(out, self.style);
        }
    }

    /// Encodes a large message in three parts, after the first gap. The second part is the payload,
    /// for which `charge` is called unless another stream holds it already.
    pub fn split_message(
        &self,
        message: &Published,
        charge: impl FnOnce(usize) -> BufferCharge,
    ) -> [Bytes; 3] {
        let payload = Bytes::from_owner(SharedPayload::of(message, charge));
        let mut start = format!("data: {MESSAGE_START}");
        let mut end = BytesMut::new();
        put_message_end(message, &mut end);
        put(&mut end, "\n\n");
        if !self.style.http_1_0 {
            start = format!("{:x}\r\n{start}", start.len() + payload.len() + end.len());
            put(&mut end, "\r\n");
        }
        [start.into(), payload, end.freeze()]
    }
}

struct SharedPayload(Arc<EventPayload>);

impl SharedPayload {
    /// Copies the payload only if it has line breaks.
    fn of(message: &Published, charge: impl FnOnce(usize) -> BufferCharge) -> SharedPayload {
        let mut known = message.event_payload.borrow_mut();
        if let Some(payload) = known.upgrade() {
            return SharedPayload(payload);
        }
        let mut bytes = message.payload.clone();
        if memchr::memchr2(b'\n', b'\r', &bytes).is_some() {
            let mut copy = bytes.to_vec();
            replace_line_breaks(&mut copy);
            bytes = copy.into();
        }
        let payload = Arc::new(EventPayload { _charge: charge(bytes.len()), bytes });
        *known = Arc::downgrade(&payload);
        SharedPayload(payload)
    }
}

impl AsRef<[u8]> for SharedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

fn put_message_end(message: &Published, out: &mut BytesMut) {
    put(out, ",\"subject\":");
    match &message.subject {
        Some(subject) => put_text(out, subject),
        None => put(out, "null"),
    }
    put(out, "}");
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "Subscribe to a topic")
    .note(
        "Responds with Server-Sent Events. The first is `gap`, once the subscriber is registered, \
         and another follows wherever it may have missed messages. A message is an unnamed event \
         with `payload` and `subject`. An `error` event ends the stream.",
    )
    .bounds(
        "A stream holds at most 32 KiB of unsent events and one more message. It is closed if the \
         client accepts none of them for 30 s, or for 1 s while the response budget is half used.",
    )
    .query::<SubscribeParams>()
    .returns_text(MEDIA_TYPE);
