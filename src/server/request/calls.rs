//! The calls of `POST /api/v1/ephemeral/request` (docs/request-reply.md).
//!
//! ```text
//! handler -> CallTask -> execute or forwarding -> respond -> Calls -> CallTask -> respond
//! ```
//!
//! Each call has a task and a reply address. The task pushes the request, repeats the push while it
//! is known not to have been executed, and responds with the first valid reply. To its connection,
//! a call is a parked request.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;
use serde_json::Value;
use uuid::Uuid;

use super::execute::Execution;
use super::forwarding::RelayRequest;
use super::handler::RequestHandler;
use super::offload::INLINE_BODY_BYTES_MAX;
use super::respond::CANONICAL_STYLE;
use crate::core::{Outcome, Recipient, Response};
use crate::routing::router::Call;
use queen_api::{ApiError, ErrorKind};
use queen_ephemeral::api::request::{self, NewCall};
use queen_ephemeral::api::{Response as EphemeralResponse, parts};
use queen_ephemeral::types::{Command, Push};
use queen_http::response_head_len;
use queen_net::Connections;
use queen_runtime::{self as runtime, Notify};
use queen_types::{
    Charge, DEADLINE_RESOLUTION_MS, MonoTime, RequestError, RequestId, TenantId, limits,
};

/// Set in the request number of a call's push and of its replies. The id is otherwise that of the
/// client's request, so peer links order the push like any other from that connection.
const CALL_BIT: u64 = 1 << 63;

/// Estimated memory of a call's task, inbox and reply address.
const CALL_BYTES: usize = 2_048;

const BACKOFF_MS_MIN: u64 = 4;
const BACKOFF_MS_MAX: u64 = 128;

/// A stopping broker accepts a call only if it has this much time left for it. Load balancers keep
/// sending requests until its health check has failed.
const TIME_LEFT_MS_MIN: u64 = limits::DRAIN_SESSION_MS / 2;

/// The waiting calls of one core.
#[derive(Default)]
pub(crate) struct Calls {
    /// By the id of the client's request.
    waiting: RefCell<HashMap<RequestId, Rc<Inbox>>>,
    /// When all calls end, once the broker is stopping.
    stop_deadline: Cell<Option<MonoTime>>,
}

/// The input of a call's task.
#[derive(Default)]
struct Inbox {
    events: RefCell<VecDeque<Event>>,
    is_cancelled: Cell<bool>,
    is_from_before_stop: Cell<bool>,
    changed: Notify,
}

enum Event {
    /// Messages to the reply address, and their share of the response budget.
    Messages(Vec<Bytes>, Charge),
    /// The HTTP response for a rejected push, or for a stored request that has failed.
    Failed(Bytes),
}

impl Calls {
    /// Whether a response with `Origin::Connection` is for a call's task instead of the client.
    #[inline]
    pub(super) fn is_recipient(request_id: RequestId) -> bool {
        request_id.request & CALL_BIT != 0
    }

    #[inline(never)]
    pub(super) fn start(
        &self,
        handler: &RequestHandler,
        request_id: RequestId,
        tenant: TenantId,
        call: NewCall,
    ) -> Result<(), RequestError> {
        let overhead = handler.with_core(|core, _| core.charge_waiting(tenant, CALL_BYTES))?;
        let inbox = Rc::new(Inbox::default());
        self.waiting.borrow_mut().insert(request_id, Rc::clone(&inbox));
        let address = handler.event_loop.core().reply_address(Uuid::new_v4().as_u128());
        let id = format!("\"{}\"", Uuid::new_v4().simple());
        let timeout_ms = call.timeout_ms;
        let push = call.into_push(&id, address);
        let budgets = handler.connections.budgets();
        let charge = budgets.requests.for_tenant(tenant).charge(total_bytes(&push.payloads));
        let task = CallTask {
            connections: handler.connections.clone(),
            request_id,
            tenant,
            id: id.into(),
            push,
            timeout_ms,
            timeout_at: runtime::now().after_ms(timeout_ms),
            inbox,
            unread_bytes: Arc::default(),
        };
        let recipient = Recipient {
            tenant,
            request_id: task.push_id(),
            unsent_bytes: Arc::clone(&task.unread_bytes),
            budget: budgets.responses.clone(),
        };
        handler.with_core(|core, _| core.reply_addresses.open(address, recipient));
        runtime::spawn(async move {
            task.run().await;
            let handler = task.handler();
            handler.calls.waiting.borrow_mut().remove(&request_id);
            handler.with_core(|core, _| core.reply_addresses.close(address));
            drop(charge);
            drop(overhead);
        });
        Ok(())
    }

