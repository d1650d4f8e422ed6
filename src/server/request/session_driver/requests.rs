//! Starts the requests of a session, which name a route as HTTP requests do.
//!
//! From its routing on, such a request takes the same path as one of a connection. Its id has
//! [`Origin::Session`](queen_types::Origin::Session), by which `respond` passes it to `responses`.

use bytes::Bytes;

use super::SessionDriver;
use super::pending_requests::{Kind, PendingRequests};
use super::responses::{BACKLOGGED, HttpResponse};
use super::tasks::{charge_frames, must_wait};
use super::unconfirmed::Unconfirmed;
use crate::request::offload::{self, Prepared};
use crate::request::push_run::PendingPushes;
use crate::routing::intent::Intent;
use crate::routing::route::Route;
use queen_api::{ApiError, BodyBytes, Request};
use queen_messaging::api::session::data::{self, Frame};
use queen_messaging::api::session::request::{self, RequestFrame};
use queen_messaging::session::{DUPLICATE_ID, MALFORMED, STOPPING};
use queen_net::websocket::CloseReason;
use queen_net::websocket::decoder::Payload;
use queen_types::{RequestError, RequestId, RequestTag, TenantId};

/// The part of a message that is executed before its responses are sent.
const STEP_FRAMES: usize = 128;
const STEP_BYTES: usize = 64 * 1024;

const TOO_MANY_WAITING: RequestError = RequestError::Overloaded {
    text: "the session has too many waiting pops (65536, or fewer if \
           QUEEN_CONNECTION_BUFFER_BYTES is short); retry shortly",
};

/// The state of one session's requests.
pub(super) struct Requests {
    pub(super) tenant: TenantId,
    /// Changes with each cancellation, so that a late result cannot reach a request with the same id.
    pub(super) generation: u64,
    pub(super) pending: PendingRequests,
    pub(super) unconfirmed: Unconfirmed,
    /// Output has been discarded, so an executed request may have no response.
    pub(super) has_lost_output: bool,
}

/// A request that has been routed and authorized.
pub(super) struct Routed<'a> {
    route: &'static Route,
    request: Request<'a>,
    /// The method and the target, which consecutive requests usually share.
    line: &'a [u8],
    id: u32,
}

/// Why [`SessionDriver::execute_requests`] has returned.
pub(super) enum RequestPause<'a> {
    EndOfStep,
    /// The next request must wait until an earlier one has its response.
    Backpressure,
    /// This one is left to [`SessionDriver::start_expensive`].
    Expensive(Box<Routed<'a>>),
}

impl SessionDriver {
    /// Runs `action` if the session has made a request. It must not send a response or use the core.
    #[inline]
    pub(super) fn with_requests<T>(&self, action: impl FnOnce(&mut Requests) -> T) -> Option<T> {
        self.session.borrow_mut().sink.requests.as_deref_mut().map(action)
    }

    #[inline]
    pub(super) fn requests<T>(&self, action: impl FnOnce(&mut Requests) -> T) -> T {
        self.with_requests(action).expect("created at the first frame")
    }

    pub(super) fn next_generation(&self) -> u64 {
        let generation = &self.handler().sessions.generation;
        generation.update(|last| last + 1);
        generation.get()
    }

    #[cold]
    fn create_requests(&self) -> TenantId {
        let mut session = self.session.borrow_mut();
        let tenant = session.admission().expect("checked by the caller").tenant;
        let mut budget = self.connections.budgets().responses.clone();
        budget.set_tenant(tenant);
        session.sink.requests = Some(Box::new(Requests {
            tenant,
            generation: self.next_generation(),
            pending: PendingRequests::new(tenant, self.connections.connection_budget()),
            unconfirmed: Unconfirmed::new(budget),
            has_lost_output: false,
        }));
        tenant
    }

