//! Runs the pop of `push/next` and `ack/next`, once their push or ack has succeeded.
//!
//! Both parts are ordinary commands, which use the id of the client's request in turn. Each can thus
//! run on any shard or broker. Only the core with the client's connection knows that they belong
//! together: `handler` starts the request here, and `respond` passes the result of each part here
//! instead of sending it.

use std::cell::RefCell;

use hashbrown::HashMap;

use super::forwarding::{RelayRequest, internal_request};
use super::handler::RequestHandler;
use super::respond::{INLINE_RESPONSE_BYTES_MAX, UnsentDelivery};
use crate::core::{Response, Submission};
use crate::routing::intent::Intent;
use crate::routing::route::Route;
use crate::routing::routes::EPHEMERAL_POP;
use queen_api::{ApiError, JSON, Request};
use queen_ephemeral::api::Response as EphemeralResponse;
use queen_ephemeral::api::next::{FirstResult, without_wait};
use queen_ephemeral::api::pop;
use queen_ephemeral::api::scope::check_command;
use queen_ephemeral::types::Command;
use queen_http::{EncodedResponse, ResponseHead, Written, write_head};
use queen_runtime as runtime;
use queen_types::{Origin, RequestId, TenantId};

/// The unfinished requests of one core that end with a pop.
#[derive(Default)]
pub(super) struct NextPops(RefCell<HashMap<RequestId, Stage>>);

enum Stage {
    /// The push or ack is running. The pop's `query` is needed if another broker has its queue.
    First { tenant: TenantId, pop: Command<'static>, query: Box<[u8]> },
    /// The pop is running.
    Pop(FirstResult),
}

impl NextPops {
    /// Must precede the start of the first part.
    ///
    /// # Errors
    /// The pop is invalid or forbidden, so the first part must not start.
    fn insert(&self, request_id: RequestId, request: &Request<'_>) -> Result<(), ApiError> {
        let pop = pop::decode(request)?.into_owned();
        if let Some(scope) = request.principal.scope() {
            check_command(scope, &pop)?;
        }
        let (tenant, query) = (request.tenant, request.raw_query.into());
        self.0.borrow_mut().insert(request_id, Stage::First { tenant, pop, query });
        Ok(())
    }

    #[inline]
    pub(super) fn contains(&self, request_id: RequestId) -> bool {
        let stages = self.0.borrow();
        !stages.is_empty() && stages.contains_key(&request_id)
    }

    /// Ends a request, so that its pop does not start.
    pub(super) fn remove(&self, request_id: RequestId) {
        self.0.borrow_mut().remove(&request_id);
    }

    /// Returns the previous stage, or `None` if the client has left.
    fn begin_pop(&self, request_id: RequestId, first: FirstResult) -> Option<Stage> {
        let mut stages = self.0.borrow_mut();
        Some(std::mem::replace(stages.get_mut(&request_id)?, Stage::Pop(first)))
    }

    /// Ends a request. If its pop has started, returns the result of its first part.
    fn finish(&self, request_id: RequestId) -> Option<FirstResult> {
        match self.0.borrow_mut().remove(&request_id)? {
            Stage::Pop(first) => Some(first),
            Stage::First { .. } => None,
        }
    }

