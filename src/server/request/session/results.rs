//! Turns the responses to a session's requests into frames. `respond` calls this.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use hashbrown::HashMap;

use super::Session;
use super::operations::POP_BIT;
use super::registrations::REGISTRATION_BIT;
use super::subscriptions::PopOutcome;
use crate::core::Response;
use queen_api::{ApiError, Failure};
use queen_ephemeral::api::Response as EphemeralResponse;
use queen_ephemeral::api::session::control;
use queen_ephemeral::api::session::subscriptions::{self as frames, Batch};
use queen_http::EncodedResponse;
use queen_net::{ConnectionBudget, ConnectionCharge};
use queen_runtime::{self as runtime, Notify};
use queen_types::{TenantId, limits};

/// The response to a request of a session.
pub(super) enum Finished<'a> {
    Local(Response<'a>),
    /// Already encoded as JSON, usually by another broker.
    Encoded {
        status: u16,
        body: Bytes,
    },
}

impl Finished<'_> {
    pub(super) fn from_http(http: &EncodedResponse) -> Finished<'static> {
        // An interrupted pop is like one that found no messages.
        let status = if http.is_nothing() { 200 } else { http.status() };
        Finished::Encoded { status, body: http.body() }
    }

    fn from_error(err: &ApiError) -> Finished<'static> {
        let mut body = BytesMut::new();
        err.write_embedded(&mut body);
        Finished::Encoded { status: err.status(), body: body.freeze() }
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
            Finished::Encoded { status, body } => Finished::Encoded { status, body },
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
    echo: Option<u32>,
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
    pub(super) fn insert(&self, number: u64, echo: Option<u32>, is_local: bool, bytes: usize) {
        self.local.update(|count| count + usize::from(is_local));
        self.charge.set(self.charge.bytes() + bytes);
        let operation = PendingOperation { echo, is_local, bytes };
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

    fn remove(&self, number: u64) -> Option<Option<u32>> {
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
    /// Sends the frames for the response to request `number`.
    pub(super) fn complete(self: &Rc<Self>, number: u64, finished: Finished<'_>) {
        if self.socket.is_closing() {
            return;
        }
        if number & POP_BIT != 0 {
            self.complete_pop(number & !POP_BIT, finished);
        } else if number & REGISTRATION_BIT != 0 {
            self.registrations.borrow_mut().lapse(number);
        } else if let Some(echo) = self.pending.remove(number) {
            self.send_result(echo, &finished);
        } else {
            self.pending.early.set(Some(Box::new(finished.into_owned())));
        }
    }

    pub(super) fn send_success(&self, id: Option<u32>) {
        if let Some(id) = id {
            self.socket.respond(|out| control::success(id, out));
        }
    }

    pub(super) fn send_failure(&self, id: Option<u32>, failure: &Failure) {
        self.counters().errors.increment(failure.status);
        self.socket.respond(|out| control::failure(id, failure, out));
    }

    pub(super) fn send_result(&self, id: Option<u32>, finished: &Finished<'_>) {
        match (finished, id) {
            (Finished::Local(Response::Error(err)), _) => {
                self.send_failure(id, &err.clone().into())
            }
            (Finished::Local(Response::Ephemeral(EphemeralResponse::Rejected(err))), _) => {
                self.send_failure(id, &err.clone().into());
            }
            (Finished::Local(Response::Ephemeral(response)), Some(id)) => {
                self.socket.respond(|out| frames::response(id, response, out));
            }
            (Finished::Encoded { status, body }, _) if id.is_some() || *status >= 400 => {
                self.counters().errors.increment(*status);
                self.socket
                    .respond(|out| control::result(id, *status, out, |out| out.put_slice(body)));
            }
            _ => {}
        }
    }

    fn complete_pop(self: &Rc<Self>, id: u64, finished: Finished<'_>) {
        let mut error = None;
        let outcome = match finished.encode_error() {
            Finished::Encoded { status, body } if status >= 400 => {
                error = Some((status, body));
                match status {
                    429 => PopOutcome::Overloaded,
                    500.. => PopOutcome::Unavailable,
                    _ => PopOutcome::Failed,
                }
            }
            finished if self.is_too_far_behind_for(&finished) => PopOutcome::Requeued,
            finished => PopOutcome::Delivered(self.send_batch(id as u32, finished)),
        };
        let follow_up = self.subscriptions.borrow_mut().finish_pop(id, outcome, runtime::now());
        if follow_up.opening.is_some() || follow_up.closing.is_some() || follow_up.has_ended {
            self.update_registration(id);
        }
        match (follow_up.opening, error) {
            (Some(echo), None) => self.send_success(echo),
            (Some(echo), Some((status, body))) => {
                self.send_result(echo, &Finished::Encoded { status, body })
            }
            (None, Some((status, body))) if follow_up.has_ended => {
                self.counters().errors.increment(status);
                self.socket.respond(|out| {
                    control::ended(id as u32, status, out, |out| out.put_slice(&body))
                });
            }
            (None, _) => {}
        }
        self.send_success(follow_up.closing.flatten());
        if let Some(delay_ms) = follow_up.retry_in_ms {
            runtime::spawn(Rc::clone(self).retry_after(Duration::from_millis(delay_ms)));
        }
        self.socket.output.notify();
    }

    fn is_too_far_behind_for(&self, finished: &Finished<'_>) -> bool {
        !self.socket.can_hold(0, limits::SESSION_UNSENT_BYTES_MAX) && finished.batch().count > 0
    }

    /// Sends the gap and the messages of a successful pop, if it has any.
    fn send_batch(&self, id: u32, finished: Finished<'_>) -> Batch {
        let batch = finished.batch();
        if batch.has_gap {
            self.socket.send(|out| frames::gap(id, out));
        }
        if batch.count == 0 {
            return batch;
        }
        self.socket.send(|out| {
            frames::begin_messages(id, out);
            match finished {
                Finished::Local(Response::Ephemeral(EphemeralResponse::Popped(popped))) => {
                    frames::end_messages(&popped, out);
                }
                Finished::Encoded { body, .. } => out.put_slice(frames::forwarded_end(&body)),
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
