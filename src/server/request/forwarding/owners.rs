//! Forwards ephemeral requests to the brokers that own their queues. `handler` starts them,
//! `respond` reports each finished part, and the last part sends the merged response.
//!
//! A *relay* is such a request in progress, and has one part per broker: an exchange (acks, pushes
//! and a pop in one request) is split by owner, and a listing or an activity request goes to all
//! brokers. Each part is an ordinary request with an HTTP response, even if it runs on this broker.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;

use super::{ClusterHost, internal_request, keep_if_expensive, payload};
use crate::core::{Response, ShardCore};
use crate::request::handler::RequestHandler;
use crate::request::offload::INLINE_BODY_BYTES_MAX;
use crate::request::respond::{CANONICAL_STYLE, Responder, UnsentDelivery};
use crate::routing::router::{Call, POST, Route};
use crate::routing::routes::{CALL_FAILURE_PATH, SESSION_COMMAND_PATH};
use crate::system::monitoring::activity::ActivityRequest;
use queen_api::{JsonResponse, Request};
use queen_cluster::{
    Decoded, Host, OwnerError, OwnerHost, OwnerRequest, PeerRequest, RemoteDelivery, Target,
};
use queen_ephemeral::api::listing::ListRequest;
use queen_ephemeral::api::parts::{self, ExchangeLayout};
use queen_ephemeral::api::{NO_RESPONSE, Response as EphemeralResponse, session};
use queen_ephemeral::registry::QueueRegistry;
use queen_ephemeral::types::{Command, Exchange, FailedCall, Pop};
use queen_runtime as runtime;
use queen_types::{
    MemberNumber, MonoTime, Origin, Placement, PlacementKey, RequestError, RequestId, TenantId,
};

/// A FIN that arrives more than this long after the start of a long poll counts as a disconnect. It
/// looks the same as a half-close, but messages written to a client that has left would be lost.
const HALF_CLOSE_WINDOW_MS: u64 = 500;

/// A broker that takes longer to report its activity is listed as unreachable.
const ACTIVITY_TIMEOUT_MS: u64 = 2_500;

/// The unfinished relays of one core.
#[derive(Default)]
pub(crate) struct Relays {
    /// By the id of the first part. The other parts have the following ids.
    pending: BTreeMap<u64, Relay>,
    by_request: HashMap<RequestId, u64>,
    next_id: u64,
}

struct Relay {
    request_id: RequestId,
    received_at: MonoTime,
    merge: Merge,
    /// One per part. Empty until it has arrived.
    responses: Vec<Bytes>,
    delivery: Option<UnsentDelivery>,
    /// For a long poll, the empty reply to send if it is interrupted.
    empty_pop: Option<EphemeralResponse<'static>>,
    /// The last part was rejected or its response was lost, so `empty_pop` replaces the error.
    is_pop_interrupted: bool,
}

/// How to combine the responses of the parts into the client's response.
enum Merge {
    Single,
    Exchange(ExchangeLayout),
    Listing {
        limit: Option<u64>,
    },
    /// With the id of each part's broker.
    Activity(Box<ActivityRequest>, Vec<String>),
}

/// An ephemeral request, encoded for the brokers that it involves.
pub(crate) struct Split<'a> {
    merge: Merge,
    /// The target, payload and decoded form of each part. The pop, if any, is in the last.
    parts: Vec<(Target, Bytes, Decoded)>,
    pub(crate) long_poll: Option<Pop<'a>>,
    /// The last part also has acks or pushes.
    has_writes_with_pop: bool,
    /// It pushes the request of a call.
    is_call: bool,
}

impl<'a> Split<'a> {
    #[inline(never)]
    pub(crate) fn new(
        registry: &QueueRegistry,
        route: &Route,
        request: &Request<'_>,
        call: Call<'a>,
    ) -> Result<Split<'a>, RequestError> {
        let long_poll = match &call {
            Call::Ephemeral(Command::Pop(pop))
            | Call::Exchange(Exchange { pop: Some(pop), .. }) => pop.wait_ms.map(|_| pop.clone()),
            _ => None,
        };
        let placement = registry.placement();
        let key = |queue: &str| PlacementKey::new(request.tenant, queue);
        let owner =
            |queue: Option<&str>| queue.map_or(Target::Local, |queue| Target::Owner(key(queue)));

