//! `POST /api/v1/ephemeral/request`: turns the body into the envelope of a request, and the envelope
//! of a reply into the response. docs/request-reply.md specifies both envelopes.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Bytes, BytesMut};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::{partition_name, queue_name, schema};
use crate::types::{Call, Push};
use queen_api::json::{Fields, NullableText, Text, parse_object, required, store};
use queen_api::nesting::is_deeper_than;
use queen_api::openapi::{Doc, Tag};
use queen_api::write_json::{put, put_member};
use queen_api::{BodyBytes, strict_json, write_json_response};
use queen_http::ResponseStyle;
use queen_types::limits::{NESTING_MAX, POP_WAIT_MS_MAX};
use queen_types::{PartitionName, QueueName, ReplyAddress, RequestError};

const DEFAULT_TIMEOUT_MS: u64 = 5_000;

/// Room for everything in an envelope or a response, apart from the payload and the headers.
const OVERHEAD_BYTES: usize = 224;

/// A parsed body, before validation.
#[derive(Default, JsonSchema)]
#[schemars(rename = "EphemeralRequest", rename_all = "camelCase")]
struct RequestBody<'a> {
    #[schemars(with = "String", length(min = 1))]
    queue: Option<Cow<'a, str>>,
    /// Required, unless there is `bytes`.
    #[schemars(with = "Option<serde_json::Value>")]
    payload: Option<&'a RawValue>,
    /// A binary payload, as padded base64.
    bytes: Option<Option<Cow<'a, str>>>,
    /// How long to wait for the reply. Defaults to 5,000.
    #[schemars(with = "Option<u32>", range(min = 1, max = POP_WAIT_MS_MAX))]
    timeout_ms: Option<Option<u64>>,
    /// Defaults to `Default`.
    partition: Option<Option<Cow<'a, str>>>,
    /// Strings for the handler, such as a trace context.
    #[schemars(with = "Option<schema::Headers>")]
    headers: Option<Option<&'a RawValue>>,
    /// Waits until the timeout if the queue has no consumer.
    wait_for_responder: Option<Option<bool>>,
}

impl<'a> Fields<'a> for RequestBody<'a> {
    const NAME: &'static str = "the body of a request";
    const KEYS: &'static [&'static str] =
        &["queue", "payload", "bytes", "timeoutMs", "partition", "headers", "waitForResponder"];

    fn read<A: MapAccess<'a>>(&mut self, key: usize, map: &mut A) -> Result<(), A::Error> {
        let name = Self::KEYS[key];
        let must_be = |expected| A::Error::custom(format_args!("{name} must be {expected}"));
        match name {
            "queue" => store(&mut self.queue, name, map.next_value_seed(Text(name))?),
            "payload" => store(&mut self.payload, name, map.next_value()?),
            "bytes" => store(&mut self.bytes, name, map.next_value_seed(NullableText(name))?),
            "timeoutMs" => {
                let value = strict_json::next_value(map).map_err(|_| must_be("a whole number"))?;
                store(&mut self.timeout_ms, name, value)
            }
            "partition" => {
                store(&mut self.partition, name, map.next_value_seed(NullableText(name))?)
            }
            "headers" => store(&mut self.headers, name, map.next_value()?),
            _ => {
                let value = strict_json::next_value(map).map_err(|_| must_be("true or false"))?;
                store(&mut self.wait_for_responder, name, value)
            }
        }
    }
}

/// A valid request that has no call id and no reply address yet.
#[derive(Debug)]
pub struct NewCall {
    queue: QueueName<'static>,
    partition: PartitionName<'static>,
    /// The start of the envelope, with capacity for the rest, so completing it copies no payload.
    envelope: BytesMut,
    waits_for_responder: bool,
    pub timeout_ms: u64,
}

impl NewCall {
    pub fn queue(&self) -> &str {
        self.queue.as_str()
    }