    fn is_in_first_part(&self, request_id: RequestId) -> bool {
        matches!(self.0.borrow().get(&request_id), Some(Stage::First { .. }))
    }
}

fn encode(response: &Response<'_>) -> EncodedResponse {
    EncodedResponse::new(0, |style, out| response.append(style, out))
}

impl RequestHandler {
    /// Like [`Self::submit`], but a push or an ack that succeeds is followed by the request's pop.
    #[inline(never)]
    pub(super) fn submit_then_pop<'a>(
        &self,
        route: &Route,
        request: &Request<'_>,
        first: Result<Intent<'a>, ApiError>,
        request_id: RequestId,
    ) -> Submission<Response<'a>> {
        let first = self.next_pops.insert(request_id, request).and(first);
        let outcome = match self.submit(route, request, first, request_id) {
            Submission::Ready(part) if part.cost_bytes() <= INLINE_RESPONSE_BYTES_MAX => {
                self.on_part(request_id, part)
            }
            outcome => outcome,
        };
        // Unlike a brief request it may wait, and unlike a parked one it owes a response after a
        // half-close.
        outcome.ready().map_or(Submission::Pending, Submission::Ready)
    }

    /// Sends a request that an offload thread has encoded to the owner of its queue. Its pop follows,
    /// if its route has one.
    pub(super) fn relay_then_pop(
        &self,
        route: &Route,
        request: &Request<'_>,
        relayed: RelayRequest<'_>,
        request_id: RequestId,
    ) -> Submission<Response<'static>> {
        if route.pops_next()
            && let Err(err) = self.next_pops.insert(request_id, request)
        {
            return Submission::error(err);
        }
        self.relay(request.tenant, relayed, request_id);
        Submission::Pending
    }

    /// Takes the result of either part, and returns the state of the whole request.
    fn on_part<'a>(&self, request_id: RequestId, part: Response<'a>) -> Submission<Response<'a>> {
        if let Response::Ephemeral(response) = &part
            && let Some(first) = FirstResult::of(response)
        {
            return self.start_pop(request_id, first);
        }
        Submission::Ready(match (self.next_pops.finish(request_id), part) {
            (None, part) => part,
            (Some(first), Response::Ephemeral(EphemeralResponse::Gone)) => {
                Response::Json(first.without_messages(None))
            }
            (Some(first), Response::Ephemeral(EphemeralResponse::Popped(popped))) => {
                Response::Ephemeral(EphemeralResponse::Next(Box::new((first, popped))))
            }
            (Some(first), error) => {
                Response::Json(first.without_messages(Some(&encode(&error).body())))
            }
        })
    }

    /// Like [`Self::on_part`] for a result that has come later, and sends the response if it is complete.
    #[inline(never)]
    pub(super) fn on_deferred_part(&self, request_id: RequestId, part: Response<'_>) {
        self.send_if_ready(request_id, self.on_part(request_id, part));
    }

    /// The same for a result that another broker or an offload thread has encoded. Returns `delivery`
    /// if the connection has closed.
    #[inline(never)]
    pub(super) fn on_encoded_part(
        &self,
        request_id: RequestId,
        part: EncodedResponse,
        mut delivery: Option<UnsentDelivery>,
    ) -> Option<UnsentDelivery> {
        let has_succeeded = matches!(part.status(), 200 | 201);
        if has_succeeded && self.next_pops.is_in_first_part(request_id) {
            let connections = self.connections.clone();
            // The caller may be a peer link, which cannot take a request while it handles a response.
            runtime::spawn(async move {
                let handler = connections.service();
                let outcome = handler.start_pop(request_id, FirstResult::new(part.body()));
                handler.send_if_ready(request_id, outcome);
            });
            return delivery;
        }
        let Some(first) = self.next_pops.finish(request_id) else {
            return self.responder().write_to_client(request_id, part, delivery);
        };
        if !has_succeeded {
            let error = (!part.is_nothing()).then(|| part.body());
            let response = first.without_messages(error.as_deref()).encode();
            return self.responder().write_to_client(request_id, response, delivery);
        }
        // The comma after the first part replaces the opening brace of the pop's body.
        let members = part.body().slice(1..);
        let body_bytes = first.bytes() + members.len();
        let mut write_start = |style, out: &mut _| {
            write_head(out, &ResponseHead::new(200, JSON, style), body_bytes);
            first.put_start(out);
            (Written { status: 200, body_bytes: first.bytes() }, delivery.take())
        };
        if let Origin::Session(_) = request_id.origin() {
            self.responder().send_to_session(request_id, members, write_start);
        } else {
            let write = |style, out: &mut _| write_start(style, out).1;
            self.connections.respond_shared(request_id, Some(members), write);
        }
        delivery
    }

    fn send_if_ready(&self, request_id: RequestId, outcome: Submission<Response<'_>>) {
        if let Submission::Ready(response) = outcome {
            self.responder().send(request_id, response);
        }
        // No connection is dispatching, so nothing else would act on what the pop has caused.
        self.with_core(|_, _| ());
    }

    /// Starts the pop, as if the client had sent it now.
    fn start_pop(
        &self,
        request_id: RequestId,
        first: FirstResult,
    ) -> Submission<Response<'static>> {
        let gone = || Response::Ephemeral(EphemeralResponse::Gone);
        // A long wait must not hold the budget of a large request.
        let has_hung_up = if let Origin::Session(_) = request_id.origin() {
            self.sessions.release_body(request_id);
            false
        } else {
            let has_hung_up = self.connections.has_hung_up(request_id);
            self.connections.release_body(request_id);
            has_hung_up
        };
        let may_wait = first.is_small();
        let Some(Stage::First { tenant, mut pop, mut query }) =
            self.next_pops.begin_pop(request_id, first)
        else {
            return Submission::Ready(gone());
        };
        if has_hung_up {
            // The client may have given up during the first part, and would lose the messages.
            return self.on_part(request_id, gone());
        }
        if !may_wait && let Command::Pop(pop) = &mut pop {
            (pop.wait_ms, query) = (None, without_wait(&query));
        }
        // The token was checked for both parts before the first one started.
        let request = Request {
            raw_query: &query,
            pop_default_timeout_ms: self.router.pop_default_timeout_ms,
            ..internal_request(tenant, EPHEMERAL_POP.pattern, b"")
        };
        let intent = self.registry.admits(tenant).map(|()| Intent::Ephemeral(pop));
        match self.submit(EPHEMERAL_POP, &request, intent.map_err(ApiError::from), request_id) {
            Submission::Ready(response) => self.on_part(request_id, response),
            waiting => waiting,
        }
    }
}
