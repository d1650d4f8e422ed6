//! Forwards ephemeral requests to the brokers that own their queues. `handler` starts them, and
//! `respond` reports each finished part.
//!
//! A *relay* is such a request in progress. A command has one part, for the owner of its queue. A
//! listing or an activity request has one part per broker, and their responses are merged. Each
//! part is an ordinary request with an HTTP response, even if it runs on this broker.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;

use super::{ClusterHost, keep_if_expensive, payload};
use crate::core::{Response, ShardCore};
use crate::monitoring::activity::ActivityRequest;
use crate::monitoring::connections::ConnectionsRequest;
use crate::request::handler::RequestHandler;
use crate::request::respond::{Responder, UnsentDelivery};
use crate::routing::intent::Intent;
use crate::routing::route::Route;
use queen_api::{BodyBytes, Request};
use queen_cluster::{
    Decoded, Host, OwnerError, OwnerHost, OwnerRequest, PeerRequest, RemoteDelivery, Target,
};
use queen_ephemeral::api::Response as EphemeralResponse;
use queen_ephemeral::api::listing::ListRequest;
use queen_ephemeral::api::parts;
use queen_ephemeral::registry::QueueRegistry;
use queen_ephemeral::types::{Command, Pop, Popped};
use queen_http::EncodedResponse;
use queen_runtime as runtime;
use queen_types::limits::{HALF_CLOSE_WINDOW_MS, INLINE_BODY_BYTES_MAX};
use queen_types::{
    BrokerNumber, MonoTime, Placement, PlacementKey, RequestError, RequestId, TenantId,
};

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
    parts: Parts,
}

enum Parts {
    /// One part, whose response is sent to the client unchanged.
    Single(Option<LongPoll>),
    /// One response per broker, once it has arrived.
    Merged(Merge, Vec<Option<EncodedResponse>>),
}

struct LongPoll {
    received_at: MonoTime,
    /// Replaces the error if the owner rejects the pop or its response is lost. That response may
    /// have had messages, so this reports a gap if the pop asked for gaps.
    empty: Popped,
}

/// How to combine the responses of all brokers into the client's response.
enum Merge {
    Listing {
        limit: Option<u64>,
    },
    /// With the id of each part's broker.
    Activity(Box<ActivityRequest>, Vec<String>),
    Connections(Arc<ConnectionsRequest>, Vec<String>),
}

/// An ephemeral request, encoded for the brokers that must execute it.
pub(crate) struct RelayRequest<'a> {
    payload: Bytes,
    destination: Destination<'a>,
}

enum Destination<'a> {
    /// The broker that owns a queue.
    Owner {
        target: Target,
        decoded: Decoded,
        long_poll: Option<Pop<'a>>,
    },
    AllBrokers(Vec<Target>, Merge),
}

impl<'a> RelayRequest<'a> {
    /// Encodes an ephemeral command for the owner of its queue.
    #[inline(never)]
    pub(crate) fn for_owner(route: &Route, request: &Request<'_>, intent: Intent<'a>) -> Self {
        let Intent::Ephemeral(command) = &intent else {
            unreachable!("only ephemeral commands have owners");
        };
        let destination = Destination::Owner {
            target: Target::Owner(PlacementKey::new(request.tenant, command.queue())),
            long_poll: match command {
                Command::Pop(pop) => pop.wait_ms.map(|_| pop.clone()),
                _ => None,
            },
            decoded: keep_if_expensive(request, intent),
        };
        RelayRequest { payload: payload::encode(route.methods, request), destination }
    }

    #[inline(never)]
    pub(crate) fn for_listing(
        handler: &RequestHandler,
        route: &Route,
        request: &Request<'_>,
        listing: &ListRequest,
    ) -> Self {
        let merge = Merge::Listing { limit: listing.limit };
        RelayRequest::for_all_brokers(&handler.registry.placement(), route, request, merge)
    }

    pub(crate) fn for_activity(
        handler: &RequestHandler,
        route: &Route,
        request: &Request<'_>,
        intent: Intent<'_>,
    ) -> Self {
        let placement = handler.registry.placement();
        let peer_ids = placement.peers().map(|broker| handler.cluster.broker_id(broker));
        let brokers = peer_ids.chain([handler.cluster.incarnation.clone()]).collect();
        let merge = match intent {
            Intent::Activity(activity) => Merge::Activity(activity, brokers),
            Intent::Connections(connections) => Merge::Connections(connections, brokers),
            _ => unreachable!("not a request to an activity route"),
        };
        RelayRequest::for_all_brokers(&placement, route, request, merge)
    }

    fn for_all_brokers(
        placement: &Placement,
        route: &Route,
        request: &Request<'_>,
        merge: Merge,
    ) -> Self {
        let targets = placement.peers().map(Target::Broker).chain([Target::Local]).collect();
        let principal = request.principal.clone();
        let without_body = Request { body: BodyBytes::borrowed(b""), principal, ..*request };
        RelayRequest {
            payload: payload::encode(route.methods, &without_body),
            destination: Destination::AllBrokers(targets, merge),
        }
    }

