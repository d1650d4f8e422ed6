//! The JSON form of calls and replies, for HTTP clients. docs/reference/calls.md specifies it.
//!
//! Sessions pass bodies on without reading them, so everything here checks a body before it embeds
//! that in JSON.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::BytesMut;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::put_expires_at;
use crate::types::{Body, CALL_ID_PREFIX, Call, CallId, PoppedCalls, Push, ReplyPush, ShardRoute};
use queen_api::json::Text;
use queen_api::nesting::is_deeper_than;
use queen_api::raw_json::RawJson;
use queen_api::timestamp::put_timestamp;
use queen_api::write_json::{put, put_member, put_text};
use queen_api::write_json_response;
use queen_http::EncodedResponse;
use queen_types::limits::NESTING_MAX;
use queen_types::{MonoTime, ReplyAddress, RequestError};

/// The payload and the headers of a call or a reply, as an HTTP client has sent them.
pub(super) struct Content<'a> {
    pub(super) json: Option<RawJson<&'a str>>,
    pub(super) base64: Option<Cow<'a, str>>,
    pub(super) headers: Option<&'a RawValue>,
}

impl Content<'_> {
    pub(super) fn into_body(self) -> Result<Body, &'static str> {
        if !self.headers.is_none_or(is_object_of_strings) {
            return Err("headers must be an object whose values are strings");
        }
        let headers = self.headers.map_or("", RawValue::get).as_bytes();
        let headers_bytes = u32::try_from(headers.len()).map_err(|_| "headers is too long")?;
        let bytes = match (self.json, &self.base64) {
            (Some(_), Some(_)) => return Err("send either payload or bytes"),
            (json, None) => [headers, json.map_or("null", |json| json.0).as_bytes()].concat(),
            (None, Some(text)) => {
                let mut bytes = headers.to_vec();
                let decoded = BASE64_STANDARD.decode_vec(text.as_bytes(), &mut bytes);
                decoded.map_err(|_| "bytes must be standard base64, with padding")?;
                bytes
            }
        };
        Ok(Body { bytes: bytes.into(), headers_bytes, is_json: self.base64.is_none() })
    }
}

/// A body that can be embedded in JSON.
pub(super) struct CheckedBody<'a> {
    headers: Option<&'a RawValue>,
    json: Option<&'a str>,
    payload: &'a [u8],
}

impl<'a> CheckedBody<'a> {
    /// Returns the problem with `body`, if it has one.
    pub(super) fn new(body: &'a Body) -> Result<CheckedBody<'a>, &'static str> {
        let (headers, payload) = body.split();
        let headers = match headers {
            [] => None,
            text => {
                let headers = serde_json::from_slice::<&RawValue>(text)
                    .ok()
                    .filter(|raw| is_object_of_strings(raw));
                Some(headers.ok_or("its headers are not a JSON object of strings")?)
            }
        };
        let json = body.is_json.then(|| parse_payload(payload)).transpose()?;
        Ok(CheckedBody { headers, json, payload })
    }

    /// Appends an object without its closing brace. A JSON payload gets the name `json_key`.
    pub(super) fn begin_object(&self, json_key: &str, out: &mut BytesMut) {
        if let Some(json) = self.json {
            for part in ["{\"", json_key, "\":", json] {
                put(out, part);
            }
        } else {
            put(out, "{\"bytes\":\"");
            let start = out.len();
            out.resize(start + self.payload.len().div_ceil(3) * 4, 0);
            BASE64_STANDARD
                .encode_slice(self.payload, &mut out[start..])
                .expect("the length is exact");
            put(out, "\"");
        }
        put_optional(out, ",\"headers\":", self.headers.map(RawValue::get));
    }
}

pub(super) fn parse_payload(payload: &[u8]) -> Result<&str, &'static str> {
    let RawJson(json) =
        serde_json::from_slice(payload).map_err(|_| "its payload is not valid JSON")?;
    // The envelope adds a level.
    if is_deeper_than(json, NESTING_MAX - 1) {
        return Err("its payload is nested too deeply");
    }
    Ok(json)
}

pub(super) fn put_optional(out: &mut BytesMut, prefix: &str, value: Option<&str>) {
    if let Some(value) = value {
        put(out, prefix);
        put(out, value);
    }
}

/// A popped call that cannot be written as JSON.
#[derive(Debug)]
pub struct InvalidCall {
    pub call: Arc<Call>,
    pub caller: ShardRoute,
    pub error: RequestError,
}

