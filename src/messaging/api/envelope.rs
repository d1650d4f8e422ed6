//! The JSON form of calls and replies, for HTTP clients. docs/reference/http-api.md#calls specifies it.
//!
//! Sessions pass bodies on without reading them, so everything here checks a body before it embeds
//! that in JSON.

use std::borrow::Cow;
use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::BytesMut;
use serde::Deserialize;
use serde::de::{Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::types::Body;
use queen_api::raw_json::JsonPayload;
use queen_api::write_json::{put, put_text};
use queen_api::{ApiError, ErrorKind};
use queen_types::limits::NESTING_MAX;

/// The payload and the headers of a call, as an HTTP client has sent them.
pub(super) struct Content<'a> {
    pub(super) json: Option<JsonPayload<'a>>,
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
            (Some(json), Some(_)) if json.text != "null" => {
                return Err("send either payload or bytes");
            }
            (json, None) => [headers, json.map_or("null", |json| json.text).as_bytes()].concat(),
            (_, Some(text)) => {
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

    /// Appends an object without its closing brace.
    pub(super) fn begin_object(&self, out: &mut BytesMut) {
        if let Some(json) = self.json {
            put(out, "{\"payload\":");
            put(out, json);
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

fn parse_payload(payload: &[u8]) -> Result<&str, &'static str> {
    let json = JsonPayload::parse(payload).map_err(|_| "its payload is not valid JSON")?;
    // The envelope adds a level.
    if json.is_deeper_than(NESTING_MAX - 1) {
        return Err("its payload is nested too deeply");
    }
    Ok(json.text)
}

fn put_optional(out: &mut BytesMut, prefix: &str, value: Option<&str>) {
    if let Some(value) = value {
        put(out, prefix);
        put(out, value);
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

pub(super) fn invalid_reply(problem: &str) -> ApiError {
    let text = format!("the handler has run, but its reply is not valid: {problem}");
    ApiError::new(ErrorKind::Http { status: 502, code: "invalid_reply" }, text)
}

/// The error of a handler, which can be embedded in JSON.
#[derive(Deserialize)]
pub(super) struct HandlerError<'a> {
    #[serde(skip)]
    pub(super) code: &'a str,
    #[serde(borrow)]
    error: &'a RawValue,
    data: Option<JsonPayload<'a>>,
}

impl<'a> HandlerError<'a> {
    /// Returns the problem with `body`, if it has one.
    pub(super) fn new(code: &'a str, body: &'a Body) -> Result<HandlerError<'a>, &'static str> {
        let details = serde_json::from_str::<Self>(parse_payload(body.split().1)?).ok();
        let details =
            details.filter(|details| is_string(details.error)).ok_or("its error has no message")?;
        Ok(HandlerError { code, ..details })
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        put_optional(out, "{\"error\":", Some(self.error.get()));
        put(out, ",\"code\":\"handler_error\"");
        if !self.code.is_empty() {
            put(out, ",\"handlerCode\":");
            put_text(out, self.code);
        }
        put_optional(out, ",\"data\":", self.data.map(|data| data.text));
        put(out, "}");
    }
}
