//! Turns the responses to a session's requests into frames. `respond` calls this.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashMap;

use super::Session;
use super::operations::POP_BIT;
use super::registrations::REGISTRATION_BIT;
use super::subscriptions::PopOutcome;
use crate::core::{Delivery, Response};
use crate::request::respond::UnsentDelivery;
use queen_api::ApiError;
use queen_ephemeral::api::session::Echo;
use queen_ephemeral::api::session::encode::{self, Batch};
use queen_ephemeral::api::{NO_RESPONSE, Response as EphemeralResponse, parts};
use queen_http::response_head_len;
use queen_net::{ConnectionBudget, ConnectionCharge};
use queen_runtime::{self as runtime, Notify};
use queen_types::TenantId;

/// With this much unsent output, or more than the response budget allows, messages that arrive for a
/// subscription are requeued. Pops are no longer renewed before that, but each of a session's
/// subscriptions may have one running.
const REQUEUE_ABOVE_BYTES: usize = 16 << 20;

/// The same for a subscriber. It is higher, because its messages are lost instead of requeued.
const DROP_ABOVE_BYTES: usize = 64 << 20;

/// The response to a request of a session.
pub(super) enum Finished<'a> {
    Local(Response<'a>),
    /// Already encoded as JSON, usually by another broker.
    Encoded {
        status: u16,
        body: Bytes,
        delivery: Option<UnsentDelivery>,
    },
}

impl Finished<'_> {
    pub(super) fn from_http(http: &Bytes, delivery: Option<UnsentDelivery>) -> Finished<'static> {
        // An interrupted pop is like one that found no messages.
        let code = if http == NO_RESPONSE { b"200" } else { parts::status(http) };
        let status = str::from_utf8(code).ok().and_then(|code| code.parse().ok()).unwrap_or(502);
        Finished::Encoded { status, body: http.slice(response_head_len(http)..), delivery }
    }

    fn from_error(err: &ApiError) -> Finished<'static> {
        let mut body = BytesMut::new();
        err.write_embedded(&mut body);
        Finished::Encoded { status: err.status(), body: body.freeze(), delivery: None }
    }

    pub(super) fn into_delivery(self) -> Option<UnsentDelivery> {
        match self {
            Finished::Local(response) => response.into_delivery().map(UnsentDelivery::from),
            Finished::Encoded { delivery, .. } => delivery,
        }
    }

    /// Summarizes the response to a successful pop.
    fn batch(&self) -> Batch {
        match self {
            Finished::Local(Response::Ephemeral(EphemeralResponse::Popped(popped))) => {
                Batch::of(popped)
            }
            Finished::Local(_) => Batch::default(),
            Finished::Encoded { body, .. } => Batch::of_forwarded(body).unwrap_or_default(),
        }
    }

    fn into_owned(self) -> Finished<'static> {
        match self {
            Finished::Local(response) => Finished::Local(response.into_owned()),
            Finished::Encoded { status, body, delivery } => {
                Finished::Encoded { status, body, delivery }
            }
        }
    }

    /// Encodes a local error, so that callers handle errors in one form.
    fn encode_error(self) -> Self {
        match self {
            Finished::Local(Response::Error(err)) => Finished::from_error(&err),
            Finished::Local(Response::Ephemeral(EphemeralResponse::Rejected(err))) => {
                Finished::from_error(&err.into())
            }
            finished => finished,
        }
    }
}

/// The pushes and acks of a session that wait for another core or broker.
pub(super) struct PendingOperations {
    /// By request number.
    waiting: RefCell<HashMap<u64, PendingOperation>>,
    last_number: Cell<u64>,
    /// The response to the last operation, if it arrived while that was being started.
    early: Cell<Option<Box<Finished<'static>>>>,
    /// The number of operations that wait for a core of this broker.
    local: Cell<usize>,
    local_finished: Notify,
    /// The sum of the operations' `bytes`.
    charge: ConnectionCharge,
}

struct PendingOperation {
    echo: Echo<'static>,
    is_local: bool,
    /// Its estimated memory, including the result.
    bytes: usize,
}

