//! Starts the ephemeral pushes of a [`Run`]. They share the work of routing and authorization, and
//! consecutive ones to a partition reach its shard as one command. So do those of a session.
//!
//! Several pushes are decoded, then executed, and then answered. The code of one such stage fits the
//! CPU's instruction cache, and that of all three does not. Equal responses are encoded once.
//!
//! Each push is still decoded, checked against its token's scope and charged to the rate limit.

use super::handler::RequestHandler;
use crate::core::{Response, Submission};
use crate::routing::intent::Intent;
use crate::routing::route::Route;
use crate::routing::router::Routed;
use queen_api::{ApiError, BodyBytes, Request};
use queen_ephemeral::api::Response as EphemeralResponse;
use queen_ephemeral::types::{Command, JoinedPushes, Pushed};
use queen_http::Head;
use queen_net::Run;
use queen_runtime as runtime;
use queen_types::{MonoTime, RequestId, TenantId};

/// Bounds how long a push waits for later ones to be decoded.
const STAGE_COMMANDS_MAX: usize = 24;

/// Takes no request if the head is rejected, so that each one gets its error in the usual way.
pub(super) fn start(handler: &RequestHandler, head: &Head<'_>, run: &mut Run<'_, RequestHandler>) {
    let Ok(Routed::Matched(route, mut request)) =
        handler.router.route(head, BodyBytes::borrowed(b""))
    else {
        return;
    };
    let tenant = request.tenant;
    let mut pushes = PendingPushes::new(handler, tenant);
    while let Some((request_id, body)) = run.take(|| handler.recorder.begin(route.index())) {
        handler.counters.requests.add(1);
        handler.event_loop.record_body(body);
        if handler.router.tenancy {
            handler.connections.set_tenant(request_id, tenant);
        }
        request.body = BodyBytes::borrowed(body);
        let intent = route.decode(&request, |tenant| handler.registry.admits(tenant));
        pushes.start(route, &request, intent, request_id);
    }
    pushes.submit();
    // A request for another route would otherwise be held behind responses that are known.
    handler.flush_if_due();
}

/// The pushes that have been admitted, and wait for others to join them.
pub(super) struct PendingPushes<'a> {
    handler: &'a RequestHandler,
    tenant: TenantId,
    now: MonoTime,
    /// Those before `joined`. Empty for a lone push, which thus allocates nothing.
    earlier: Vec<JoinedPushes<'a>>,
    joined: Option<JoinedPushes<'a>>,
}

impl<'a> PendingPushes<'a> {
    pub(super) fn new(handler: &'a RequestHandler, tenant: TenantId) -> PendingPushes<'a> {
        PendingPushes { handler, tenant, now: runtime::now(), earlier: Vec::new(), joined: None }
    }

    /// Starts the client's next request. A push for this broker may wait for [`Self::submit`].
    #[inline(always)]
    pub(super) fn start(
        &mut self,
        route: &Route,
        request: &Request<'_>,
        intent: Result<Intent<'a>, ApiError>,
        request_id: RequestId,
    ) {
        let PendingPushes { handler, tenant, .. } = *self;
        let is_relayed =
            |intent| handler.may_relay() && handler.needs_relay(tenant, intent, request_id);
        let is_joinable = !route.pops_next() && !intent.as_ref().is_ok_and(is_relayed);
        match intent {
            Ok(Intent::Ephemeral(Command::Push(push)))
                if is_joinable && !push.payloads.is_empty() =>
            {
                self.add(JoinedPushes::new(request_id, push));
            }
            intent => self.start_alone(route, request, intent, request_id),
        }
    }

    #[inline(never)]
    fn start_alone(
        &mut self,
        route: &Route,
        request: &Request<'_>,
        intent: Result<Intent<'a>, ApiError>,
        request_id: RequestId,
    ) {
        self.submit();
        let outcome = if route.pops_next() {
            self.handler.submit_then_pop(route, request, intent, request_id)
        } else {
            self.handler.submit(route, request, intent, request_id)
        };
        self.respond(request_id, outcome);
        // The core may have seen a later time.
        self.now = runtime::now();
    }

    #[inline]
    fn add(&mut self, mut next: JoinedPushes<'a>) {
        let JoinedPushes { request_id, push } = &next;
        let (queue, messages) = (push.queue.as_str(), push.payloads.len());
        let mut core = self.handler.event_loop.core_unflushed();
        let charged = core.charge(self.now, self.tenant, queue, messages);
        drop(core);
        if let Err(err) = charged {
            self.submit();
            return self.respond(*request_id, Submission::error(err));
        }
        if !self.joined.as_mut().is_some_and(|joined| joined.try_append(&mut next)) {
            if self.earlier.len() + 1 == STAGE_COMMANDS_MAX {
                self.submit();
            }
            if let Some(previous) = self.joined.replace(next) {
                self.earlier.reserve(STAGE_COMMANDS_MAX - self.earlier.len());
                self.earlier.push(previous);
            }
        }
    }

    /// Must be called before the task awaits anything.
    pub(super) fn submit(&mut self) {
        let Some(last) = self.joined.take() else {
            return;
        };
        let PendingPushes { handler, tenant, now, .. } = *self;
        let send = |request_id, response| {
            handler.responder().send(request_id, Response::Ephemeral(response));
        };
        // Consecutive requests that have the same result, and no response yet.
        let mut stored: Option<(RequestId, Pushed)> = None;
        let mut execute = |JoinedPushes { request_id, push }| {
            let command = Command::Push(push);
            let outcome =
                handler.event_loop.core_unflushed().command(now, request_id, tenant, command);
            match outcome.ready() {
                Some(EphemeralResponse::Pushed(pushed)) => {
                    let is_joined = stored.as_mut().is_some_and(|(first, result)| {
                        *result == pushed && first.try_join(request_id)
                    });
                    if !is_joined
                        && let Some((first, result)) = stored.replace((request_id, pushed))
                    {
                        send(first, EphemeralResponse::Pushed(result));
                    }
                }
                Some(response) => send(request_id, response),
                None => {}
            }
        };
        if !self.earlier.is_empty() {
            self.earlier.drain(..).for_each(&mut execute);
        }
        execute(last);
        if let Some((first, result)) = stored {
            send(first, EphemeralResponse::Pushed(result));
        }
    }

    fn respond(&self, request_id: RequestId, outcome: Submission<Response<'_>>) {
        if let Some(response) = outcome.ready() {
            self.handler.responder().send(request_id, response);
        }
    }
}
