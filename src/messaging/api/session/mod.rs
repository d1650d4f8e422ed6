//! The frames of a session, as docs/reference/sessions.md specifies them. [`control`] frames are JSON, and
//! [`data`] frames are binary.

pub mod control;
pub mod data;
pub mod request;

use queen_api::openapi::{Doc, Tag};
use queen_types::MonoTime;

pub const DOC: Doc = Doc {
    status: 101,
    note: "A WebSocket handshake. The session needs a token with any role, which may follow the handshake.",
    bounds: "A message has at most `QUEEN_MAX_BODY_BYTES` and 1,000 control frames. A session has at \
             most 16,384 workers and subscribers, which count as overhead, 65,536 calls and \
             as many waiting pops, and 64 MiB of unsent output.",
    ..Doc::new(Tag::Ephemeral, "Open a session")
};

/// A WebSocket message cannot be split into frames.
#[derive(Debug, PartialEq, Eq)]
pub struct MalformedMessage;

/// Converts a time to the broker's clock, as frames show it.
#[inline]
fn clock_ms(time: MonoTime) -> u64 {
    time.as_us() / 1_000
}
