//! The frames of docs/sessions.md and the envelope of docs/request-reply.md.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::time::Instant;
use uuid::Uuid;

use crate::Error;

/// The broker rounds expiry times down to 100 ms.
const TTL_MARGIN_MS: u64 = 100;
const DEFAULT_REPLY_TTL_MS: u64 = 30_000;
/// Longer timeouts and TTLs are clamped.
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(86_400);
/// Distinguishes the frame id of a call from that of a reply, even after the call has ended.
const CALL_PREFIX: &str = "c.";

/// Matches a result or reply to the frame that caused it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Id {
    /// A request or publish. Random, so that a reply cannot be forged.
    Call(Uuid),
    /// Any other frame.
    Operation(u64),
}

/// A frame from the broker. Its `op` determines which fields are present.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Frame<'a> {
    pub(crate) op: &'a str,
    pub(crate) id: Option<&'a RawValue>,
    pub(crate) subscription: u64,
    pub(crate) messages: Vec<Message<'a>>,
    pub(crate) payload: Option<&'a RawValue>,
    pub(crate) queue: Option<String>,
    pub(crate) reply_to: Option<String>,
    pub(crate) max_message_bytes: Option<usize>,
    status: u16,
    code: String,
    error: String,
}

#[derive(Deserialize)]
pub(crate) struct Message<'a> {
    #[serde(borrow)]
    pub(crate) payload: &'a RawValue,
}

impl Frame<'_> {
    pub(crate) fn parse_all(text: &str) -> serde_json::Result<Vec<Frame<'_>>> {
        serde_json::from_str(text).or_else(|_| {
            // An unknown frame may use a known field name for another type.
            let frames: Vec<&RawValue> = serde_json::from_str(text)?;
            Ok(frames.into_iter().filter_map(|frame| decode(Some(frame)).ok()).collect())
        })
    }

    /// Returns `None` for the result of a reply, whose id another client chose.
    pub(crate) fn own_id(&self) -> Option<Id> {
        match decode::<&str>(self.id) {
            Ok(text) => text.strip_prefix(CALL_PREFIX)?.parse().ok().map(Id::Call),
            Err(_) if self.queue.is_none() => decode(self.id).ok().map(Id::Operation),
            Err(_) => None,
        }
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        match (self.status, self.code.as_str()) {
            (200..300, _) => Ok(()),
            (_, "" | "outcome_unknown" | "ephemeral_forward_failed") => {
                Err(Error::OutcomeUnknown(self.error.clone()))
            }
            (status, code) => {
                Err(Error::Rejected { status, code: code.to_owned(), message: self.error.clone() })
            }
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct IncomingRequest {
    pub(crate) id: Box<RawValue>,
    pub(crate) reply_to: String,
    pub(crate) data: Option<Box<RawValue>>,
    timeout_ms: Option<u64>,
}

impl IncomingRequest {
    pub(crate) fn reply_ttl(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.unwrap_or(DEFAULT_REPLY_TTL_MS)).min(DURATION_MAX)
    }
}

#[derive(Deserialize)]
pub(crate) struct IncomingReply<'a> {
    pub(crate) id: &'a str,
    data: Option<Box<RawValue>>,
    error: Option<&'a RawValue>,
}

impl IncomingReply<'_> {
    pub(crate) fn into_result(self) -> Result<Option<Box<RawValue>>, Error> {
        match self.error {
            None => Ok(self.data),
            Some(error) => Err(Error::Handler(decode(self.error).unwrap_or(error.to_string()))),
        }
    }
}

/// Appends JSON to a send buffer. Pushes use it because a derived serializer escapes every key.
pub(crate) struct Json<'a>(pub(crate) &'a mut Vec<u8>);

