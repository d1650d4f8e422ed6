//! The frames of docs/sessions.md and the envelope of docs/request-reply.md.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use serde_json::{json, value::RawValue};
use tokio::time::Instant;
use uuid::Uuid;

use crate::{Error, HandlerError, Payload, Reply, json};

/// The broker rounds expiry times down to 100 ms.
const TTL_MARGIN_MS: u64 = 100;
const DEFAULT_TIMEOUT_MS: u64 = 30_000;
/// Longer timeouts and TTLs are clamped.
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(86_400);

/// Matches a result or reply to the frame that caused it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Id {
    /// Random, so that a reply cannot be forged.
    Push(Uuid),
    /// The number of a reply that gets a result only if it fails.
    QuietReply(u64),
    /// Any other frame.
    Operation(u64),
}

/// The reply to a request, or the result of another frame.
pub(crate) enum Response {
    Done,
    Reply(Reply<Payload>),
    /// The number of broadcast workers that a request was stored for.
    Responders(usize),
    Members {
        page: Box<RawValue>,
        next: Option<String>,
    },
}

/// A frame from the broker. Its `op` determines which fields are present.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Frame<'a> {
    pub(crate) op: &'a str,
    id: Option<&'a RawValue>,
    pub(crate) subscription: u64,
    pub(crate) messages: Vec<Message<'a>>,
    pub(crate) payload: Option<&'a RawValue>,
    pub(crate) reply_to: Option<String>,
    pub(crate) max_message_bytes: Option<usize>,
    responders: Option<usize>,
    members: Option<&'a RawValue>,
    next: Option<&'a RawValue>,
    status: u16,
    code: String,
    reason: Option<String>,
    error: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Message<'a> {
    #[serde(borrow)]
    pub(crate) payload: &'a RawValue,
    ttl_ms: Option<u64>,
}

impl Frame<'_> {
    pub(crate) fn parse_all(text: &str) -> serde_json::Result<Vec<Frame<'_>>> {
        serde_json::from_str(text).or_else(|_| {
            // An unknown frame may use a known field name for another type.
            let frames: Vec<&RawValue> = serde_json::from_str(text)?;
            Ok(frames.into_iter().filter_map(|frame| parse(Some(frame)).ok()).collect())
        })
    }

    pub(crate) fn id(&self) -> Option<Id> {
        let Some(text) = unquote(self.id?) else {
            return parse(self.id).ok().map(Id::Operation);
        };
        match text.strip_prefix('r') {
            Some(number) => number.parse().ok().map(Id::QuietReply),
            None => text.parse().ok().map(Id::Push),
        }
    }

    pub(crate) fn response(&self) -> Result<Response, Error> {
        self.check()?;
        Ok(match (self.responders, self.members) {
            (Some(count), _) => Response::Responders(count),
            (_, Some(page)) => Response::Members { page: page.to_owned(), next: parse(self.next)? },
            _ => Response::Done,
        })
    }

    /// Returns [`Error::Unavailable`] if nothing was executed and a later attempt can succeed.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let Frame { status, code, error, .. } = self;
        match (status, code.as_str(), self.reason.as_deref()) {
            (200..300, ..) => Ok(()),
            (_, "owner_moved" | "overloaded" | "rate_limited" | "ephemeral_unavailable", _)
            | (_, "ephemeral_forward_failed", Some("not_executed")) => {
                Err(Error::Unavailable(format!("{code}: {error}")))
            }
            (_, "" | "outcome_unknown" | "ephemeral_forward_failed", _) => {
                Err(Error::OutcomeUnknown(error.clone()))
            }
            _ => {
                Err(Error::Rejected { status: *status, code: code.clone(), message: error.clone() })
            }
        }
    }
}

/// A received request or reply.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Envelope<'a> {
    #[serde(borrow)]
    id: &'a RawValue,
    reply_to: Option<String>,
    timeout_ms: Option<u64>,
    #[serde(default)]
    pub(crate) broadcast: bool,
    data: Option<&'a RawValue>,
    bytes: Option<&'a RawValue>,
    headers: Option<&'a RawValue>,
    error: Option<&'a RawValue>,
    code: Option<&'a RawValue>,
}

impl Envelope<'_> {
    pub(crate) fn call_id(&self) -> Option<Id> {
        unquote(self.id)?.parse().ok().map(Id::Push)
    }

    pub(crate) fn content(&self) -> Result<Reply<Payload>, Error> {
        let payload = if self.bytes.is_some() {
            let bytes = BASE64_STANDARD.decode(parse::<String>(self.bytes)?);
            Payload::Bytes(bytes.map_err(Error::invalid)?)
        } else {
            Payload::Json(self.data.unwrap_or(RawValue::NULL).to_owned())
        };
        let headers = self.headers.map(|headers| parse(Some(headers))).transpose()?;
        Ok(Reply { payload, headers: headers.unwrap_or_default() })
    }

    pub(crate) fn outcome(&self) -> Result<Reply<Payload>, Error> {
        let Some(error) = self.error else {
            return self.content();
        };
        Err(Error::Handler(HandlerError {
            code: parse(self.code).ok(),
            message: parse(self.error).unwrap_or_else(|_| error.to_string()),
            data: json::decode(self.data.unwrap_or(RawValue::NULL))?,
        }))
    }

    /// Returns the reply to this request, still without a body, or `None` if it is not a request.
    pub(crate) fn start_reply(
        &mut self,
        message: &Message<'_>,
        now: Instant,
    ) -> Option<OutgoingReply> {
        let ttl_ms = message.ttl_ms.map(|ttl_ms| ttl_ms.saturating_add(TTL_MARGIN_MS));
        let left_ms = self.timeout_ms.into_iter().chain(ttl_ms).min().unwrap_or(DEFAULT_TIMEOUT_MS);
        Some(OutgoingReply {
            queue: self.reply_to.take()?,
            id: self.id.to_owned(),
            deadline: now + Duration::from_millis(left_ms).min(DURATION_MAX),
            body: Vec::new(),
        })
    }
}