    pub(crate) fn is_long_poll(&self) -> bool {
        matches!(self.destination, Destination::Owner { long_poll: Some(_), .. })
    }
}

/// Whether the request names an ephemeral queue of another broker.
pub(crate) fn has_remote_queue(
    registry: &QueueRegistry,
    tenant: TenantId,
    intent: &Intent<'_>,
) -> bool {
    matches!(intent, Intent::Ephemeral(command) if !registry.owns(tenant, command.queue()))
}

impl Relays {
    /// The request that a part belongs to.
    pub(crate) fn request_of(&mut self, part: u64) -> Option<RequestId> {
        self.find(part).map(|(relay, _)| relay.request_id)
    }

    /// Returns the relay of a part, and the part's index.
    fn find(&mut self, id: u64) -> Option<(&mut Relay, usize)> {
        let (first_id, relay) = self.pending.range_mut(..=id).next_back()?;
        let index = (id - first_id) as usize;
        (index < relay.parts.len()).then_some((relay, index))
    }

    fn take_long_poll(&mut self, id: u64) -> Option<LongPoll> {
        match &mut self.pending.get_mut(&id)?.parts {
            Parts::Single(long_poll) => long_poll.take(),
            Parts::Merged(..) => None,
        }
    }

    /// Returns the id of the first part.
    fn insert(&mut self, request_id: RequestId, parts: Parts) -> u64 {
        let first_id = self.next_id;
        self.next_id += parts.len() as u64;
        self.by_request.insert(request_id, first_id);
        self.pending.insert(first_id, Relay { request_id, parts });
        first_id
    }

    fn remove(&mut self, request_id: RequestId) -> Option<(u64, Relay)> {
        self.pending.remove_entry(&self.by_request.remove(&request_id)?)
    }
}

impl Parts {
    fn len(&self) -> usize {
        match self {
            Parts::Single(_) => 1,
            Parts::Merged(_, responses) => responses.len(),
        }
    }
}

impl Merge {
    /// Merges the responses of all brokers and sends the result.
    fn respond(
        self,
        request_id: RequestId,
        responses: Vec<EncodedResponse>,
        responder: Responder<'_>,
    ) {
        let bytes = responses.iter().map(EncodedResponse::bytes).sum();
        if bytes <= INLINE_BODY_BYTES_MAX {
            return responder.send_encoded(request_id, self.apply(&responses), None);
        }
        responder.send_off_core(request_id, bytes, bytes, move || (self.apply(&responses), None));
    }

    fn apply(&self, responses: &[EncodedResponse]) -> EncodedResponse {
        let overloaded = || responses.iter().find(|response| response.status() == 429).cloned();
        match self {
            Merge::Listing { limit } => parts::merge_listings(responses, *limit),
            Merge::Activity(request, brokers) => {
                overloaded().unwrap_or_else(|| request.merge(brokers, responses))
            }
            Merge::Connections(request, brokers) => {
                overloaded().unwrap_or_else(|| request.merge(brokers, responses))
            }
        }
    }
}

impl RequestHandler {
    /// A cheap test that rules out [`Self::needs_relay`] on a lone broker.
    #[inline(always)]
    pub(crate) fn may_relay(&self) -> bool {
        self.registry.has_peers() || self.owner_client.has_waiting()
    }

    /// Whether an ephemeral request cannot run on this broker right away.
    #[inline(never)]
    pub(crate) fn needs_relay(
        &self,
        tenant: TenantId,
        intent: &Intent<'_>,
        request_id: RequestId,
    ) -> bool {
        matches!(intent, Intent::Ephemeral(_) | Intent::Listing(_))
            && (has_remote_queue(&self.registry, tenant, intent)
                || self.owner_client.must_wait(request_id, None, runtime::now()))
    }

    /// Submits each part to its broker. [`Self::complete_part`] sends the response.
    #[inline(never)]
    pub(crate) fn relay(&self, tenant: TenantId, request: RelayRequest<'_>, request_id: RequestId) {
        let now = runtime::now();
        let part = |id, target| OwnerRequest {
            id,
            request_id,
            target,
            payload: request.payload.clone(),
            decoded: None,
            received_at: now,
            deadline: None,
            is_safe_to_cancel: false,
        };
        match request.destination {
            Destination::Owner { target, decoded, long_poll: pop } => {
                let long_poll = pop.as_ref().map(|pop| LongPoll {
                    received_at: now,
                    empty: Popped {
                        gap: pop.gaps,
                        ..self.event_loop.core().shard().empty_pop(tenant, pop.queue.as_str())
                    },
                });
                let id = self.relays.borrow_mut().insert(request_id, Parts::Single(long_poll));
                let part = OwnerRequest {
                    decoded,
                    deadline: pop.as_ref().and_then(|pop| pop.wait_ms).map(|ms| now.after_ms(ms)),
                    // An `autoAck` message is dropped if its queue has filled up by the time it is
                    // returned.
                    is_safe_to_cancel: pop.as_ref().is_some_and(|pop| !pop.auto_ack),
                    ..part(id, target)
                };
                self.owner_client.submit(part, now);
                self.counters.forwarded.add(1);
                if pop.is_some() && !self.connections.is_listening() {
                    self.end_relayed_long_polls();
                }
            }
            Destination::AllBrokers(targets, merge) => {
                let is_activity = matches!(merge, Merge::Activity(..) | Merge::Connections(..));
                let parts = Parts::Merged(merge, vec![None; targets.len()]);
                let first_id = self.relays.borrow_mut().insert(request_id, parts);
                for (id, target) in (first_id..).zip(targets) {
                    let part = OwnerRequest {
                        deadline: is_activity.then(|| now.after_ms(ACTIVITY_TIMEOUT_MS)),
                        is_safe_to_cancel: is_activity,
                        ..part(id, target)
                    };
                    self.owner_client.submit(part, now);
                }
                self.counters.forwarded.add(u64::from(!is_activity));
            }
        }
        self.event_loop.record_activity();
    }