        let mut has_writes_with_pop = false;
        let (merge, parts) = match call {
            Call::Ephemeral(ref command) => (
                Merge::Single,
                vec![(
                    owner(command.queue()),
                    payload::encode(route.methods, request),
                    keep_if_expensive(request, call),
                )],
            ),
            Call::Exchange(exchange) => {
                let layout =
                    ExchangeLayout::new(&exchange, |queue| placement.remote_owner(key(queue)));
                let parts =
                    layout.split(exchange, request.body.text)?.into_iter().map(|(part, body)| {
                        has_writes_with_pop = !part.acks.is_empty() || !part.pushes.is_empty();
                        let target = owner(part.queues().next());
                        (
                            target,
                            payload::encode_with_body(route.methods, request, &body),
                            keep_if_expensive(request, Call::Exchange(part)),
                        )
                    });
                (Merge::Exchange(layout), parts.collect())
            }
            Call::Listing(ListRequest { limit, .. }) => {
                let members = placement.peers().map(Target::Member).chain([Target::Local]);
                let payload = payload::encode_with_body(route.methods, request, b"");
                (
                    Merge::Listing { limit },
                    members.map(|target| (target, payload.clone(), None)).collect(),
                )
            }
            _ => unreachable!("only ephemeral calls have owners"),
        };
        Ok(Split { merge, parts, long_poll, has_writes_with_pop, is_call: false })
    }

    /// Like [`Split::new`], for an activity request, which goes to all brokers.
    pub(crate) fn for_activity(
        handler: &RequestHandler,
        route: &Route,
        request: &Request<'_>,
        activity: Box<ActivityRequest>,
    ) -> Split<'a> {
        let placement = handler.registry.placement();
        let peer_ids = placement.peers().map(|member| handler.cluster.member_id(member));
        let brokers = peer_ids.chain([handler.cluster.incarnation.clone()]).collect();
        let members = placement.peers().map(Target::Member).chain([Target::Local]);
        let payload = payload::encode_with_body(route.methods, request, b"");
        Split {
            merge: Merge::Activity(activity, brokers),
            parts: members.map(|target| (target, payload.clone(), None)).collect(),
            long_poll: None,
            has_writes_with_pop: false,
            is_call: false,
        }
    }

    /// Like [`Split::new`], for the push, ack or pop of a session, which has no HTTP request.
    #[inline(never)]
    pub(crate) fn for_session(tenant: TenantId, call: Call<'a>) -> Split<'a> {
        let Call::Ephemeral(command) = &call else {
            unreachable!("a session has only ephemeral commands");
        };
        let long_poll = match command {
            Command::Pop(pop) => pop.wait_ms.map(|_| pop.clone()),
            _ => None,
        };
        let target = Target::Owner(PlacementKey::new(tenant, command.queue().unwrap_or_default()));
        let is_call = matches!(command, Command::Push(push) if push.call.is_some());
        let body = session::encode::forwarded(command);
        let request = internal_request(tenant, SESSION_COMMAND_PATH, &body);
        let part = (target, payload::encode(POST, &request), keep_if_expensive(&request, call));
        Split {
            merge: Merge::Single,
            parts: vec![part],
            long_poll,
            has_writes_with_pop: false,
            is_call,
        }
    }

    /// Like [`Split::new`], for the failure of a request. `key` is that of its reply address.
    pub(crate) fn for_failed_call(key: PlacementKey, failed: &FailedCall) -> Split<'a> {
        let body = session::failed_call::encode(failed);
        let request = internal_request(failed.tenant, CALL_FAILURE_PATH, &body);
        let parts = vec![(Target::Owner(key), payload::encode(POST, &request), None)];
        Split {
            merge: Merge::Single,
            parts,
            long_poll: None,
            has_writes_with_pop: false,
            is_call: false,
        }
    }
}

/// Whether the call names an ephemeral queue of another broker.
pub(crate) fn has_remote_queue(
    registry: &QueueRegistry,
    tenant: TenantId,
    call: &Call<'_>,
) -> bool {
    let is_remote = |queue| !registry.owns(tenant, queue);
    match call {
        Call::Ephemeral(command) => command.queue().is_some_and(is_remote),
        Call::Exchange(exchange) => exchange.queues().any(is_remote),
        _ => false,
    }
}