    /// Passes the result of a push, a reply or a late failure to its call, unless that has ended.
    #[inline(never)]
    pub(super) fn send(
        &self,
        handler: &RequestHandler,
        push_id: RequestId,
        response: Response<'_>,
    ) {
        let event = match response {
            Response::Replies(messages) => {
                let budget = handler.responder().budget(push_id);
                let charge = budget.charge(total_bytes(&messages));
                Event::Messages(messages, charge)
            }
            Response::CallFailed(failure) => Event::Failed(encode(&failure.error.into())),
            Response::Ephemeral(EphemeralResponse::Rejected(err)) => {
                Event::Failed(encode(&err.into()))
            }
            Response::Error(err) => Event::Failed(encode(&err)),
            _ => return,
        };
        self.add_event(push_id, event);
    }

    /// Like [`Self::send`], for the HTTP response to a forwarded push.
    #[inline(never)]
    pub(super) fn send_encoded(&self, push_id: RequestId, http: Bytes) {
        if parts::status(&http) != b"201" {
            self.add_event(push_id, Event::Failed(http));
        }
    }

    /// Ends the call of a client that has disconnected. A stored request stays in its queue.
    pub(super) fn cancel(&self, request_id: RequestId) {
        if let Some(inbox) = self.waiting.borrow().get(&request_id) {
            inbox.is_cancelled.set(true);
            inbox.changed.notify();
        }
    }

    /// Limits how long calls may still wait, for shutdown.
    pub(crate) fn stop(&self) {
        self.stop_deadline.set(Some(runtime::now().after_ms(limits::DRAIN_SESSION_MS)));
        for inbox in self.waiting.borrow().values() {
            inbox.is_from_before_stop.set(true);
            inbox.changed.notify();
        }
    }

    /// Whether a call that was waiting at [`Self::stop`] still is.
    pub(crate) fn has_calls_from_before_stop(&self) -> bool {
        self.waiting.borrow().values().any(|inbox| inbox.is_from_before_stop.get())
    }

    /// Whether shutdown leaves too little time for another call.
    pub(super) fn is_closed(&self) -> bool {
        self.stop_deadline.get().is_some_and(|end| end < runtime::now().after_ms(TIME_LEFT_MS_MIN))
    }

    fn add_event(&self, push_id: RequestId, event: Event) {
        let request_id = RequestId { request: push_id.request & !CALL_BIT, ..push_id };
        if let Some(inbox) = self.waiting.borrow().get(&request_id) {
            inbox.events.borrow_mut().push_back(event);
            inbox.changed.notify();
        }
    }
}

impl Inbox {
    /// Waits until there is an event, the call is cancelled or stopped, or `deadline` has passed.
    async fn wait_until(&self, deadline: MonoTime) {
        let mut sleep = pin!(runtime::sleep_until(deadline));
        poll_fn(|context| {
            if self.changed.poll_notified(context).is_ready() || !self.events.borrow().is_empty() {
                return Poll::Ready(());
            }
            sleep.as_mut().poll(context)
        })
        .await;
    }
}

/// The state of one call that only its task uses.
struct CallTask {
    connections: Connections<RequestHandler>,
    /// The id of the client's request.
    request_id: RequestId,
    tenant: TenantId,
    /// The call id, as a JSON string.
    id: Arc<str>,
    /// Kept, and charged to the request budget, in case it must be repeated.
    push: Push<'static>,
    timeout_ms: u64,
    timeout_at: MonoTime,
    inbox: Rc<Inbox>,
    /// The size of the messages in `inbox`, which the reply address limits.
    unread_bytes: Arc<AtomicUsize>,
}

impl CallTask {
    fn handler(&self) -> &RequestHandler {
        self.connections.service()
    }

    fn push_id(&self) -> RequestId {
        RequestId { request: self.request_id.request | CALL_BIT, ..self.request_id }
    }

    fn deadline(&self) -> MonoTime {
        self.timeout_at.min(self.handler().calls.stop_deadline.get().unwrap_or(MonoTime::NEVER))
    }

    async fn run(&self) {
        let handler = self.handler();
        let mut backoff_ms = BACKOFF_MS_MIN;
        while !self.inbox.is_cancelled.get() {
            self.submit().await;
            let response = self.wait_for_response().await;
            // A reply or a late failure can overtake the result of the push.
            handler.cancel_relay(self.push_id());
            let Some(http) = response else {
                return;
            };
            let retry_at = runtime::now().after_ms(backoff_ms);
            let has_no_owner = handler.connections.is_stopping()
                && handler.registry.placement().peers().next().is_none();
            // Unlike a timeout, the last error tells the client that no handler has run.
            if !is_transient(&http) || has_no_owner || retry_at >= self.deadline() {
                return handler.responder().send_encoded(self.request_id, http, None);
            }
            runtime::sleep_until(retry_at).await;
            backoff_ms = BACKOFF_MS_MAX.min(backoff_ms * 2);
            // These belong to the previous attempt.
            self.inbox.events.borrow_mut().clear();
            self.unread_bytes.store(0, Ordering::Relaxed);
        }
    }