    /// Returns the push of the request, without a TTL. `id` is a JSON string with its quotes.
    pub fn into_push(self, id: &str, address: ReplyAddress) -> Push<'static> {
        let NewCall { queue, partition, mut envelope, waits_for_responder, .. } = self;
        put(&mut envelope, &format!(r#","id":{id},"replyTo":"{address}"}}"#));
        let call = Call { address, id: id.into(), waits_for_responder };
        Push {
            queue,
            partition,
            payloads: vec![envelope.freeze()],
            ttls_ms: Vec::new(),
            call: Some(Arc::new(call)),
            is_publish: false,
        }
    }
}

/// Decodes a request. The payload and the headers are kept byte for byte.
pub fn decode(body: BodyBytes<'_>) -> Result<NewCall, RequestError> {
    let fields: RequestBody<'_> = parse_object(body)?;
    let queue = queue_name(required(fields.queue, "queue")?)?;
    let partition = partition_name(fields.partition.flatten())?.unwrap_or(PartitionName::DEFAULT);
    let timeout_ms = fields.timeout_ms.flatten().unwrap_or(DEFAULT_TIMEOUT_MS);
    if !(1..=POP_WAIT_MS_MAX).contains(&timeout_ms) {
        let text = format!("timeoutMs must be from 1 to {POP_WAIT_MS_MAX}");
        return Err(RequestError::bad_request(text));
    }
    let bytes = fields.bytes.flatten();
    if fields.payload.is_none() && bytes.is_none() {
        return Err(RequestError::bad_request("payload or bytes is required"));
    }
    // The envelope adds a level.
    if fields.payload.is_some_and(|payload| is_deeper_than(payload.get(), NESTING_MAX - 1)) {
        let text = format!("payload is nested deeper than {} levels", NESTING_MAX - 1);
        return Err(RequestError::bad_request(text));
    }
    let content = Content { json: fields.payload, bytes, headers: fields.headers.flatten() };
    content.check().map_err(RequestError::bad_request)?;

    let mut envelope = BytesMut::with_capacity(content.size_bytes() + OVERHEAD_BYTES);
    content.begin_object("data", &mut envelope);
    put_member(&mut envelope, "timeoutMs", timeout_ms);
    Ok(NewCall {
        queue: queue.into_owned(),
        partition: partition.into_owned(),
        envelope,
        waits_for_responder: fields.wait_for_responder.flatten() == Some(true),
        timeout_ms,
    })
}

/// Returns the HTTP response for a message to a reply address, or `None` if the message is not a
/// valid reply to the call. `id` is as in [`NewCall::into_push`].
pub fn response_for(message: &[u8], id: &str, style: ResponseStyle) -> Option<Bytes> {
    // A derived struct would also accept an array.
    let text = str::from_utf8(message).ok().filter(|text| text.starts_with('{'))?;
    let reply: ReplyEnvelope<'_> = serde_json::from_str(text).ok()?;
    if reply.id.get() != id || ![reply.error, reply.code].into_iter().flatten().all(is_string) {
        return None;
    }
    let bytes = reply.bytes.map(|raw| Text("bytes").deserialize(raw)).transpose().ok()?;
    let content = Content { json: reply.data, bytes, headers: reply.headers };
    content.check().ok()?;

    let mut out = BytesMut::with_capacity(message.len() + OVERHEAD_BYTES);
    let status = if reply.error.is_some() { 502 } else { 200 };
    write_json_response(status, style, &mut out, |out| {
        if let Some(error) = reply.error {
            put(out, "{\"error\":");
            put(out, error.get());
            put(out, ",\"code\":\"handler_error\"");
            put_optional(out, ",\"handlerCode\":", reply.code);
            put_optional(out, ",\"data\":", reply.data);
        } else {
            content.begin_object("payload", out);
        }
        put(out, "}");
    });
    Some(out.freeze())
}

/// Unknown fields are ignored, and `null` counts as absent.
#[derive(Deserialize)]
struct ReplyEnvelope<'a> {
    #[serde(borrow)]
    id: &'a RawValue,
    data: Option<&'a RawValue>,
    bytes: Option<&'a RawValue>,
    headers: Option<&'a RawValue>,
    error: Option<&'a RawValue>,
    code: Option<&'a RawValue>,
}

/// The payload and the headers of a request or a reply.
struct Content<'a> {
    json: Option<&'a RawValue>,
    /// As base64.
    bytes: Option<Cow<'a, str>>,
    headers: Option<&'a RawValue>,
}

impl Content<'_> {
    fn check(&self) -> Result<(), &'static str> {
        if self.json.is_some() && self.bytes.is_some() {
            return Err("send either payload or bytes");
        }
        if self.bytes.as_deref().is_some_and(|text| BASE64_STANDARD.decode(text).is_err()) {
            return Err("bytes must be standard base64, with padding");
        }
        if !self.headers.is_none_or(is_object_of_strings) {
            return Err("headers must be an object whose values are strings");
        }
        Ok(())
    }

    fn size_bytes(&self) -> usize {
        let parts =
            [self.json.map(RawValue::get), self.bytes.as_deref(), self.headers.map(RawValue::get)];
        parts.into_iter().flatten().map(str::len).sum()
    }

    /// Appends an object without its closing brace. A JSON payload gets the name `json_key`.
    fn begin_object(&self, json_key: &str, out: &mut BytesMut) {
        let parts = match self.bytes.as_deref() {
            Some(bytes) => ["{\"bytes\":", "\"", bytes, "\""],
            None => ["{\"", json_key, "\":", self.json.map_or("null", RawValue::get)],
        };
        for part in parts {
            put(out, part);
        }
        put_optional(out, ",\"headers\":", self.headers);
    }
}

fn put_optional(out: &mut BytesMut, prefix: &str, value: Option<&RawValue>) {
    if let Some(value) = value {
        put(out, prefix);
        put(out, value.get());
    }
}

fn is_string(json: &RawValue) -> bool {
    json.get().starts_with('"')
}

fn is_object_of_strings(json: &RawValue) -> bool {
    json.get().starts_with('{') && json.deserialize_map(OnlyStrings).is_ok()
}

/// Checks the values of an object without collecting them, which could take many times its size.
struct OnlyStrings;

impl<'a> Visitor<'a> for OnlyStrings {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object of strings")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some((_, value)) = map.next_entry::<IgnoredAny, &RawValue>()? {
            if !is_string(value) {
                return Err(A::Error::custom("not a string"));
            }
        }
        Ok(())
    }
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "Send a request and wait for the reply")
    .note(
        "Fails with 503 `no_responders`, 504 `timeout`, or 502 `handler_error`, which adds the \
         handler's `handlerCode` and `data` if it has set them.",
    )
    .bounds(
        "One message, with the limits of a push, and a wait of at most 300 s. The request \
         counts towards `QUEEN_REQUEST_BUFFER_BYTES` until the call ends or the client leaves.",
    )
    .body::<RequestBody<'_>>()
    .returns::<schema::EphemeralReply>();