impl Json<'_> {
    pub(crate) fn raw(&mut self, json: impl AsRef<[u8]>) -> &mut Self {
        self.0.extend_from_slice(json.as_ref());
        self
    }

    pub(crate) fn value(&mut self, value: impl Serialize) -> &mut Self {
        serde_json::to_writer(&mut *self.0, &value).expect("strings and numbers are valid JSON");
        self
    }

    fn uuid(&mut self, id: Uuid) -> &mut Self {
        self.raw(id.simple().encode_lower(&mut Uuid::encode_buffer()))
    }

    /// Opens a push frame.
    fn push(&mut self, queue: &str, expires_at: Instant) -> &mut Self {
        let ttl_ms = (expires_at - Instant::now()).as_millis() as u64 + TTL_MARGIN_MS;
        self.raw(r#"{"op":"push","queue":"#).value(queue).raw(r#","ttlMs":"#).value(ttl_ms)
    }
}

/// The push of a request or of a published message.
pub(crate) struct Call<'a> {
    pub(crate) queue: &'a str,
    pub(crate) data: Vec<u8>,
    pub(crate) expires_at: Instant,
    pub(crate) kind: CallKind,
}

pub(crate) enum CallKind {
    Publish,
    Request { timeout: Duration, partition: Option<u32> },
}

impl Call<'_> {
    /// `reply_to` is a JSON string.
    pub(crate) fn write(&self, out: &mut Json<'_>, id: Uuid, reply_to: &str) {
        out.push(self.queue, self.expires_at);
        out.raw(r#","id":""#).raw(CALL_PREFIX).uuid(id).raw("\"");
        let CallKind::Request { timeout, partition } = self.kind else {
            out.raw(r#","payload":"#).raw(&self.data).raw("}");
            return;
        };
        if let Some(partition) = partition {
            out.raw(r#","partition":""#).value(partition).raw("\"");
        }
        out.raw(r#","quiet":true,"payload":{"id":""#).uuid(id);
        out.raw(r#"","replyTo":"#).raw(reply_to);
        out.raw(r#","timeoutMs":"#).value(timeout.as_millis() as u64);
        out.raw(r#","data":"#).raw(&self.data).raw("}}");
    }
}

/// The push of a reply.
pub(crate) struct Reply<'a> {
    pub(crate) id: &'a RawValue,
    pub(crate) queue: &'a str,
    pub(crate) expires_at: Instant,
    pub(crate) result: Result<Vec<u8>, String>,
}

impl<'a> Reply<'a> {
    /// A short error may be accepted where the reply was not, and spares the caller its timeout.
    pub(crate) fn rejected(id: &'a RawValue, queue: &'a str, error: &Error) -> Reply<'a> {
        let expires_at = Instant::now() + Duration::from_millis(DEFAULT_REPLY_TTL_MS);
        Reply { id, queue, expires_at, result: Err(format!("reply rejected: {error}")) }
    }

    /// Without a frame id, the reply is not replaced if the broker rejects it.
    pub(crate) fn write(&self, out: &mut Json<'_>, with_frame_id: bool) {
        let id = self.id.get();
        out.push(self.queue, self.expires_at);
        if with_frame_id && is_valid_frame_id(id) {
            out.raw(r#","quiet":true,"id":"#).raw(id);
        }
        out.raw(r#","payload":{"id":"#).raw(id);
        match &self.result {
            Ok(data) => out.raw(r#","data":"#).raw(data).raw("}}"),
            Err(text) => out.raw(r#","error":"#).value(text).raw("}}"),
        };
    }
}

fn is_valid_frame_id(json: &str) -> bool {
    if json.starts_with('"') {
        return json.len() <= 128 && !json.contains('\\');
    }
    json.parse().is_ok_and(|number: u64| number < 1 << 53)
}

/// Runs before the send buffer is locked, because `Serialize` can be slow, fail or panic.
pub(crate) fn encode(value: impl Serialize) -> Result<Vec<u8>, Error> {
    let mut json = Vec::with_capacity(512);
    serde_json::to_writer(&mut json, &value).map_err(Error::invalid)?;
    Ok(json)
}

/// Treats an absent value as `null`.
pub(crate) fn decode<'a, T: Deserialize<'a>>(json: Option<&'a RawValue>) -> Result<T, Error> {
    serde_json::from_str(json.map_or("null", RawValue::get)).map_err(Error::invalid)
}
