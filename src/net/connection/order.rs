//! Makes a request take effect after those before it on its connection (RFC 9112 section 9.3.2).
//! The connection's loop asks [`RequestOrder`] before it dispatches a request.
//!
//! A request is *held* until the earlier ones have their responses, unless the service lets it
//! [overlap](HttpService::may_overlap) them. It is first received in full, if the budget has room to spare,
//! because a FIN cannot overtake unread input, and a long poll would take messages for a client that
//! has left. No timeout runs while it is held.

use crate::HttpService;
use crate::registry::HandleOf;
use queen_http::{Head, Method, ParseError};
use queen_runtime as runtime;
use queen_types::MonoTime;
use queen_types::limits::HALF_CLOSE_WINDOW_MS;

pub(super) const SKIPPED: ParseError = ParseError {
    text: "the client closed its side of the connection while this request waited for an earlier one",
    ..ParseError::REQUEST_TIMEOUT
};

#[derive(Default)]
pub(super) struct RequestOrder {
    held_since: Option<MonoTime>,
    client: ClientState,
}

/// What a FIN means for the requests that have not started.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum ClientState {
    #[default]
    Open,
    /// The client is probably waiting for the responses.
    HalfClosed,
    /// The FIN came long after a request was held, so the client has probably given up.
    Left,
    /// No response can be sent, because the client has closed, or a long poll has ended without one.
    Muted,
}

/// Whether a request has to wait for the pending ones.
#[inline]
pub(super) fn must_wait<S: HttpService>(
    service: &S,
    handle: &HandleOf<S>,
    head: &Head<'_>,
) -> bool {
    // The pending requests all overlap each other, so the oldest stands for them.
    let oldest = handle.outbox.borrow().oldest_tag();
    oldest.is_some_and(|tag| !service.may_overlap(tag, head))
}

impl RequestOrder {
    /// Holds a complete request if it must wait, and returns whether it does.
    #[inline]
    pub(super) fn hold<S: HttpService>(
        &mut self,
        service: &S,
        handle: &HandleOf<S>,
        head: &Head<'_>,
    ) -> bool {
        let must_wait = must_wait(service, handle, head);
        if must_wait {
            self.held_since = Some(runtime::now());
        }
        must_wait
    }

    pub(super) fn is_held(&self) -> bool {
        self.held_since.is_some()
    }

    /// Ends a hold. No request may be pending.
    pub(super) fn release(&mut self) {
        self.held_since = None;
    }

    /// Records a FIN. Only the first call has an effect.
    pub(super) fn on_hangup(&mut self) {
        if self.client == ClientState::Open {
            let window_end = self.held_since.map(|since| since.after_ms(HALF_CLOSE_WINDOW_MS));
            let is_late = window_end.is_some_and(|end| end < runtime::now());
            self.client = if is_late { ClientState::Left } else { ClientState::HalfClosed };
        }
    }

    pub(super) fn mute(&mut self) {
        self.client = ClientState::Muted;
    }

    pub(super) fn is_muted(&self) -> bool {
        self.client == ClientState::Muted
    }

    /// Whether a request must not run because its response would not be read. A pop would lose its
    /// messages. Writes still run, for their effects.
    pub(super) fn skips(&self, head: &Head<'_>) -> bool {
        matches!(self.client, ClientState::Left | ClientState::Muted) && head.method == Method::Get
    }
}