    /// Executes some of the request frames at the start of `rest`, and advances past them. The session
    /// must be connected.
    #[inline(never)]
    pub(super) fn execute_requests<'a>(
        &'a self,
        rest: &mut &'a [u8],
    ) -> Result<RequestPause<'a>, CloseReason> {
        let tenant = self.with_requests(|it| it.tenant).unwrap_or_else(|| self.create_requests());
        let mut pushes = PendingPushes::new(self.handler(), tenant);
        let pause = self.execute_step(&mut pushes, rest);
        pushes.submit();
        self.handler().flush_if_due();
        pause
    }

    #[inline]
    fn execute_step<'a>(
        &'a self,
        pushes: &mut PendingPushes<'a>,
        rest: &mut &'a [u8],
    ) -> Result<RequestPause<'a>, CloseReason> {
        let rest_bytes_min = rest.len().saturating_sub(STEP_BYTES);
        let mut previous = None;
        for _ in 0..STEP_FRAMES {
            if rest.len() <= rest_bytes_min || !request::is_next(rest) || must_wait(self) {
                break;
            }
            let mut after = *rest;
            let Ok(Frame::Request(frame)) = data::decode(BodyBytes::borrowed(rest), &mut after)
            else {
                return Err(MALFORMED);
            };
            if let RequestFrame::Start { id, .. } = frame
                && !self.admit(id)?
            {
                return Ok(RequestPause::Backpressure);
            }
            *rest = after;
            charge_frames(self, 1);
            match frame {
                RequestFrame::Start { id, line, body } => {
                    let Some(routed) = self.route(&mut previous, id, line, body) else {
                        continue;
                    };
                    if offload::is_expensive(routed.request.raw_path, body) {
                        let routed = previous.take().expect("just routed");
                        return Ok(RequestPause::Expensive(Box::new(routed)));
                    }
                    let registry = &self.handler().registry;
                    let intent = routed.route.decode(&routed.request, |it| registry.admits(it));
                    self.start(pushes, routed, intent);
                }
                RequestFrame::Receipt { id } => {
                    self.requests(|it| it.unconfirmed.remove(&self.socket, id));
                }
                RequestFrame::Cancel { id } => {
                    pushes.submit();
                    self.cancel_request(id);
                    // The core has seen a later time.
                    *pushes = PendingPushes::new(self.handler(), self.requests(|it| it.tenant));
                }
            }
        }
        Ok(RequestPause::EndOfStep)
    }

    /// Returns whether the request `id` may start now.
    #[inline]
    fn admit(&self, id: u32) -> Result<bool, CloseReason> {
        self.requests(|requests| {
            if requests.pending.contains(id) {
                return Err(DUPLICATE_ID);
            }
            requests.unconfirmed.remove(&self.socket, id);
            Ok(!requests.pending.is_full())
        })
    }

    /// Routes a request, or reuses the `previous` result. Returns `None` after sending an error.
    #[inline]
    fn route<'r, 'a>(
        &self,
        previous: &'r mut Option<Routed<'a>>,
        id: u32,
        line: &'a [u8],
        body: &'a [u8],
    ) -> Option<&'r Routed<'a>> {
        let handler = self.handler();
        handler.counters.requests.add(1);
        handler.event_loop.record_body(body);
        if previous.as_ref().is_none_or(|routed| routed.line != line) {
            let (tenant, token) = (self.requests(|it| it.tenant), self.token.borrow());
            match handler.router.route_session(line, tenant, token.as_ref().map(|it| &it.principal))
            {
                Ok((route, request)) => *previous = Some(Routed { route, request, line, id }),
                Err((tag, err)) => {
                    self.reject(id, tag, err);
                    return None;
                }
            }
        }
        let routed = previous.as_mut()?;
        (routed.id, routed.request.body) = (id, BodyBytes::borrowed(body));
        Some(routed)
    }

    #[cold]
    fn reject(&self, id: u32, tag: RequestTag, err: impl Into<ApiError>) {
        if !self.socket.is_closing() {
            HttpResponse::error(err).send(self.handler(), &self.socket, id, tag, false);
        }
    }

    #[inline]
    fn start<'a>(
        &self,
        pushes: &mut PendingPushes<'a>,
        routed: &Routed<'_>,
        intent: Result<Intent<'a>, ApiError>,
    ) {
        let kind = match &intent {
            Err(_) => Kind::Write,
            Ok(_) if routed.route.pops_next() => Kind::NextPop,
            Ok(intent) if intent.has_small_response() => Kind::Write,
            Ok(intent) if intent.is_long_poll() => Kind::LongPoll,
            Ok(intent) if intent.pops() => Kind::Pop,
            Ok(_) => Kind::Read,
        };
        if let Some(request_id) = self.begin(routed, kind) {
            pushes.start(routed.route, &routed.request, intent, request_id);
        }
    }

    /// Makes a request pending. Returns `None` after sending an error.
    #[inline]
    fn begin(
        &self,
        Routed { route, request, line, id }: &Routed<'_>,
        kind: Kind,
    ) -> Option<RequestId> {
        let handler = self.handler();
        let untimed = RequestTag::untimed(route.index());
        if let Err(err) = self.check_load(kind) {
            self.reject(*id, untimed, err);
            return None;
        }
        let tag = if kind.may_wait() { untimed } else { handler.recorder.begin(route.index()) };
        let body_bytes = request.body.text.len();
        let budget = self.connections.budgets().requests.for_tenant(request.tenant);
        let request_id = self.requests(|it| {
            let request_id = RequestId::of_session(handler.core_id, self.slot, it.generation, *id);
            let request_bytes = line.len() + body_bytes;
            let (is_get, charge) = (route.method() == "GET", budget.charge(body_bytes));
            it.pending.insert(request_id, tag, kind, is_get, request_bytes, charge);
            request_id
        });
        if route.is_audited {
            handler.audit.begin(request_id, route, request, self.socket.client_address());
        }
        Some(request_id)
    }

    #[inline]
    fn check_load(&self, kind: Kind) -> Result<(), RequestError> {
        if !self.connections.is_listening() {
            return Err(STOPPING);
        }
        if !kind.may_deliver() {
            return Ok(());
        }
        self.requests(|Requests { pending, unconfirmed, .. }| {
            if kind.may_wait() && !pending.has_room_to_wait(self.socket.allows_pipelining()) {
                return Err(TOO_MANY_WAITING);
            }
            if unconfirmed.is_full() { Err(BACKLOGGED) } else { Ok(()) }
        })
    }

    /// Decodes a request of `message` on an offload thread, and starts it. The later frames wait
    /// meanwhile, which keeps pushes in order.
    pub(super) async fn start_expensive(&self, routed: Routed<'_>, message: &Payload) {
        let (handler, Routed { route, request, .. }) = (self.handler(), &routed);
        let body: Bytes = message.bytes.slice_ref(request.body.text);
        // A stored payload must not keep the memory of other frames.
        let is_shareable = message.is_owned && body.len() >= message.bytes.len() / 8 * 7;
        let prepared = handler.decode_routed_off_core(route, request, body, is_shareable).await;
        self.socket.excuse_silence();
        if self.socket.is_closing() {
            // The client may have been told that it was not executed.
            return;
        }
        let kind = match &prepared {
            Prepared::Leader(for_leader) if for_leader.may_wait() => Kind::LongPoll,
            _ if route.pops_next() => Kind::NextPop,
            _ => Kind::Read,
        };
        match prepared {
            Prepared::Local(intent) => {
                let mut pushes = PendingPushes::new(handler, request.tenant);
                self.start(&mut pushes, &routed, intent);
                pushes.submit();
            }
            Prepared::Owner(relayed) if let Some(request_id) = self.begin(&routed, kind) => {
                let outcome = handler.relay_then_pop(route, request, relayed, request_id);
                outcome.ready().into_iter().for_each(|it| handler.responder().send(request_id, it));
            }
            Prepared::Leader(for_leader) if let Some(request_id) = self.begin(&routed, kind) => {
                handler.forward(request.tenant, for_leader, request_id);
            }
            Prepared::Owner(_) | Prepared::Leader(_) => {}
            Prepared::Report(..) => unreachable!("sessions cannot use the routes of reports"),
        }
        handler.flush_if_due();
    }
}
