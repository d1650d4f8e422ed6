//! Starts the ephemeral pushes of a [`Run`]. They share the work of routing and authorization, and
//! consecutive ones to a partition reach its shard as one command. So do those of a session.
//!
//! Each push is still decoded, checked against its token's scope and charged to the rate limit.

use super::handler::RequestHandler;
use crate::core::{Response, Submission};
use crate::routing::intent::Intent;
use crate::routing::route::Route;
use crate::routing::router::Routed;
use queen_api::{ApiError, BodyBytes, Request};
use queen_ephemeral::types::{Command, JoinedPushes};
use queen_http::Head;
use queen_net::Run;
use queen_runtime as runtime;
use queen_types::{MonoTime, RequestId, TenantId};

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
    joined: Option<JoinedPushes<'a>>,
}

impl<'a> PendingPushes<'a> {
    pub(super) fn new(handler: &'a RequestHandler, tenant: TenantId) -> PendingPushes<'a> {
        PendingPushes { handler, tenant, now: runtime::now(), joined: None }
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
            self.submit();
            self.joined = Some(next);
        }
    }

    /// Must be called before the task awaits anything.
    pub(super) fn submit(&mut self) {
        if let Some(JoinedPushes { request_id, push }) = self.joined.take() {
            let mut core = self.handler.event_loop.core_unflushed();
            let outcome = core.command(self.now, request_id, self.tenant, Command::Push(push));
            drop(core);
            self.respond(request_id, outcome.map(Response::Ephemeral));
        }
    }

    fn respond(&self, request_id: RequestId, outcome: Submission<Response<'_>>) {
        if let Some(response) = outcome.ready() {
            self.handler.responder().send(request_id, response);
        }
    }
}
