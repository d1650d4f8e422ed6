//! A streamed reply as Server-Sent Events (HTML Standard, section 9.2). docs/guides/request-reply.md
//! specifies them.

use bytes::BytesMut;

use super::envelope::{CheckedBody, HandlerError, invalid_reply};
use crate::types::{Body, CallerEvent, Outcome};
use queen_api::write_json::put;
use queen_http::{
    Head, ResponseHead, ResponseStyle, insert_header, start_streamed_response, write_chunk,
};
use queen_types::limits::STREAM_PART_BYTES;

pub(super) const MEDIA_TYPE: &str = "text/event-stream";

pub(super) const COMMENT: &str = ": keep-alive\n\n";

/// Proxies hold events back to compress them unless they see `no-transform`, and some read only the
/// first `cache-control`. nginx also needs the second header.
const HEADERS: &str = "cache-control: no-store, no-transform\r\nx-accel-buffering: no";

/// Whether the `Accept` header names the media type, with a weight other than 0.
pub(super) fn is_accepted(head: &Head<'_>) -> bool {
    let lists = head.fields("accept").filter(|list| list.len() >= MEDIA_TYPE.len());
    lists.flat_map(|list| list.split(|&byte| byte == b',')).any(|range| {
        let mut items = range.split(|&byte| byte == b';').map(<[u8]>::trim_ascii);
        let is_zero = |weight: &[u8]| weight.iter().all(|byte| b"0.".contains(byte));
        items.next().is_some_and(|name| name.eq_ignore_ascii_case(MEDIA_TYPE.as_bytes()))
            && !items.any(|item| item.strip_prefix(b"q=").is_some_and(is_zero))
    })
}

/// Appends the head of the response.
pub fn write_head(style: ResponseStyle, out: &mut BytesMut) {
    let start = out.len();
    let style = ResponseStyle { no_store: false, ..style };
    start_streamed_response(out, &ResponseHead::new(200, MEDIA_TYPE, style));
    insert_header(out, start, HEADERS);
}

/// The size of an event in the window of its stream.
pub fn window_bytes(event: &CallerEvent) -> usize {
    let (CallerEvent::Part(outcome) | CallerEvent::Outcome(outcome)) = event else {
        return 0;
    };
    STREAM_PART_BYTES as usize + outcome.body().map_or(0, |body| body.bytes.len())
}

/// A chunk of the response.
#[derive(Debug, Default)]
pub struct Chunk {
    pub bytes: BytesMut,
    /// It has an `end` or `error` event.
    pub is_last: bool,
}

/// Encodes events, up to the first that ends the stream. An invalid part does so too.
/// Without events, the chunk is a comment, which clients ignore.
pub fn encode(events: &[CallerEvent], style: ResponseStyle) -> Chunk {
    let mut chunk = Chunk::default();
    write_chunk(&mut chunk.bytes, style, |out| {
        if events.is_empty() {
            put(out, COMMENT);
        }
        chunk.is_last = events.iter().any(|event| {
            write_event(event, out).unwrap_or_else(|problem| {
                put_event("error", out, |out| invalid_reply(problem).write_embedded(out));
                true
            })
        });
    });
    chunk
}

/// Returns whether the stream has ended, or the problem with a body.
fn write_event(event: &CallerEvent, out: &mut BytesMut) -> Result<bool, &'static str> {
    let put_end = |out| put_event("end", out, |out| put(out, "{}"));
    match event {
        CallerEvent::Part(Outcome::Reply(body)) => return put_part(body, out).map(|()| false),
        CallerEvent::Outcome(Outcome::Reply(body)) => {
            put_part(body, out)?;
            put_end(out);
        }
        CallerEvent::End => put_end(out),
        CallerEvent::Part(Outcome::Error { code, body })
        | CallerEvent::Outcome(Outcome::Error { code, body }) => {
            let error = HandlerError::new(code, body)?;
            put_event("error", out, |out| error.put(out));
        }
        CallerEvent::Part(Outcome::Failure(failure))
        | CallerEvent::Outcome(Outcome::Failure(failure)) => {
            put_event("error", out, |out| failure.write_embedded(out));
        }
        CallerEvent::Recipients(_) => unreachable!("HTTP clients cannot broadcast"),
    }
    Ok(true)
}

fn put_part(body: &Body, out: &mut BytesMut) -> Result<(), &'static str> {
    let body = CheckedBody::new(body)?;
    put_data(out, |out| {
        body.begin_object(out);
        put(out, "}");
    });
    Ok(())
}

pub(super) fn put_event(name: &str, out: &mut BytesMut, put_json: impl FnOnce(&mut BytesMut)) {
    for text in ["event: ", name, "\n"] {
        put(out, text);
    }
    put_data(out, put_json);
}

pub(super) fn put_data(out: &mut BytesMut, put_json: impl FnOnce(&mut BytesMut)) {
    put(out, "data: ");
    let start = out.len();
    put_json(out);
    replace_line_breaks(&mut out[start..]);
    put(out, "\n\n");
}

/// A line break would end the field. In valid JSON it can only be whitespace.
pub(super) fn replace_line_breaks(json: &mut [u8]) {
    for byte in json {
        *byte = if matches!(*byte, b'\n' | b'\r') { b' ' } else { *byte };
    }
}
