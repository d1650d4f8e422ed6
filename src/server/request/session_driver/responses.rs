//! Sends the response to a session's request. It is encoded as for HTTP, and loses its head here.

use bytes::{Bytes, BytesMut};

use super::Sessions;
use super::pending_requests::Kind;
use super::requests::Requests;
use crate::request::handler::RequestHandler;
use crate::request::respond::{Responder, UnsentDelivery};
use queen_api::ApiError;
use queen_http::{ResponseStyle, Written, retry_after};
use queen_messaging::UnsentCall;
use queen_messaging::api::session::request::ResponseFrame;
use queen_messaging::session::STOPPING;
use queen_net::websocket::WebSocket;
use queen_types::limits::{SESSION_UNSENT_BYTES_MAX, UNBUDGETED_BYTES};
use queen_types::{Origin, RequestError, RequestId, RequestTag, TenantId};

pub(super) const BACKLOGGED: RequestError = RequestError::Overloaded {
    text: "too many earlier responses of this session are unread or have had no receipt; read and \
           confirm them, and then retry",
};

/// An HTTP response whose body may continue outside its buffer.
pub(super) struct HttpResponse {
    /// The head and the start of the body.
    text: BytesMut,
    /// Describes `text`.
    written: Written,
    rest: Bytes,
}

impl HttpResponse {
    pub(super) fn error(err: impl Into<ApiError>) -> HttpResponse {
        let mut text = BytesMut::new();
        let written = err.into().write(ResponseStyle::PLAIN, &mut text);
        HttpResponse { text, written, rest: Bytes::new() }
    }

    #[inline]
    fn body_bytes(&self) -> usize {
        self.written.body_bytes + self.rest.len()
    }

    /// Counts the response and queues its frame. Returns the frame's mark.
    #[inline]
    pub(super) fn send(
        &self,
        handler: &RequestHandler,
        socket: &WebSocket<UnsentCall>,
        id: u32,
        tag: RequestTag,
        needs_receipt: bool,
    ) -> u64 {
        let HttpResponse { text, written: Written { status, body_bytes }, rest } = self;
        handler.recorder.finish(tag, text);
        let (head, start) = text.split_at(text.len() - body_bytes);
        let frame =
            ResponseFrame { id, status: *status, body_bytes: self.body_bytes(), needs_receipt };
        match (*status >= 400).then(|| retry_after(head)).flatten() {
            None => socket.respond_binary(&frame.encode(), start, rest),
            Some(delay) => {
                socket.respond_binary(&frame.encode_with_retry_after(delay), start, rest)
            }
        }
    }
}

impl Responder<'_> {
    /// Responds to a request of a session, and to its followers. `write` appends the head and the
    /// part of the body that precedes `rest`, and returns the messages in the response.
    #[inline]
    pub(in crate::request) fn send_to_session(
        self,
        request_id: RequestId,
        rest: Bytes,
        write: impl FnOnce(ResponseStyle, &mut BytesMut) -> (Written, Option<UnsentDelivery>),
    ) {
        let mut text = self.handler.sessions.response_buffer.take();
        let (written, delivery) = write(ResponseStyle::PLAIN, &mut text);
        self.send_http(request_id, HttpResponse { text, written, rest }, delivery);
    }

    #[inline(never)]
    fn send_http(
        self,
        request_id: RequestId,
        mut response: HttpResponse,
        mut delivery: Option<UnsentDelivery>,
    ) {
        let sessions = &self.handler.sessions;
        let is_reusable = response.text.capacity() <= 4 * UNBUDGETED_BYTES;
        if response.written == Written::NOTHING {
            // A session has no half-close, so only a broker that stops gives a long poll up.
            response = HttpResponse::error(STOPPING);
        } else if !is_reusable && response.rest.is_empty() {
            let head_bytes = response.text.len() - std::mem::take(&mut response.written.body_bytes);
            response.rest = response.text.split_off(head_bytes).freeze();
        }
        sessions.with_requests(request_id, |requests, socket| {
            for index in 0..request_id.requests() {
                requests.respond(
                    self.handler,
                    socket,
                    request_id.nth(index),
                    &response,
                    &mut delivery,
                );
            }
        });
        if is_reusable {
            response.text.clear();
            sessions.response_buffer.set(response.text);
        }
        self.requeue(delivery);
    }
}

impl Requests {
    /// Takes `delivery` if the client gets its messages.
    #[inline]
    fn respond(
        &mut self,
        handler: &RequestHandler,
        socket: &WebSocket<UnsentCall>,
        request_id: RequestId,
        response: &HttpResponse,
        delivery: &mut Option<UnsentDelivery>,
    ) {
        let Some(pending) = self.pending.complete(request_id) else {
            return;
        };
        handler.audit.finish(request_id, Some(&response.text));
        let (id, bytes) = (request_id.request as u32, response.body_bytes());
        if pending.is_abandoned || socket.is_closing() {
            return;
        }
        if pending.kind == Kind::LongPoll
            && (!socket.can_hold(bytes, SESSION_UNSENT_BYTES_MAX)
                || (delivery.is_some() && self.unconfirmed.is_full()))
        {
            HttpResponse::error(BACKLOGGED).send(handler, socket, id, pending.tag, false);
            return;
        }
        let mark = response.send(handler, socket, id, pending.tag, delivery.is_some());
        if let Some(delivery) = delivery.take() {
            self.unconfirmed.insert(socket, id, delivery, bytes, mark);
        }
    }
}

impl Sessions {
    /// The tenant of a session that has made a request.
    pub(in crate::request) fn tenant(&self, slot: u32) -> Option<TenantId> {
        self.get(slot as usize)?.with_requests(|requests| requests.tenant)
    }

    /// Returns a request's share of the request budget before its response, once its body is not needed.
    pub(in crate::request) fn release_body(&self, request_id: RequestId) {
        self.with_requests(request_id, |requests, _| requests.pending.release_body(request_id));
    }

    /// Runs `action` for the session in the slot of a request, which may be a later one by now.
    #[inline]
    fn with_requests(
        &self,
        request_id: RequestId,
        action: impl FnOnce(&mut Requests, &WebSocket<UnsentCall>),
    ) {
        if let Origin::Session(slot) = request_id.origin()
            && let Some(driver) = self.all.borrow().get(slot as usize)
        {
            driver.with_requests(|requests| action(requests, &driver.socket));
        }
    }
}