/// The error for a request that was never sent. Its `reason` tells clients that a retry is safe.
fn unreachable_owner() -> Response<'static> {
    let body = serde_json::json!({
        "error": "the queue's broker is unreachable and nothing has changed; retry, or see \
                  GET /api/v1/cluster",
        "code": "ephemeral_forward_failed",
        "reason": "not_executed",
    });
    Response::Json(JsonResponse::new(503, &body))
}

impl Relays {
    /// Returns a request id for the next relay, if its response is to be discarded.
    pub(crate) fn next_internal_id(&self) -> RequestId {
        RequestId { request: self.next_id, ..RequestId::NONE }
    }

    /// The request that a part belongs to.
    pub(crate) fn request_of(&mut self, part: u64) -> Option<RequestId> {
        self.find(part).map(|(relay, _)| relay.request_id)
    }

    /// Returns the relay of a part, and the part's index.
    fn find(&mut self, id: u64) -> Option<(&mut Relay, usize)> {
        let (first_id, relay) = self.pending.range_mut(..=id).next_back()?;
        let index = (id - first_id) as usize;
        (index < relay.responses.len()).then_some((relay, index))
    }

    fn remove(&mut self, request_id: RequestId) -> Option<(u64, Relay)> {
        self.pending.remove_entry(&self.by_request.remove(&request_id)?)
    }
}

impl Relay {
    /// The id of the part with a long poll, unless it has completed.
    fn waiting_pop(&self, first_id: u64) -> Option<u64> {
        (self.empty_pop.is_some() && self.responses.last()?.is_empty())
            .then(|| first_id + self.responses.len() as u64 - 1)
    }

    fn unfinished_parts(&self, first_id: u64) -> impl Iterator<Item = u64> {
        (first_id..)
            .zip(&self.responses)
            .filter(|(_, response)| response.is_empty())
            .map(|(id, _)| id)
    }

    /// Merges the responses of all parts and sends the result.
    fn respond(self, responder: Responder<'_>) {
        let Relay { request_id, merge, mut responses, delivery, .. } = self;
        if let Some(gone) = responses.pop_if(|last| *last == NO_RESPONSE) {
            return responder.send_encoded(request_id, gone, delivery);
        }
        let pop = self.empty_pop.filter(|_| self.is_pop_interrupted);
        let bytes = responses.iter().map(Bytes::len).sum();
        if bytes <= INLINE_BODY_BYTES_MAX || merge.is_identity(&responses, pop.as_ref()) {
            return responder.send_encoded(
                request_id,
                merge.apply(responses, pop.as_ref()),
                delivery,
            );
        }
        let encode = move || (merge.apply(responses, pop.as_ref()), None);
        responder.send_off_core(request_id, bytes, bytes, delivery, encode);
    }
}

impl Merge {
    /// Returns the client's response. `pop` overrides the result of the pop.
    fn apply(&self, mut responses: Vec<Bytes>, pop: Option<&EphemeralResponse<'_>>) -> Bytes {
        let mut out = BytesMut::new();
        match (self, pop) {
            _ if self.is_identity(&responses, pop) => return responses.swap_remove(0),
            (Merge::Single, Some(pop)) => pop.write(CANONICAL_STYLE, &mut out),
            (Merge::Single, None) => return responses.swap_remove(0),
            (Merge::Exchange(layout), pop) => {
                layout.merge(&responses, pop, CANONICAL_STYLE, &mut out)
            }
            (Merge::Listing { limit }, _) => {
                parts::merge_listings(&responses, *limit, CANONICAL_STYLE, &mut out)
            }
            (Merge::Activity(request, brokers), _) => {
                if let Some(overloaded) =
                    responses.iter().find(|http| parts::status(http) == b"429")
                {
                    return overloaded.clone();
                }
                request.merge(brokers, &responses).write(CANONICAL_STYLE, &mut out)
            }
        }
        out.freeze()
    }

