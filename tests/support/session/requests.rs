//! The frames with which a session sends requests to routes.

use serde_json::Value;

use super::Session;
use super::calls::Frame;
use crate::Response;

pub const REQUEST: u8 = 12;
pub const RESPONSE: u8 = 13;
pub const RECEIPT: u8 = 14;
pub const CANCEL_REQUEST: u8 = 15;

pub const NEEDS_RECEIPT: u8 = 128;

impl Frame {
    /// A request without a body. [`Session::call`] gives it an id.
    pub fn request(method: &str, target: &str) -> Frame {
        Frame { kind: REQUEST, name: format!("{method} {target}"), ..Frame::default() }
    }

    pub fn get(target: &str) -> Frame {
        Frame::request("GET", target)
    }

    pub fn post(target: &str, body: &Value) -> Frame {
        Frame::request("POST", target).with_bytes(body.to_string())
    }

    pub fn receipt(id: u32) -> Frame {
        Frame { kind: RECEIPT, id, ..Frame::default() }
    }

    pub fn cancel_request(id: u32) -> Frame {
        Frame { kind: CANCEL_REQUEST, id, ..Frame::default() }
    }

    /// Converts a `response` frame to what an HTTP client would have read.
    #[track_caller]
    pub fn into_response(self) -> Response {
        assert_eq!((self.kind, self.member), (RESPONSE, 0), "{self:?}");
        let headers: serde_json::Map<_, _> = match &self.headers[..] {
            [] => Default::default(),
            json => serde_json::from_slice(json).expect("an object"),
        };
        let text = |(name, value): (String, Value)| (name, value.as_str().expect("text").into());
        let mut headers = Vec::from_iter(headers.into_iter().map(text));
        headers.push(("content-type".into(), "application/json".into()));
        Response { status: self.value as u16, headers, body: self.payload }
    }
}

impl Session {
    /// Waits for the response to the request `id`, and sends no receipt.
    #[track_caller]
    pub fn response(&mut self, id: u32) -> Response {
        self.outcome(id).into_response()
    }

    /// Sends a request and returns its response, with a receipt if that asks for one.
    #[track_caller]
    pub fn fetch(&mut self, request: Frame) -> Response {
        let frame = self.request(request);
        if frame.flags & NEEDS_RECEIPT != 0 {
            self.send_data([Frame::receipt(frame.id)]);
        }
        frame.into_response()
    }
}
