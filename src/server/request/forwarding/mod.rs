//! Forwards requests to other brokers and executes theirs, by connecting the request handler to
//! [`crate::cluster`]. Durable requests go to the leader, and ephemeral ones to the broker that
//! owns the queue (`owners`).
//!
//! A follower forwards every route with a `Durable` or `Query` handler. It runs the handler first,
//! to reject invalid requests locally and to recognize pushes and long polls. The leader runs the
//! handler again on the original bytes, so routes need no wire format of their own.

mod owners;
pub(crate) mod payload;

pub(crate) use owners::{NO_RESPONSE, Relays, Split, has_remote_queue};

use bytes::{Bytes, BytesMut};
use uuid::Uuid;

use super::delivery::UnsentDelivery;
use super::handler::{Handled, RequestHandler};
use super::offload;
use crate::api::{ApiError, BodyBytes, ErrorKind, Request};
use crate::auth::Principal;
use crate::cluster::{
    Cluster, Decoded, ForwardError, Forwarder, Host, PeerError, PeerRequest, PeerResponse,
    Preparation, RequestKind, Role, SpoolState,
};
use crate::durable::types::Command;
use crate::ephemeral::registry::QueueRegistry;
use crate::ephemeral::types::Command as EphemeralCommand;
use crate::http::{self, ResponseHead, ResponseStyle};
use crate::net::{CallOutcome, Connections, Service};
use crate::server::routing::router::{Call, POST, Route};
use crate::server::routing::routes::SPOOL_REPLAY_PATH;
use crate::types::{BufferBudgets, LogGroup, RequestError, RequestId, TenantId};

/// The HTTP version and header options for responses that are encoded away from their connection.
/// [`http::relay_response`] can convert this style to any other.
pub(crate) const RELAY_STYLE: ResponseStyle = ResponseStyle {
    http_1_0: false,
    keep_alive: true,
    head_only: false,
    cors: false,
};

const PEER_OVERLOADED: RequestError = RequestError::Overloaded {
    text: "too much data is in transit between brokers; retry shortly",
};

