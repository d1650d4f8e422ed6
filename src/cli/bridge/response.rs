//! Turns an HTTP response into a reply, a stream of parts or an error.

use std::mem;
use std::num::NonZeroUsize;

use futures_util::stream::{Stream, try_unfold};
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::{Bytes, Incoming};
use hyper::header::HeaderMap;
use queen_rpc::{HandlerError, Headers, Payload, Reply, Response};
use queen_wire::text::without_bom;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use sse_core::{SseDecoder, SseEvent};

use super::request::{HOP_BY_HOP, is_listed};
use super::target::Exchange;

/// The default of `QUEEN_MAX_BODY_BYTES`. It also applies to each event of a stream.
const BODY_BYTES_MAX: NonZeroUsize = NonZeroUsize::new(64 << 20).unwrap();
const ERROR_BODY_BYTES_MAX: usize = 64 << 10;
const ERROR_MESSAGE_CHARS_MAX: usize = 1_000;
const ERROR_MESSAGE_FIELDS: [&str; 3] = ["message", "detail", "error"];

/// How the data of a Server-Sent Event becomes a payload.
#[derive(Clone, Copy)]
pub(crate) enum EventData {
    /// A string, as in a browser's `EventSource`.
    Text,
    /// The data is JSON, and anything else fails the call.
    Json,
}

type Handled<T> = Result<T, HandlerError>;

pub(super) async fn into_reply(
    response: hyper::Response<Incoming>,
    exchange: Exchange,
    event_data: EventData,
) -> Handled<Response<Reply<Payload>, impl Stream<Item = Handled<Reply<Payload>>>>> {
    let (head, incoming) = response.into_parts();
    let mut body = Body { incoming, exchange };
    if !head.status.is_success() {
        // The target may not have read the request's body, and would parse it as the next request.
        body.exchange.is_reusable = false;
        let start = body.read(ERROR_BODY_BYTES_MAX).await.unwrap_or_default();
        return Err(status_error(head.status, without_bom(start.as_slice())));
    }
    let headers = end_to_end(&head.headers);
    if let Some(encoding) = headers.get("content-encoding").filter(|name| *name != "identity") {
        return Err(format!("the target used the unsupported content encoding {encoding}").into());
    }
    let content_type = headers.get("content-type").map_or("", String::as_str).to_ascii_lowercase();
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    if media_type == "text/event-stream" {
        // After a slow caller, the target may have considered the connection idle for any time.
        body.exchange.is_reusable = false;
        let decoder = SseDecoder::with_limit(BODY_BYTES_MAX);
        let events = Events { body, decoder, unparsed: Bytes::new(), headers, event_data };
        return Ok(Response::Stream(try_unfold(events, |mut events| async move {
            events.next().await.map(|part| part.map(|part| (part, events)))
        })));
    }
    let bytes = body.read(BODY_BYTES_MAX.get()).await?;
    if bytes.len() > BODY_BYTES_MAX.get() {
        return Err(format!("the target's response exceeds {BODY_BYTES_MAX} bytes").into());
    }
    let is_json = media_type == "application/json" || media_type.ends_with("+json");
    let may_be_null = is_json || media_type.is_empty() || head.status == StatusCode::NO_CONTENT;
    let text = without_bom(bytes.as_slice());
    let payload = if text.is_empty() && may_be_null {
        Payload::Json(RawValue::NULL.to_owned())
    } else if is_json {
        let json = serde_json::from_slice(text);
        Payload::Json(json.map_err(|error| format!("the target sent invalid JSON: {error}"))?)
    } else if media_type.starts_with("text/")
        && let Ok(text) = str::from_utf8(text)
    {
        Payload::Json(to_raw_value(text)?)
    } else {
        Payload::Bytes(bytes)
    };
    Ok(Response::Reply(Reply { payload, headers }))
}

fn status_error(status: StatusCode, body: &[u8]) -> HandlerError {
    let data: Value = serde_json::from_slice(body).unwrap_or_default();
    let field = ERROR_MESSAGE_FIELDS.iter().find_map(|name| {
        data[name].as_str().filter(|text| status.is_client_error() && !text.is_empty())
    });
    let text = String::from_utf8_lossy(field.map_or(body, str::as_bytes));
    let text = format!("{:.ERROR_MESSAGE_CHARS_MAX$}", text.trim());
    if !status.is_client_error() {
        let separator = if text.is_empty() { "" } else { ": " };
        return format!("the target responded with {status}{separator}{text}").into();
    }
    let message = if text.is_empty() { status.to_string() } else { text };
    HandlerError::new(format!("http_{}", status.as_u16()), message, data)
}

/// Joins repeated headers with commas.
fn end_to_end(all: &HeaderMap) -> Headers {
    let names = all.keys().map(|name| name.as_str());
    let mut headers = Headers::from_iter(names.map(|name| {
        let values = Vec::from_iter(all.get_all(name).iter().map(|value| value.as_bytes()));
        (name.to_owned(), String::from_utf8_lossy_owned(values.join(&b", "[..])))
    }));
    for name in headers.remove("connection").unwrap_or_default().split(',') {
        headers.remove(&name.trim().to_ascii_lowercase());
    }
    headers.retain(|name, _| name != "content-length" && !is_listed(name, HOP_BY_HOP));
    headers
}

struct Body {
    incoming: Incoming,
    exchange: Exchange,
}

impl Body {
    async fn next_chunk(&mut self) -> Handled<Option<Bytes>> {
        let frame = self.incoming.frame().await.transpose();
        let frame = frame.map_err(|error| self.exchange.failure(&error))?;
        if frame.is_none() {
            self.exchange.finish();
        }
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    /// Reads to the end, or until the result is longer than `limit`.
    async fn read(mut self, limit: usize) -> Handled<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() <= limit {
            let Some(chunk) = self.next_chunk().await? else { break };
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    }
}

/// A response with Server-Sent Events.
struct Events {
    body: Body,
    decoder: SseDecoder,
    unparsed: Bytes,
    /// The headers of the response, until the first part takes them.
    headers: Headers,
    event_data: EventData,
}

impl Events {
    async fn next(&mut self) -> Handled<Option<Reply<Payload>>> {
        let event = loop {
            match self.decoder.next(&mut self.unparsed) {
                Some(Ok(SseEvent::Message(event))) => break event,
                Some(Ok(SseEvent::Retry(_))) => {}
                Some(Err(_)) => Err(format!("an event exceeds {BODY_BYTES_MAX} bytes"))?,
                None => match self.body.next_chunk().await? {
                    Some(chunk) => self.unparsed = chunk,
                    // A blank line completes an event only if one was cut short.
                    None if self.decoder.next(&mut &b"\n\n\n"[..]).is_none() => return Ok(None),
                    None => Err("the target's stream ended within an event")?,
                },
            }
        };
        let mut headers = mem::take(&mut self.headers);
        if event.event != "message" {
            headers.insert("event".to_owned(), event.event.into_owned());
        }
        if let Some(id) = event.last_event_id {
            headers.insert("id".to_owned(), id.to_string());
        }
        let json = match self.event_data {
            EventData::Text => to_raw_value(&event.data)?,
            EventData::Json => serde_json::from_str(&event.data).map_err(|error| {
                format!("the target sent an event that is not JSON, which --json-events requires: {error}")
            })?,
        };
        Ok(Some(Reply { payload: Payload::Json(json), headers }))
    }
}