impl PendingOperations {
    pub(super) fn new(budget: &ConnectionBudget) -> PendingOperations {
        PendingOperations {
            waiting: RefCell::default(),
            last_number: Cell::new(0),
            early: Cell::new(None),
            local: Cell::new(0),
            local_finished: Notify::new(),
            charge: budget.charge(None, 0),
        }
    }

    pub(super) fn set_tenant(&self, tenant: TenantId) {
        self.charge.set_tenant(tenant);
    }

    /// Returns the request number of a new operation. It is registered only if it has to wait, since
    /// that allocates.
    pub(super) fn begin(&self) -> u64 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }

    pub(super) fn take_early(&self) -> Option<Box<Finished<'static>>> {
        self.early.take()
    }

    /// Registers an operation. [`Self::wait_for_local`] counts it if `is_local`.
    pub(super) fn insert(&self, number: u64, echo: &Echo<'_>, is_local: bool, bytes: usize) {
        self.local.update(|count| count + usize::from(is_local));
        self.charge.set(self.charge.bytes() + bytes);
        let operation = PendingOperation { echo: echo.clone().into_owned(), is_local, bytes };
        self.waiting.borrow_mut().insert(number, operation);
    }

    /// Waits until at most `count` operations wait for this broker's cores. Those for other brokers
    /// do not count, or a frozen one would hold up the whole session. Its link limits them instead.
    pub(super) async fn wait_for_local(&self, count: usize) {
        while self.local.get() > count {
            self.local_finished.notified().await;
        }
    }

    /// Forgets all operations. They still run.
    pub(super) fn clear(&self) {
        self.waiting.take();
        self.charge.set(0);
        self.local.set(0);
        self.local_finished.notify();
    }

    fn remove(&self, number: u64) -> Option<Echo<'static>> {
        let operation = self.waiting.borrow_mut().remove(&number)?;
        self.charge.set(self.charge.bytes() - operation.bytes);
        if operation.is_local {
            self.local.update(|count| count - 1);
            self.local_finished.notify();
        }
        Some(operation.echo)
    }
}

impl Session {
    /// Sends the frames for the response to request `number`. Returns its messages if they must be
    /// requeued.
    pub(super) fn complete(
        self: &Rc<Self>,
        number: u64,
        finished: Finished<'_>,
    ) -> Option<UnsentDelivery> {
        if self.socket.is_closing() {
            return finished.into_delivery();
        }
        if number & POP_BIT != 0 {
            return self.complete_pop(number & !POP_BIT, finished);
        }
        if number & REGISTRATION_BIT != 0 {
            self.registrations.borrow_mut().lapse(number);
        } else if let Finished::Local(Response::Replies(payloads)) = &finished {
            self.send_replies(payloads);
        } else if let Finished::Local(Response::CallFailed(failure)) = &finished {
            self.send_failure(&Echo::from(&**failure), &failure.error.clone().into());
        } else if let Some(echo) = self.pending.remove(number) {
            self.send_result(&echo, &finished);
        } else {
            self.pending.early.set(Some(Box::new(finished.into_owned())));
        }
        None
    }

    pub(super) fn send_success(&self, echo: &Echo<'_>) {
        if echo.wants_success {
            self.socket.respond(|out| encode::success(echo, out));
        }
    }

    pub(super) fn send_failure(&self, echo: &Echo<'_>, err: &ApiError) {
        self.counters().errors.increment(err.status());
        self.socket.respond(|out| encode::failure(echo, err, out));
    }

    #[inline]
    pub(super) fn send_result(&self, echo: &Echo<'_>, finished: &Finished<'_>) {
        let socket = &self.socket;
        match finished {
            Finished::Local(Response::Error(err)) => self.send_failure(echo, err),
            Finished::Local(Response::Ephemeral(EphemeralResponse::Rejected(err))) => {
                self.send_failure(echo, &err.clone().into());
            }
            Finished::Local(Response::Ephemeral(response)) if echo.wants_success => {
                socket.respond(|out| encode::response(echo, response, out));
            }
            Finished::Encoded { status, body, .. } if echo.wants_success || *status >= 400 => {
                self.counters().errors.increment(*status);
                socket.respond(|out| encode::result(echo, *status, out, |out| out.put_slice(body)));
            }
            _ => {}
        }
    }