    /// Records the response to a part, and responds to the client after the last. Returns
    /// `delivery` if it is not passed on to the client.
    pub(crate) fn complete_part(
        &self,
        id: u64,
        response: EncodedResponse,
        mut delivery: Option<UnsentDelivery>,
    ) -> Option<UnsentDelivery> {
        let mut relays = self.relays.borrow_mut();
        let Some((relay, index)) = relays.find(id) else {
            return delivery;
        };
        if let Parts::Merged(_, responses) = &mut relay.parts {
            responses[index] = Some(response.clone());
            if responses.iter().any(Option::is_none) {
                return delivery;
            }
        }
        let request_id = relay.request_id;
        let (_, relay) = relays.remove(request_id).expect("found above");
        drop(relays);
        let responder = self.responder();
        match relay.parts {
            Parts::Single(_) => responder.send_encoded(request_id, response, delivery.take()),
            Parts::Merged(merge, responses) => {
                merge.respond(request_id, responses.into_iter().flatten().collect(), responder)
            }
        }
        delivery
    }

    /// Completes a part with an error. A long poll that was interrupted returns empty instead.
    pub(crate) fn fail_part(&self, id: u64, error: OwnerError) {
        let part = RequestId::part(self.core_id, id);
        if matches!(error, OwnerError::Rejected | OwnerError::OutcomeUnknown(_)) {
            let long_poll = self.relays.borrow_mut().take_long_poll(id);
            if let Some(LongPoll { empty, .. }) = long_poll {
                let response = Response::Ephemeral(EphemeralResponse::Popped(empty));
                return self.responder().send(part, response);
            }
        }
        let error = match error {
            OwnerError::Overloaded => super::PEER_OVERLOADED,
            OwnerError::Rejected => RequestError::OwnerMoved,
            OwnerError::Unreachable => RequestError::OwnerUnreachable,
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
        match relay.parts {
            Parts::Single(_) => self.cancel_part(first_id),
            Parts::Merged(_, responses) => (first_id..)
                .zip(responses)
                .filter(|(_, response)| response.is_none())
                .for_each(|(id, _)| self.cancel_part(id)),
        }
    }

    /// Keeps a relayed long poll from waiting for messages.
    pub(crate) fn half_close_relay(&self, request_id: RequestId) {
        let relays = self.relays.borrow();
        let Some(&id) = relays.by_request.get(&request_id) else {
            return;
        };
        let Parts::Single(Some(long_poll)) = &relays.pending[&id].parts else {
            return;
        };
        let has_left = long_poll.received_at.after_ms(HALF_CLOSE_WINDOW_MS) < runtime::now();
        drop(relays);
        if has_left {
            self.cancel_relay(request_id);
            let gone = Response::Ephemeral(EphemeralResponse::Gone);
            self.responder().send(request_id, gone);
        } else {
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
        let long_poll_id = |(&id, relay): (&u64, &Relay)| {
            matches!(relay.parts, Parts::Single(Some(_))).then_some(id)
        };
        let waiting = Vec::from_iter(self.relays.borrow().pending.iter().filter_map(long_poll_id));
        for id in waiting {
            self.cancel_part(id);
            self.fail_part(id, OwnerError::OutcomeUnknown("this broker is stopping".into()));
        }
    }
}

impl OwnerHost for ClusterHost {
    fn remote_owner(&self, key: PlacementKey) -> Option<BrokerNumber> {
        self.handler().registry.placement().remote_owner(key)
    }

    fn placement(&self) -> Arc<Placement> {
        Arc::clone(&self.handler().registry.placement())
    }

    fn execute_part(&self, id: u64, request: &PeerRequest, decoded: Decoded) {
        self.execute(RequestId::part(self.handler().core_id, id), request, decoded);
    }

    fn on_response(&self, id: u64, http: EncodedResponse, delivery: Option<RemoteDelivery>) {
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