/// Encodes the response to a pop that has taken calls. Removes the invalid ones, and returns them.
pub fn encode_calls(
    popped: &mut PoppedCalls,
    now: MonoTime,
) -> (EncodedResponse, Vec<InvalidCall>) {
    let mut invalid = Vec::new();
    let bytes = popped.calls.iter().map(|(call, _)| call.envelope_bytes()).sum();
    let write_body = |out: &mut BytesMut| {
        put(out, "{\"queue\":");
        put_text(out, &popped.queue.name);
        put(out, ",\"messages\":[");
        let mut separator = "";
        popped.calls.retain(|(call, caller)| match CheckedBody::new(&call.body) {
            Ok(body) => {
                put(out, std::mem::replace(&mut separator, ","));
                write_message(call, &body, now, out);
                true
            }
            Err(problem) => {
                let text =
                    format!("the call cannot be passed to an HTTP worker, because {problem}");
                let error = RequestError::bad_request(text);
                invalid.push(InvalidCall { call: Arc::clone(call), caller: *caller, error });
                false
            }
        });
        put(out, "]}");
    };
    let write = |style, out: &mut BytesMut| write_json_response(200, style, out, write_body);
    (EncodedResponse::new(bytes, write), invalid)
}

fn write_message(call: &Call, body: &CheckedBody<'_>, now: MonoTime, out: &mut BytesMut) {
    let id = envelope_id(call.id);
    put(out, &format!(r#"{{"id":"{CALL_ID_PREFIX}{id}","partition":"Default","createdAt":"#));
    put_timestamp(out, now.to_unix_us());
    put_expires_at(out, call.deadline);
    put(out, ",\"attempts\":1");
    // Outside the payload, where a plain push cannot forge it.
    if let Some(subject) = &call.subject {
        put(out, ",\"subject\":");
        put_text(out, subject);
    }
    put(out, ",\"payload\":");
    body.begin_object("data", out);
    put_member(out, "timeoutMs", call.remaining_ms(now).into());
    put(out, &format!(r#","id":"{id}","replyTo":"{}"}}}}"#, call.reply_address()));
}

fn envelope_id(id: CallId) -> String {
    format!("{:032x}", id.secret())
}

/// Unknown fields are ignored, and `null` counts as absent.
#[derive(Deserialize)]
struct ReplyEnvelope<'a> {
    #[serde(borrow)]
    id: Cow<'a, str>,
    #[serde(borrow)]
    data: Option<RawJson<&'a str>>,
    bytes: Option<&'a RawValue>,
    headers: Option<&'a RawValue>,
    error: Option<&'a RawValue>,
    code: Option<&'a RawValue>,
}

/// Reads the messages of a push to a reply address.
#[inline(never)]
pub(super) fn reply_push(push: Push<'_>, address: ReplyAddress) -> ReplyPush<'_> {
    let id = envelope_id(CallId::of(address));
    let reply = push.payloads.iter().find_map(|message| read_reply(message, &id));
    let name = push.queue.as_str().to_owned().into();
    ReplyPush { name, address, count: push.payloads.len() as u32, reply }
}

/// Returns the body of a valid reply to the call `id`, and the code if it is an error.
fn read_reply(message: &[u8], id: &str) -> Option<(Body, Option<Box<str>>)> {
    // A derived struct would also accept an array.
    let text = str::from_utf8(message).ok().filter(|text| text.starts_with('{'))?;
    let reply: ReplyEnvelope<'_> = serde_json::from_str(text).ok()?;
    if reply.id != id || !reply.error.is_none_or(is_string) {
        return None;
    }
    let text_of = |raw| Text("a field").deserialize(raw);
    let code = reply.code.map(text_of).transpose().ok()?;
    let base64 = reply.bytes.map(text_of).transpose().ok()?;
    let body = Content { json: reply.data, base64, headers: reply.headers }.into_body().ok()?;
    let Some(error) = reply.error else {
        return Some((body, None));
    };
    let mut details = BytesMut::new();
    put_optional(&mut details, "{\"error\":", Some(error.get()));
    put_optional(&mut details, ",\"data\":", reply.data.map(|data| data.0));
    put(&mut details, "}");
    Some((Body::json(details), Some(code.unwrap_or_default().into())))
}

pub(super) fn is_string(json: &RawValue) -> bool {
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
