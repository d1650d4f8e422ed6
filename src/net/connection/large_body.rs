//! Handles request bodies that are received outside the connection's read buffer: reserves their
//! memory in the request budget, collects their bytes and passes them to the service. The
//! connection's loop calls this until the body is complete, and then continues with the next
//! request.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::{ConnectionTask, Disconnected, Dispatch, order, parse_again};
use crate::body::PendingBody;
use crate::{Body, HttpService};
use queen_http::{FieldSlots, Head, ParseError, ResponseStyle};
use queen_runtime::{self as runtime, PeerState};
use queen_types::BufferCharge;
use queen_types::limits::HALF_CLOSE_GRACE_MS;

/// Longest interval between checks of a full request budget. It is polled because other cores can
/// free space in it.
const BUDGET_POLL_MS_MAX: u64 = 64;

/// Interval between checks for a client that has left while its request waits to be decoded. The
/// socket is not read meanwhile.
const PEER_POLL_MS: u64 = 100;

const REQUEST_BUDGET_FULL: ParseError = ParseError {
    status: 429,
    code: "overloaded",
    text: "too many large transfers are in progress (QUEEN_REQUEST_BUFFER_BYTES); retry shortly",
};

impl<S: HttpService> ConnectionTask<S> {
    pub(super) fn bytes_to_admit(&self) -> Option<usize> {
        self.body.as_ref()?.bytes_to_admit()
    }

    /// Reserves `bytes` of the request budget for the pending body, waiting if the budget is full,
    /// or rejects the request. The socket is not read meanwhile, so TCP slows the client down.
    pub(super) async fn admit_body(&mut self, bytes: usize) -> Result<(), Disconnected> {
        let core = Rc::clone(&self.core);
        let mut body = self.body.take().expect("a body is pending");
        let (style, tenant, must_wait) = {
            let mut slots = core.slots.borrow_mut();
            let head = parse_again(&body.head, &mut slots);
            if self.handle.outbox.borrow().is_sealed() || self.rejected_before_body(&head, true) {
                return Ok(());
            }
            let must_wait = order::must_wait(core.service(), &self.handle, &head);
            (ResponseStyle::of(&head), core.service().tenant(&head), must_wait)
        };
        let requests = core.budgets.requests.for_tenant(tenant);
        let responses = core.budgets.responses.for_tenant(tenant);
        let grace_ms = core.settings.head_timeout_ms;
        let mut deadline = runtime::now().after_ms(grace_ms);
        let mut interval_ms = 1;
        while !self.handle.outbox.borrow().is_sealed() {
            let now = runtime::now();
            // A body behind a long poll could keep its memory for minutes.
            let is_behind = must_wait && self.handle.outbox.borrow().has_pending();
            if is_behind {
                deadline = now.after_ms(grace_ms);
            }
            let is_allowed = !is_behind || requests.has_spare_room_for(bytes);
            // Check the response budget too: the response to a write, such as a push, grows with
            // its body and cannot be refused once the write has been executed.
            if is_allowed && !responses.is_overdrawn() && body.try_admit(bytes, &requests) {
                self.body_pace = None;
                self.body = Some(body);
                break;
            }
            if now >= deadline || core.is_stopping() {
                self.reject(&REQUEST_BUDGET_FULL, style);
                break;
            }
            self.check_hangup()?;
            self.wait_for(runtime::sleep_until(now.after_ms(interval_ms))).await;
            interval_ms = BUDGET_POLL_MS_MAX.min(interval_ms * 2);
            self.flush().await?;
        }
        Ok(())
    }

    /// Feeds input to the pending body and dispatches the request once the body is complete.
    pub(super) fn continue_body(&mut self, slots: &mut FieldSlots) -> Dispatch {
        let Some(mut pending) = self.body.take() else {
            return Dispatch::Incomplete;
        };
        match pending.feed(&mut self.input) {
            Err(err) => return self.reject(&err, ResponseStyle::CLOSING),
            Ok(false) => {
                self.body = Some(pending);
                return Dispatch::Incomplete;
            }
            Ok(true) => self.continue_due = false,
        }
        let head = parse_again(&pending.head, slots);
        if self.order.hold(self.core.service(), &self.handle, &head) {
            self.body = Some(pending);
            return Dispatch::Progress;
        }
        self.largest_request_bytes = self.largest_request_bytes.max(pending.unbudgeted_bytes());
        if self.core.service().is_expensive(&head, pending.bytes()) {
            self.undecoded = Some(pending);
            return Dispatch::Incomplete;
        }
        let (head, body, charge) = pending.into_parts();
        self.call_charged(&parse_again(&head, slots), body, charge, None);
        Dispatch::Progress
    }

    /// Has the service decode an expensive request without blocking the core, then dispatches it.
    pub(super) async fn decode_and_call(&mut self, pending: Box<PendingBody>) {
        let (head, body, charge) = pending.into_parts();
        let decoded = self.wait_for(self.decode(head.clone(), body.clone())).await;
        self.head_started_at = None;
        self.body_pace = None;
        if !self.handle.outbox.borrow().is_sealed() {
            self.call_charged(
                &parse_again(&head, &mut self.core.slots.borrow_mut()),
                body,
                charge,
                decoded,
            );
            self.core.service().after_dispatch();
        }
    }

    async fn decode(&self, head: Vec<u8>, body: Bytes) -> Option<S::Decoded> {
        let has_left = Arc::new(AtomicBool::new(false));
        let service = self.core.service();
        let mut decoded = pin!(service.decode(head, body, Arc::clone(&has_left)));
        let mut watch = pin!(async {
            self.wait_until_client_leaves().await;
            has_left.store(true, Ordering::Relaxed);
            std::future::pending::<()>().await;
        });
        poll_fn(|context| {
            let _ = watch.as_mut().poll(context);
            decoded.as_mut().poll(context)
        })
        .await
    }

    async fn wait_until_client_leaves(&self) {
        let mut deadline = None;
        loop {
            let now = runtime::now();
            match self.handle.stream.peer_state() {
                PeerState::Open => {}
                // A Unix socket reports an orderly close in the same way.
                PeerState::Disconnected if !self.handle.stream.is_unix() => return,
                PeerState::HalfClosed | PeerState::Disconnected => {
                    deadline.get_or_insert(now.after_ms(HALF_CLOSE_GRACE_MS));
                }
            }
            if deadline.is_some_and(|deadline| deadline <= now) {
                return;
            }
            runtime::sleep_until(now.after_ms(PEER_POLL_MS)).await;
        }
    }

    /// Dispatches a request. If another thread serves it, its body stays charged to the
    /// budget until the response.
    fn call_charged(
        &self,
        head: &Head<'_>,
        body: Bytes,
        charge: BufferCharge,
        decoded: Option<S::Decoded>,
    ) {
        let request = self.handle.outbox.borrow().request_count();
        let request_id = self.handle.request_id(request);
        self.core.body_charges.borrow_mut().insert(request_id, charge);
        self.call(head, Body::Owned(body), decoded, self.input.is_empty());
        if !self.handle.outbox.borrow().is_executing(request) {
            self.core.release_body(request_id);
        }
    }
}
