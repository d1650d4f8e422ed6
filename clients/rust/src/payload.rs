//! The types that requests, replies and published messages can carry.

use std::collections::BTreeMap;
use std::mem;

use serde::{Serialize, de::DeserializeOwned};
use serde_json::value::RawValue;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::data::Content;
use crate::parent::Cancellation;
use crate::{Error, json};

/// Metadata of a request or reply, such as a trace context.
pub type Headers = BTreeMap<String, String>;

/// A payload of either kind. Use it to send or receive bytes.
#[derive(Clone, Debug)]
pub enum Payload {
    /// JSON, exactly as it was written.
    Json(Box<RawValue>),
    /// Binary data.
    Bytes(Vec<u8>),
}

/// The argument of a handler that needs more than the payload.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Request<T> {
    /// The caller's payload.
    pub payload: T,
    /// The caller's headers.
    pub headers: Headers,
    /// When the caller stops waiting and the handler is cancelled.
    pub deadline: Instant,
    /// The subject of the caller's token, which the broker has verified.
    pub subject: Option<String>,
    /// Whether the caller's token has the role `end-user`.
    pub is_end_user: bool,
    /// Only a blocking handler has one.
    pub(crate) cancellation: Option<Cancellation>,
    /// Has a receiver for each [`SlotGuard`].
    pub(crate) guards: Option<watch::Sender<()>>,
}

/// Keeps the slot of a cancelled call in use. See [`Request::hold_slot`].
#[derive(Clone, Debug)]
pub struct SlotGuard {
    _receiver: watch::Receiver<()>,
}

impl<T> Request<T> {
    /// For work that continues after the handler is dropped. If the call is cancelled, its slot stays
    /// in use until the guard is dropped or [abandoned](crate::ServeOptions::abandon_after).
    ///
    /// Returns `None` except in a handler of `serve_mixed` or `serve_stream`.
    pub fn hold_slot(&self) -> Option<SlotGuard> {
        Some(SlotGuard { _receiver: self.guards.as_ref()?.subscribe() })
    }

    /// Whether the call of a [blocking handler](crate::Client::serve_blocking) has been cancelled,
    /// so that its result will be discarded. An asynchronous handler is dropped instead.
    pub fn is_cancelled(&self) -> bool {
        self.cancellation.as_ref().is_some_and(Cancellation::is_cancelled)
    }
}

impl Request<Content> {
    /// Decodes all but the payload of a call, reply or message.
    pub(crate) fn new(mut content: Content, deadline: Instant) -> Result<Request<Content>, Error> {
        let headers = match &content.headers[..] {
            [] => Headers::new(),
            json => serde_json::from_slice(json)
                .map_err(|error| Error::Invalid(format!("invalid headers: {error}")))?,
        };
        let subject = Some(mem::take(&mut content.name)).filter(|name| !name.is_empty());
        let (is_end_user, cancellation, guards) = Default::default();
        Ok(Request {
            payload: content,
            headers,
            deadline,
            subject,
            is_end_user,
            cancellation,
            guards,
        })
    }
}

/// A reply with headers, which a handler can return and a caller can receive.
#[derive(Clone, Debug)]
pub struct Reply<T> {
    /// The handler's result.
    pub payload: T,
    /// The handler's headers.
    pub headers: Headers,
}

/// A published message with its sender, which a [`Subscription`](crate::Subscription) can yield.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message<T> {
    /// The publisher's payload.
    pub payload: T,
    /// The subject of the publishing session's token, which the broker has verified.
    pub subject: Option<String>,
}

/// A value that can be sent: any `Serialize` type, a [`Payload`], or a [`Reply`] of either.
pub trait Encode {
    #[doc(hidden)]
    fn encode(self, headers: &Headers) -> Result<Content, Error>;
}

impl<T: Serialize> Encode for T {
    fn encode(self, headers: &Headers) -> Result<Content, Error> {
        with_headers(Content::json(json::encode(self)?), headers)
    }
}

impl Encode for Payload {
    fn encode(self, headers: &Headers) -> Result<Content, Error> {
        let content = match self {
            Payload::Json(json) => Content::json(Box::<str>::from(json).into_string().into()),
            Payload::Bytes(payload) => Content { payload, ..Content::default() },
        };
        with_headers(content, headers)
    }
}

impl<T: Encode> Encode for Reply<T> {
    fn encode(self, _: &Headers) -> Result<Content, Error> {
        self.payload.encode(&self.headers)
    }
}

fn with_headers(mut content: Content, headers: &Headers) -> Result<Content, Error> {
    if !headers.is_empty() {
        content.headers = json::encode(headers)?;
    }
    Ok(content)
}

/// A value that can be received: any `DeserializeOwned` type, a [`Payload`], or a [`Request`],
/// [`Reply`] or [`Message`] of either.
pub trait Decode: Sized {
    #[doc(hidden)]
    fn decode(received: Request<Content>) -> Result<Self, Error>;
}

impl<T: DeserializeOwned> Decode for T {
    fn decode(received: Request<Content>) -> Result<T, Error> {
        let Content { payload, is_json, .. } = &received.payload;
        if !is_json {
            return Err(Error::invalid("expected JSON, but the payload is bytes"));
        }
        json::decode(str::from_utf8(payload).map_err(Error::invalid)?)
    }
}

impl Decode for Payload {
    fn decode(received: Request<Content>) -> Result<Payload, Error> {
        let Content { payload, is_json, .. } = received.payload;
        if !is_json {
            return Ok(Payload::Bytes(payload));
        }
        let text = String::from_utf8(payload).map_err(Error::invalid)?;
        RawValue::from_string(text).map(Payload::Json).map_err(Error::invalid)
    }
}

impl<T: Decode> Decode for Request<T> {
    fn decode(mut received: Request<Content>) -> Result<Request<T>, Error> {
        let headers = mem::take(&mut received.headers);
        let subject = received.subject.take();
        let cancellation = received.cancellation.take();
        let guards = received.guards.take();
        let Request { deadline, is_end_user, .. } = received;
        let payload = T::decode(received)?;
        Ok(Request { payload, headers, deadline, subject, is_end_user, cancellation, guards })
    }
}

impl<T: Decode> Decode for Reply<T> {
    fn decode(received: Request<Content>) -> Result<Reply<T>, Error> {
        let Request { payload, headers, .. } = Request::<T>::decode(received)?;
        Ok(Reply { payload, headers })
    }
}

impl<T: Decode> Decode for Message<T> {
    fn decode(received: Request<Content>) -> Result<Message<T>, Error> {
        let Request { payload, subject, .. } = Request::<T>::decode(received)?;
        Ok(Message { payload, subject })
    }
}
