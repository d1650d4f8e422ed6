//! The types that requests and replies can carry.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::value::RawValue;
use tokio::time::Instant;

use crate::wire::Json;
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
}

/// A reply with headers, which a handler can return and a caller can receive.
#[derive(Clone, Debug)]
pub struct Reply<T> {
    /// The handler's result.
    pub payload: T,
    /// The handler's headers.
    pub headers: Headers,
}

/// A value that can be sent: any `Serialize` type, a [`Payload`], or a [`Reply`] of either.
pub trait Encode {
    /// Returns fields of the envelope, without braces.
    #[doc(hidden)]
    fn encode(&self, headers: &Headers) -> Result<Vec<u8>, Error>;
}

impl<T: Serialize> Encode for T {
    fn encode(&self, headers: &Headers) -> Result<Vec<u8>, Error> {
        encode_fields(r#""data":"#, self, headers)
    }
}

impl Encode for Payload {
    fn encode(&self, headers: &Headers) -> Result<Vec<u8>, Error> {
        match self {
            Payload::Json(json) => Encode::encode(json, headers),
            Payload::Bytes(bytes) => {
                encode_fields(r#""bytes":"#, BASE64_STANDARD.encode(bytes), headers)
            }
        }
    }
}

impl<T: Encode> Encode for Reply<T> {
    fn encode(&self, _: &Headers) -> Result<Vec<u8>, Error> {
        self.payload.encode(&self.headers)
    }
}

fn encode_fields(key: &str, value: impl Serialize, headers: &Headers) -> Result<Vec<u8>, Error> {
    let mut fields = json::encode(key, value)?;
    if !headers.is_empty() {
        Json(&mut fields).raw(r#","headers":"#).value(headers);
    }
    Ok(fields)
}

/// A value that can be received: any `DeserializeOwned` type, a [`Payload`], or a [`Request`] or
/// [`Reply`] of either.
pub trait Decode: Sized {
    #[doc(hidden)]
    fn decode(received: Request<Payload>) -> Result<Self, Error>;
}

impl<T: DeserializeOwned> Decode for T {
    fn decode(received: Request<Payload>) -> Result<T, Error> {
        match received.payload {
            Payload::Json(json) => json::decode(&json),
            Payload::Bytes(_) => Err(Error::invalid("expected JSON, but the payload is bytes")),
        }
    }
}

impl Decode for Payload {
    fn decode(received: Request<Payload>) -> Result<Payload, Error> {
        Ok(received.payload)
    }
}

impl<T: Decode> Decode for Request<T> {
    fn decode(mut received: Request<Payload>) -> Result<Request<T>, Error> {
        let headers = std::mem::take(&mut received.headers);
        Ok(Request { headers, deadline: received.deadline, payload: T::decode(received)? })
    }
}

impl<T: Decode> Decode for Reply<T> {
    fn decode(received: Request<Payload>) -> Result<Reply<T>, Error> {
        let Request { payload, headers, .. } = Request::<T>::decode(received)?;
        Ok(Reply { payload, headers })
    }
}