/// The contents of a [`Decoded`].
pub(crate) type DecodedPayload = Result<(TenantId, Call<'static>), ApiError>;

/// A durable request or a query, encoded for the leader.
pub(crate) struct LeaderRequest {
    kind: RequestKind,
    payload: Bytes,
    decoded: Decoded,
}

impl LeaderRequest {
    #[inline(never)]
    pub(crate) fn new(route: &Route, request: &Request<'_>, call: Call<'_>) -> LeaderRequest {
        let kind = match &call {
            Call::Durable(Command::Pop(pop)) if pop.wait_ms.is_some() => RequestKind::LongPoll,
            Call::Durable(command) if command.pushes() => {
                RequestKind::Push(command.pushed_partitions(request.tenant))
            }
            _ => RequestKind::Other,
        };
        LeaderRequest {
            kind,
            payload: payload::encode(route.methods, request),
            decoded: keep_if_expensive(request, call),
        }
    }
}

/// Keeps a `call` that was expensive to decode, in case it is executed on this broker after all.
fn keep_if_expensive(request: &Request<'_>, call: Call<'_>) -> Decoded {
    offload::is_expensive(request.raw_path, request.body.text)
        .then(|| Box::new(DecodedPayload::Ok((request.tenant, call.into_owned()))) as _)
}

impl RequestHandler {
    pub(crate) fn forwarder(&self, tenant: TenantId) -> &Forwarder {
        &self.forwarders[self.cluster.log_groups.of(tenant)]
    }

    /// Hands a durable request or a query to the forwarder.
    #[inline(never)]
    pub(crate) fn forward(
        &self,
        tenant: TenantId,
        request: LeaderRequest,
        client: RequestId,
    ) -> Handled {
        let LeaderRequest {
            kind,
            payload,
            decoded,
        } = request;
        let is_long_poll = kind == RequestKind::LongPoll;
        self.forwarder(tenant)
            .submit(client, kind, payload, decoded);
        self.record_activity();
        if !is_long_poll {
            return CallOutcome::Forwarded;
        }
        if self.connections.is_stopping() {
            self.end_forwarded_long_polls();
        }
        CallOutcome::Parked
    }

    pub(crate) fn end_forwarded_long_polls(&self) {
        for forwarder in &self.forwarders {
            for client in forwarder.long_polls() {
                forwarder.cancel(client);
                self.respond(client, None, |style, out| {
                    http::write_response(out, &ResponseHead::new(204, "", style), |_| ());
                });
            }
        }
    }

    /// Turns the connection into a peer link.
    #[cold]
    pub(crate) fn accept_peer(
        &self,
        request: &Request<'_>,
        client: RequestId,
        style: ResponseStyle,
        out: &mut BytesMut,
    ) -> Handled {
        let Some(handshake) = request
            .head
            .and_then(|head| self.cluster.authenticate(head))
        else {
            let kind = ErrorKind::Http {
                status: 403,
                code: "forbidden",
            };
            return self.reject(
                ApiError::new(
                    kind,
                    "this route is reserved for the brokers of this cluster",
                ),
                style,
                out,
            );
        };
        // The peer may have joined since the last heartbeat.
        self.cluster.refresh();
        match self.connections.upgrade(client) {
            Ok(socket) => self.inbound.accept(socket, handshake),
            Err(err) => tracing::warn!("failed to accept a peer link: {err}"),
        }
        CallOutcome::Forwarded
    }

    /// Completes a deferred durable request from a client or a peer. If the requester has left, the
    /// lease is released, so [`Self::finish_iteration`] must follow if there is one.
    pub(crate) fn respond(
        &self,
        client: RequestId,
        lease_id: Option<Uuid>,
        write: impl FnOnce(ResponseStyle, &mut BytesMut),
    ) {
        let mut delivery = UnsentDelivery::from_lease(lease_id);
        if !client.is_direct() {
            let mut out = BytesMut::new();
            write(RELAY_STYLE, &mut out);
            return self.respond_encoded(client, out.freeze(), delivery);
        }
        self.connections.respond(client, |style, out| {
            write(style, out);
            delivery.take()
        });
        if let Some(delivery) = delivery {
            self.undo_delivery(delivery);
        }
    }

    /// Like [`Self::respond`], for a response in [`RELAY_STYLE`].
    pub(crate) fn respond_encoded(
        &self,
        client: RequestId,
        mut http: Bytes,
        mut delivery: Option<UnsentDelivery>,
    ) {
        if client.is_direct() {
            let body = (http.len() > offload::INLINE_BODY_BYTES_MAX)
                .then(|| http.split_off(http::response_head_len(&http)));
            self.connections.respond_shared(client, body, |style, out| {
                http::relay_response(out, &http, style);
                delivery.take()
            });
            return delivery
                .into_iter()
                .for_each(|delivery| self.undo_delivery(delivery));
        }
        if !client.is_forwarded() {
            return self.complete_part(client.request, http, delivery);
        }
        let lease_id = delivery.as_ref().map(|delivery| match delivery {
            UnsentDelivery::Durable { lease_id } => *lease_id,
            _ => Uuid::from_u64_pair(1, client.request),
        });
        let accepted = self
            .inbound
            .respond(client, PeerResponse { http, lease_id });
        match delivery.zip(lease_id) {
            Some((delivery, _)) if !accepted => self.undo_delivery(delivery),
            Some((delivery @ UnsentDelivery::Ephemeral(_), lease_id)) => {
                let connections = self.connections.clone();
                self.inbound.on_release(client, lease_id, move || {
                    connections.service().requeue(delivery)
                });
            }
            _ => {}
        }
    }

    /// Starts a request that arrived as a [`PeerRequest`].
    fn execute_decoded(
        &self,
        client: RequestId,
        call: Result<(TenantId, Call<'_>), ApiError>,
        waited_ms: u32,
    ) {
        let leads = |tenant| self.cluster.role(self.cluster.log_groups.of(tenant)) == Role::Leader;
        let mut response = BytesMut::new();
        let deduct_wait = |wait_ms: &mut Option<u64>| {
            *wait_ms = wait_ms.and_then(|ms| ms.checked_sub(waited_ms.into()))
        };
        let outcome = match call {
            Ok((tenant, call)) if self.needs_relay(tenant, &call, client) => {
                self.cluster.refresh();
                return match client.is_forwarded() {
                    true => self.inbound.reject(client),
                    false => self.fail_part(client.request, PeerError::Rejected),
                };
            }
            Ok((tenant, Call::Ephemeral(mut command))) => {
                if let EphemeralCommand::Pop(pop) = &mut command {
                    deduct_wait(&mut pop.wait_ms);
                }
                self.call_ephemeral(tenant, command, client, RELAY_STYLE, &mut response)
            }
            Ok((tenant, Call::Exchange(mut exchange))) => {
                if let Some(pop) = &mut exchange.pop {
                    deduct_wait(&mut pop.wait_ms);
                }
                self.call_exchange(tenant, exchange, client, RELAY_STYLE, &mut response)
            }
            Ok((tenant, Call::Listing(listing))) => {
                self.list_owned(tenant, &listing, &mut response)
            }
            Ok((tenant, _)) if client.is_forwarded() && !leads(tenant) => {
                return self.inbound.reject(client);
            }
            Ok((tenant, Call::Durable(mut command))) => {
                if let Command::Pop(pop) = &mut command {
                    deduct_wait(&mut pop.wait_ms);
                }
                self.call_durable(tenant, command, client, RELAY_STYLE, &mut response)
            }
            Ok((tenant, Call::Query(query, envelope))) => {
                self.call_query(tenant, query, envelope, client, RELAY_STYLE, &mut response)
            }
            Ok(_) => self.reject(unsupported(), RELAY_STYLE, &mut response),
            Err(err) => self.reject(err, RELAY_STYLE, &mut response),
        };
        if let CallOutcome::Responded(delivery) = outcome {
            let may_requeue = delivery.is_some();
            self.respond_encoded(client, response.freeze(), delivery);
            if may_requeue {
                self.finish_iteration();
            }
        }
    }
}

impl Host for Connections<RequestHandler> {
    fn execute(&self, client: RequestId, request: &PeerRequest, decoded: Decoded) {
        let handler = self.service();
        let call = match decoded {
            Some(call) => *call
                .downcast::<DecodedPayload>()
                .expect("created by this module"),
            None => decode(&handler.registry, &request.payload),
        };
        handler.execute_decoded(client, call, request.waited_ms);
    }

    fn prepare(&self, request: &PeerRequest) -> Option<Preparation> {
        payload::decode(&request.payload)
            .filter(|(_, request)| offload::is_expensive(request.raw_path, request.body.text))?;
        let (connections, payload) = (self.clone(), request.payload.clone());
        Some(Box::pin(async move {
            let call = connections
                .service()
                .decode_forwarded_off_core(payload)
                .await;
            Some(Box::new(call) as _)
        }))
    }

    fn cancel(&self, client: RequestId) {
        self.service().cancel(client);
    }

    fn on_half_close(&self, client: RequestId) {
        self.service().on_half_close(client);
    }

    fn release(&self, lease_id: Uuid) {
        self.service().release_locally(lease_id);
    }

    fn relay(&self, client: RequestId, response: PeerResponse) {
        let handler = self.service();
        handler.respond_encoded(
            client,
            response.http,
            UnsentDelivery::from_lease(response.lease_id),
        );
        handler.finish_iteration();
    }

    fn fail(&self, client: RequestId, payload: &[u8], error: ForwardError) {
        let mut err = ApiError::from(match error {
            ForwardError::Overloaded => PEER_OVERLOADED,
            ForwardError::Unavailable(reason) => RequestError::DurableUnavailable {
                reason,
                outcome_unknown: false,
            },
            ForwardError::OutcomeUnknown(reason) => RequestError::DurableUnavailable {
                reason: format!(
                    "the leader's response was lost ({reason}); the request may have been executed"
                ),
                outcome_unknown: true,
            },
        });
        if let Some((route, _)) = payload::decode(payload) {
            err = err.with_envelope(route.envelope);
        }
        self.service()
            .respond(client, None, |style, out| err.write(style, out));
    }

    fn budgets(&self) -> BufferBudgets {
        Connections::budgets(self).clone()
    }

    fn spool_state(&self, log_group: LogGroup, partitions: &[u64]) -> SpoolState {
        let handler = self.service();
        let engine = &handler.status.engines[log_group];
        // The engine counts a spooled push before it replies. Pushes in flight on other cores are
        // concurrent with this core's, so there is no order to preserve.
        if handler.status.durable.pauses().pushes {
            SpoolState::Paused
        } else if handler.has_pushes_in_flight(log_group)
            || (engine.spooled().0 > 0 && engine.spooled_partitions.contains_any(partitions))
        {
            SpoolState::Draining
        } else {
            SpoolState::Empty
        }
    }
}

pub(crate) fn decode<'a>(
    registry: &QueueRegistry,
    payload: &'a [u8],
) -> Result<(TenantId, Call<'a>), ApiError> {
    let (route, request) = payload::decode(payload).ok_or_else(unsupported)?;
    Ok((
        request.tenant,
        route.decode(&request, |tenant| registry.admits(tenant))?,
    ))
}

fn unsupported() -> ApiError {
    ApiError::new(
        ErrorKind::NoSuchRoute,
        "another broker does not support this request; upgrade all brokers to the same version",
    )
}

/// Sends one request of a spool replay, which commits pushes that were buffered on disk, to the
/// leader. Blocks, and returns the response body.
pub(crate) fn replay_at_leader(
    cluster: &Cluster,
    log_group: LogGroup,
    body: &[u8],
) -> Result<Bytes, String> {
    let request = Request {
        tenant: cluster.log_groups.any_tenant(log_group),
        principal: Principal::UNCHECKED,
        pattern: SPOOL_REPLAY_PATH,
        raw_path: SPOOL_REPLAY_PATH.as_bytes(),
        raw_query: b"",
        body: BodyBytes::borrowed(body),
        pop_default_timeout_ms: 0,
        head: None,
    };
    let response = cluster
        .call_leader(log_group, payload::encode(POST, &request))
        .map_err(|err| format!("no response from the leader: {err}"))?;
    let body = response.slice(http::response_head_len(&response)..);
    if !response.starts_with(b"HTTP/1.1 200 ") {
        return Err(format!(
            "the leader returned {}",
            String::from_utf8_lossy(&body)
        ));
    }
    Ok(body)
}