    /// Starts the push on the broker that owns the queue. A failure arrives in the inbox.
    async fn submit(&self) {
        let handler = self.handler();
        let tenant = self.tenant;
        let request_id = self.push_id();
        if let Err(err) = handler.registry.admits(tenant) {
            return handler.calls.send(handler, request_id, Response::Error(err.into()));
        }
        let remaining_ms = self.timeout_at.since(runtime::now()).as_millis() as u64;
        // Expiry times are rounded down, and the request must not expire before the call.
        let ttl_ms = remaining_ms + DEADLINE_RESOLUTION_MS;
        let push = Push { ttls_ms: vec![Some(ttl_ms)], ..self.push.clone() };
        let call = Call::Ephemeral(Command::Push(push));
        if handler.may_relay() && handler.needs_relay(tenant, &call, request_id) {
            let bytes = total_bytes(&self.push.payloads);
            let relayed =
                self.run_job(bytes, move || RelayRequest::for_session(tenant, call)).await;
            if !self.inbox.is_cancelled.get() {
                handler.relay(tenant, relayed, request_id);
            }
        } else if let Outcome::Ready(result) =
            (Execution { handler, request_id, tenant }).start(call)
        {
            handler.calls.send(handler, request_id, result);
        }
    }

    /// Returns the HTTP response that ends this attempt, or `None` if the client has disconnected.
    async fn wait_for_response(&self) -> Option<Bytes> {
        while !self.inbox.is_cancelled.get() {
            let event = self.inbox.events.borrow_mut().pop_front();
            let response = match event {
                Some(Event::Failed(http)) => Some(http),
                Some(Event::Messages(messages, _charge)) => self.find_reply(messages).await,
                None => None,
            };
            if response.is_some() {
                return response;
            }
            if runtime::now() >= self.deadline() {
                return Some(encode(&self.deadline_error()));
            }
            self.inbox.wait_until(self.deadline()).await;
        }
        None
    }

    /// Returns the HTTP response for the first valid reply among `messages`.
    async fn find_reply(&self, messages: Vec<Bytes>) -> Option<Bytes> {
        let bytes = total_bytes(&messages);
        let id = Arc::clone(&self.id);
        let find = move || {
            messages.iter().find_map(|message| request::response_for(message, &id, CANONICAL_STYLE))
        };
        let response = self.run_job(bytes, find).await;
        self.unread_bytes.fetch_sub(bytes, Ordering::Relaxed);
        response
    }

    /// Runs a job that reads or copies `bytes`, on an offload thread if they are many.
    async fn run_job<T: Send + 'static>(
        &self,
        bytes: usize,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if bytes <= INLINE_BODY_BYTES_MAX {
            return job();
        }
        Box::pin(self.handler().offload.for_bytes(bytes).run(Some(self.tenant), job)).await
    }

    fn deadline_error(&self) -> ApiError {
        if self.deadline() < self.timeout_at {
            return ApiError::new(
                ErrorKind::Http { status: 503, code: "outcome_unknown" },
                "the broker stopped before the reply arrived; the handler may have run",
            );
        }
        ApiError::new(
            ErrorKind::Http { status: 504, code: "timeout" },
            format!(
                "no reply within {} ms; the handler may have run; check the responders, or raise \
                 the timeout",
                self.timeout_ms
            ),
        )
    }
}

fn total_bytes(messages: &[Bytes]) -> usize {
    messages.iter().map(Bytes::len).sum()
}

fn encode(err: &ApiError) -> Bytes {
    let mut out = BytesMut::new();
    err.write(CANONICAL_STYLE, &mut out);
    out.freeze()
}

/// Whether a response says that no consumer has received the request, for a reason that passes
/// without action from the client or the operator.
fn is_transient(http: &[u8]) -> bool {
    if !matches!(parts::status(http), b"429" | b"503") {
        return false;
    }
    let error: Value = serde_json::from_slice(&http[response_head_len(http)..]).unwrap_or_default();
    match error["code"].as_str() {
        Some("owner_moved" | "overloaded") => true,
        Some("ephemeral_forward_failed") => error["reason"] == "not_executed",
        _ => false,
    }
}
