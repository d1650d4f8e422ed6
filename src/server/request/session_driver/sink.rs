//! Passes a session's output to its WebSocket, within the broker's memory budgets.

use std::rc::Rc;

use bytes::BytesMut;

use super::event_writer::EventWriter;
use super::requests::Requests;
use queen_messaging::UnsentCall;
use queen_messaging::api::session::control::DRAINED;
use queen_messaging::api::session::data::Encoded;
use queen_messaging::api::subscribe::Event;
use queen_messaging::session::FrameSink;
use queen_net::ConnectionCharge;
use queen_net::websocket::{CloseReason, WebSocket};
use queen_types::limits::{SESSION_CALLS_MAX, SESSION_UNSENT_BYTES_MAX};

/// The estimated memory of a call on the shards of its caller, its queue and its worker.
const CALL_BYTES: usize = 512;

/// The calls that a session may have whatever the state of the connection budget.
const EXEMPT_CALLS: usize = 16;

pub(crate) struct SocketSink {
    pub(super) socket: Rc<WebSocket<UnsentCall>>,
    pub(super) events: Option<Rc<EventWriter>>,
    pub(super) calls: ConnectionCharge,
    /// `None` before the session's first request.
    pub(super) requests: Option<Box<Requests>>,
}

impl FrameSink for SocketSink {
    fn send_control(&mut self, write: impl FnOnce(&mut BytesMut)) {
        if self.events.is_none() {
            self.socket.respond(write);
        }
    }

    #[inline]
    fn send_data(&mut self, Encoded { header, name, body }: Encoded<'_>, call: Option<UnsentCall>) {
        self.socket.send_binary(&header, name, body, call);
    }

    fn send_result(&mut self, frame: Encoded<'_>) {
        self.socket.count_response(frame.header.len() + frame.name.len() + frame.body.len());
        self.send_data(frame, None);
    }

    fn close(&mut self, reason: CloseReason) {
        if self.requests.as_ref().is_some_and(|it| it.pending.running() == 0 && !it.has_lost_output)
        {
            self.socket.respond(|out| out.extend_from_slice(DRAINED.as_bytes()));
        }
        match &self.events {
            None => self.socket.close(reason),
            Some(events) => events.close(reason),
        }
    }

    fn discard(&mut self) -> Vec<UnsentCall> {
        if let Some(requests) = &mut self.requests {
            requests.has_lost_output = true;
        }
        // Events contain no calls, and the head of the response or half of an event could be lost.
        if self.events.is_some() { Vec::new() } else { self.socket.discard_output() }
    }

    fn unsent_bytes(&self) -> usize {
        self.socket.held_bytes()
    }

    #[inline]
    fn has_room_for(&self, bytes: usize) -> bool {
        self.socket.unsent_bytes() <= SESSION_UNSENT_BYTES_MAX && self.socket.has_room_for(bytes)
    }

    #[inline]
    fn has_room_for_reply(&self, bytes: usize) -> bool {
        self.socket.can_hold(bytes, SESSION_UNSENT_BYTES_MAX)
            && self.socket.fits_user_share_or_overdraft(bytes)
    }

    fn charge_user_output(&self) {
        self.socket.charge_user_output();
    }

    #[inline]
    fn has_room_for_calls(&self, calls: usize) -> bool {
        calls <= EXEMPT_CALLS || (calls <= SESSION_CALLS_MAX && self.socket.allows_pipelining())
    }

    fn set_calls(&mut self, calls: usize) {
        self.calls.set(calls.saturating_sub(EXEMPT_CALLS) * CALL_BYTES);
    }

    fn has_requests(&self) -> bool {
        self.requests.as_ref().is_some_and(|requests| !requests.pending.is_empty())
    }

    fn is_event_stream(&self) -> bool {
        self.events.is_some()
    }

    fn send_event(&mut self, event: Event<'_>) {
        if let Some(events) = &self.events {
            events.send(event);
        }
    }
}