    /// Whether the only part's response can be sent to the client unchanged.
    fn is_identity(&self, responses: &[Bytes], pop: Option<&EphemeralResponse<'_>>) -> bool {
        match (self, responses) {
            (Merge::Single, _) => pop.is_none(),
            (Merge::Exchange(_), [only]) => parts::status(only) == b"200",
            _ => false,
        }
    }
}

impl RequestHandler {
    /// A cheap test that rules out [`Self::needs_relay`] on a lone broker. A peer can have a link
    /// before it is in the view, and replies to it must not be discarded.
    #[inline(always)]
    pub(crate) fn may_relay(&self) -> bool {
        self.registry.has_peers() || self.owner_client.has_waiting() || self.inbound.has_links()
    }

    /// Whether an ephemeral call cannot run on this broker right away.
    #[inline(never)]
    pub(crate) fn needs_relay(
        &self,
        tenant: TenantId,
        call: &Call<'_>,
        request_id: RequestId,
    ) -> bool {
        let involves_peer = match call {
            Call::Ephemeral(_) | Call::Exchange(_) => {
                has_remote_queue(&self.registry, tenant, call)
            }
            Call::Listing(_) => request_id.origin() == Origin::Connection,
            _ => return false,
        };
        involves_peer || self.owner_client.must_wait(request_id, None, runtime::now())
    }

    /// Submits each part to its broker. [`Self::complete_part`] sends the response.
    #[inline(never)]
    pub(crate) fn relay(&self, tenant: TenantId, split: Split<'_>, request_id: RequestId) {
        let Split { merge, parts, long_poll, has_writes_with_pop, is_call } = split;
        let now = runtime::now();
        let empty_pop = long_poll.as_ref().map(|pop| {
            EphemeralResponse::Popped(self.event_loop.core().shard().empty_pop(tenant, pop))
        });
        let is_activity = matches!(merge, Merge::Activity(..));
        let mut relays = self.relays.borrow_mut();
        let first_id = relays.next_id;
        relays.next_id += parts.len() as u64;
        let last_id = relays.next_id - 1;
        relays.by_request.insert(request_id, first_id);
        relays.pending.insert(
            first_id,
            Relay {
                request_id,
                received_at: now,
                merge,
                responses: vec![Bytes::new(); parts.len()],
                delivery: None,
                empty_pop,
                is_pop_interrupted: false,
            },
        );
        drop(relays);

        // An `autoAck` message is dropped if its queue has filled up by the time it is returned.
        let is_safe_to_cancel = is_activity
            || (!has_writes_with_pop && long_poll.as_ref().is_some_and(|pop| !pop.auto_ack));
        let timeout = is_activity.then(|| now.after_ms(ACTIVITY_TIMEOUT_MS));
        let deadline = long_poll.and_then(|pop| pop.wait_ms).map(|wait_ms| now.after_ms(wait_ms));
        for (id, (target, payload, decoded)) in (first_id..).zip(parts) {
            self.owner_client.submit(
                OwnerRequest {
                    id,
                    request_id,
                    target,
                    payload,
                    decoded,
                    received_at: now,
                    deadline: deadline.filter(|_| id == last_id).or(timeout),
                    is_safe_to_cancel,
                    avoids_stalled_link: is_call,
                },
                now,
            );
        }
        self.counters.forwarded.add(u64::from(!is_activity));
        self.event_loop.record_activity();
        if deadline.is_some() {
            // The pop may wait long after the pushes have been stored.
            self.connections.release_body(request_id);
            if self.connections.is_stopping() {
                self.end_relayed_long_polls();
            }
        }
    }

    /// Records the response to a part, and responds to the client after the last. Returns
    /// `delivery` if the part is no longer awaited.
    pub(crate) fn complete_part(
        &self,
        id: u64,
        response: Bytes,
        delivery: Option<UnsentDelivery>,
    ) -> Option<UnsentDelivery> {
        let mut relays = self.relays.borrow_mut();
        let is_awaited = |(relay, index): &(&mut Relay, usize)| relay.responses[*index].is_empty();
        let Some((relay, index)) = relays.find(id).filter(is_awaited) else {
            return delivery;
        };
        relay.responses[index] = response;
        relay.delivery = relay.delivery.take().or(delivery);
        if relay.responses.iter().any(Bytes::is_empty) {
            return None;
        }
        let request_id = relay.request_id;
        let (_, relay) = relays.remove(request_id).expect("found above");
        drop(relays);
        relay.respond(self.responder());
        None
    }