pub(crate) struct OutgoingReply {
    pub(crate) queue: String,
    id: Box<RawValue>,
    pub(crate) deadline: Instant,
    pub(crate) body: Vec<u8>,
}

impl OutgoingReply {
    pub(crate) fn set_error(&mut self, HandlerError { code, message, data }: HandlerError) {
        let mut body = format!(r#""error":{}"#, json!(message));
        body.extend(code.map(|code| format!(r#","code":{}"#, json!(code))));
        body.extend((!data.is_null()).then(|| format!(r#","data":{data}"#)));
        self.body = body.into_bytes();
    }

    pub(crate) fn as_push(&self) -> Push<'_> {
        let kind = PushKind::Reply { id: &self.id };
        Push { queue: &self.queue, body: &self.body, expires_at: self.deadline, kind }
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

    fn id(&mut self, id: Id) -> &mut Self {
        match id {
            Id::Push(id) => {
                self.raw("\"").raw(id.simple().encode_lower(&mut Uuid::encode_buffer())).raw("\"")
            }
            Id::QuietReply(number) => self.raw("\"r").value(number).raw("\""),
            Id::Operation(number) => self.value(number),
        }
    }
}

pub(crate) struct Push<'a> {
    pub(crate) queue: &'a str,
    /// The payload of a published message, or the remaining fields of an envelope.
    pub(crate) body: &'a [u8],
    pub(crate) expires_at: Instant,
    pub(crate) kind: PushKind<'a>,
}

pub(crate) enum PushKind<'a> {
    Publish,
    Request {
        timeout: Duration,
        partition: Option<u32>,
        wait_for_responder: bool,
    },
    /// Replies have their own id, because they can precede the result of the frame.
    Broadcast {
        timeout: Duration,
        call_id: Id,
    },
    Reply {
        id: &'a RawValue,
    },
}

impl Push<'_> {
    /// `reply_to` is a JSON string.
    pub(crate) fn write(&self, out: &mut Json<'_>, frame_id: Id, reply_to: &str) {
        let ttl_ms = (self.expires_at - Instant::now()).as_millis() as u64 + TTL_MARGIN_MS;
        out.raw(r#"{"op":"push","queue":"#).value(self.queue).raw(r#","ttlMs":"#).value(ttl_ms);
        out.raw(r#","id":"#).id(frame_id);
        match self.kind {
            PushKind::Publish => {
                out.raw(r#","publish":true,"payload":"#).raw(self.body).raw("}");
            }
            PushKind::Request { timeout, partition, wait_for_responder } => {
                if let Some(partition) = partition {
                    out.raw(r#","partition":""#).value(partition).raw("\"");
                }
                if wait_for_responder {
                    out.raw(r#","waitForResponder":true"#);
                }
                out.raw(r#","request":true,"quiet":true,"payload":{"id":"#).id(frame_id);
                self.finish_request(out, reply_to, timeout);
            }
            PushKind::Broadcast { timeout, call_id } => {
                out.raw(r#","request":true,"publish":true,"payload":{"id":"#).id(call_id);
                out.raw(r#","broadcast":true"#);
                self.finish_request(out, reply_to, timeout);
            }
            PushKind::Reply { id } => {
                if matches!(frame_id, Id::QuietReply(_)) {
                    out.raw(r#","quiet":true"#);
                }
                out.raw(r#","payload":{"id":"#).raw(id.get()).raw(",").raw(self.body).raw("}}");
            }
        }
    }

    fn finish_request(&self, out: &mut Json<'_>, reply_to: &str, timeout: Duration) {
        out.raw(r#","replyTo":"#).raw(reply_to);
        out.raw(r#","timeoutMs":"#).value(timeout.as_millis() as u64);
        out.raw(",").raw(self.body).raw("}}");
    }
}

/// Treats an absent value as `null`.
pub(crate) fn parse<'a, T: Deserialize<'a>>(json: Option<&'a RawValue>) -> Result<T, Error> {
    serde_json::from_str(json.map_or("null", RawValue::get)).map_err(Error::invalid)
}

/// For ids that this library chose, which need no escapes.
fn unquote(json: &RawValue) -> Option<&str> {
    json.get().strip_prefix('"')?.strip_suffix('"')
}