    /// Updates the count that limits the replies to the session's address.
    pub(super) fn publish_unsent_bytes(&self) {
        self.unsent_bytes.store(self.socket.unsent_bytes(), Ordering::Relaxed);
    }

    fn send_replies(&self, payloads: &[Bytes]) {
        for payload in payloads {
            self.socket.send(|out, shared| {
                encode::reply(payload, out, |out, payload| shared.put(out, payload));
                None
            });
        }
        self.publish_unsent_bytes();
    }

    fn complete_pop(self: &Rc<Self>, id: u64, finished: Finished<'_>) -> Option<UnsentDelivery> {
        let mut error = None;
        let mut undelivered = None;
        let outcome = match finished.encode_error() {
            Finished::Encoded { status, body, .. } if status >= 400 => {
                error = Some((status, body));
                match status {
                    429 => PopOutcome::Overloaded,
                    500.. => PopOutcome::Unavailable,
                    _ => PopOutcome::Failed,
                }
            }
            finished if self.is_too_far_behind_for(&finished) => {
                undelivered = finished.into_delivery();
                PopOutcome::Requeued
            }
            finished => PopOutcome::Delivered(self.send_batch(id, finished)),
        };
        let follow_up = self.subscriptions.borrow_mut().finish_pop(id, outcome, runtime::now());
        if follow_up.opening.is_some() || follow_up.closing.is_some() || follow_up.has_ended {
            self.update_registration(id);
        }
        match (follow_up.opening, error) {
            (Some(echo), None) => self.send_success(&echo),
            (Some(echo), Some((status, body))) => {
                self.send_result(&echo, &Finished::Encoded { status, body, delivery: None });
            }
            (None, Some((status, body))) if follow_up.has_ended => {
                self.counters().errors.increment(status);
                self.socket.respond(|out| encode::ended(id, status, &body, out));
            }
            (None, _) => {}
        }
        if let Some(echo) = follow_up.closing {
            self.send_success(&echo);
        }
        if let Some(delay_ms) = follow_up.retry_in_ms {
            runtime::spawn(Rc::clone(self).retry_after(Duration::from_millis(delay_ms)));
        }
        self.socket.output.notify();
        undelivered
    }

    #[inline]
    fn is_too_far_behind_for(&self, finished: &Finished<'_>) -> bool {
        self.socket.is_backlogged(REQUEUE_ABOVE_BYTES) && {
            let must_drop =
                self.socket.unsent_bytes() > DROP_ABOVE_BYTES || self.socket.is_overdrawn();
            let batch = finished.batch();
            batch.count > 0 && (batch.position.is_none() || must_drop)
        }
    }

    /// Sends the gap and the messages of a successful pop, if it has any.
    fn send_batch(&self, id: u64, finished: Finished<'_>) -> Batch {
        let batch = finished.batch();
        if batch.has_gap {
            self.socket.send(|out, _| {
                encode::gap(id, out);
                None
            });
        }
        if batch.count == 0 {
            return batch;
        }
        self.socket.send(|out, shared| {
            encode::begin_messages(id, out);
            match finished {
                Finished::Local(Response::Ephemeral(EphemeralResponse::Popped(popped))) => {
                    let put_payload =
                        |out: &mut BytesMut, payload: &Bytes| shared.put(out, payload);
                    encode::end_messages(&popped, runtime::now(), out, put_payload);
                    Some(Delivery::Ephemeral(popped).into())
                }
                Finished::Encoded { body, delivery, .. } => {
                    shared.put(out, &encode::forwarded_end(&body));
                    delivery
                }
                Finished::Local(_) => unreachable!("only a pop has messages"),
            }
        });
        batch
    }

    async fn retry_after(self: Rc<Self>, delay: Duration) {
        runtime::sleep(delay).await;
        self.repeat_lapsed_registrations();
        self.subscriptions.borrow_mut().retry_delayed();
        self.socket.output.notify();
    }
}
