//! Writes JSON responses into a connection's output buffer.

use bytes::{BufMut, Bytes, BytesMut};
use serde::Serialize;

use queen_http::{EncodedResponse, ResponseHead, ResponseStyle, Written, write_response};

pub const JSON: &str = "application/json";

/// A serialized response. Worker threads build it, so the connection's core only copies bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonResponse {
    pub status: u16,
    pub body: Bytes,
}

impl JsonResponse {
    /// # Panics
    /// If `body` cannot be represented as JSON, such as a map with non-string keys.
    pub fn new(status: u16, body: &impl Serialize) -> JsonResponse {
        let body = serde_json::to_vec(body).expect("response types serialize to JSON");
        JsonResponse { status, body: body.into() }
    }

    /// Creates a 200 response.
    pub fn ok(body: &impl Serialize) -> JsonResponse {
        JsonResponse::new(200, body)
    }

    pub fn encode(&self) -> EncodedResponse {
        EncodedResponse::new(0, |style, out| self.write(style, out))
    }

    /// Appends the complete HTTP response to `out`.
    pub fn write(&self, style: ResponseStyle, out: &mut BytesMut) -> Written {
        write_json_response(self.status, style, out, |out| out.put_slice(&self.body))
    }
}

/// Appends an HTTP response whose body `write_body` encodes in place, without allocating.
pub fn write_json_response(
    status: u16,
    style: ResponseStyle,
    out: &mut BytesMut,
    write_body: impl FnOnce(&mut BytesMut),
) -> Written {
    write_response(out, &ResponseHead::new(status, JSON, style), write_body)
}