    /// Completes a part with an error.
    pub(crate) fn fail_part(&self, id: u64, error: OwnerError) {
        if let Some((relay, index)) = self.relays.borrow_mut().find(id)
            && index + 1 == relay.responses.len()
        {
            relay.is_pop_interrupted =
                matches!(error, OwnerError::Rejected | OwnerError::OutcomeUnknown(_));
        }
        let part = RequestId::part(self.core_id, id);
        let error = match error {
            OwnerError::Overloaded => super::PEER_OVERLOADED,
            OwnerError::Rejected => RequestError::OwnerMoved,
            OwnerError::Unreachable => return self.responder().send(part, unreachable_owner()),
            OwnerError::OutcomeUnknown(reason) => RequestError::ForwardFailed {
                reason: format!(
                    "the queue's broker did not respond ({reason}); the request may have been executed"
                ),
            },
        };
        self.responder().send(part, Response::Error(error.into()));
    }

    pub(crate) fn cancel_relay(&self, request_id: RequestId) {
        let Some((first_id, relay)) = self.relays.borrow_mut().remove(request_id) else {
            return;
        };
        relay.unfinished_parts(first_id).for_each(|id| self.cancel_part(id));
        self.responder().requeue(relay.delivery);
    }

    /// Keeps the pop of a relay from waiting for messages.
    pub(crate) fn half_close_relay(&self, request_id: RequestId) {
        let now = runtime::now();
        let relays = self.relays.borrow();
        let Some(&first_id) = relays.by_request.get(&request_id) else {
            return;
        };
        let relay = &relays.pending[&first_id];
        let waiting_pop = relay.waiting_pop(first_id);
        let has_left =
            relay.empty_pop.is_some() && relay.received_at.after_ms(HALF_CLOSE_WINDOW_MS) < now;
        drop(relays);
        if has_left {
            self.cancel_relay(request_id);
            let gone = Response::Ephemeral(EphemeralResponse::Gone);
            self.responder().send(request_id, gone);
        } else if let Some(id) = waiting_pop {
            self.owner_client.half_close(id);
            let part = RequestId::part(self.core_id, id);
            self.with_core(|core, now| core.on_half_close(now, part));
        }
    }

    fn cancel_part(&self, id: u64) {
        self.owner_client.cancel(id);
        let part = RequestId::part(self.core_id, id);
        self.with_core(|core, now| core.cancel(now, part));
    }

    /// Ends the remote pops that are waiting, for shutdown.
    pub(crate) fn end_relayed_long_polls(&self) {
        let pop_part = |(first_id, relay): (&u64, &Relay)| relay.waiting_pop(*first_id);
        let waiting = Vec::from_iter(self.relays.borrow().pending.iter().filter_map(pop_part));
        for id in waiting {
            self.cancel_part(id);
            self.fail_part(id, OwnerError::OutcomeUnknown("this broker is stopping".into()));
        }
    }
}

impl OwnerHost for ClusterHost {
    fn remote_owner(&self, key: PlacementKey) -> Option<MemberNumber> {
        self.handler().registry.placement().remote_owner(key)
    }

    fn placement(&self) -> Arc<Placement> {
        Arc::clone(&self.handler().registry.placement())
    }

    fn execute_part(&self, id: u64, request: &PeerRequest, decoded: Decoded) {
        self.execute(RequestId::part(self.handler().core_id, id), request, decoded);
    }

    fn on_response(&self, id: u64, http: Bytes, delivery: Option<RemoteDelivery>) {
        let handler = self.handler();
        let part = RequestId::part(handler.core_id, id);
        let delivery = delivery.map(UnsentDelivery::Remote);
        handler.responder().send_encoded(part, http, delivery);
    }

    fn on_error(&self, id: u64, error: OwnerError) {
        self.handler().fail_part(id, error);
    }

    fn process_moves(&self) -> bool {
        self.handler().with_core(ShardCore::process_moves)
    }
}
