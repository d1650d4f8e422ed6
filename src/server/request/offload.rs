//! A core's offload threads, which keep expensive work from delaying its other connections.
//! `handler`, `session_driver` and `forwarding` decode large requests on them, and `respond` encodes large responses.
//! Metrics are rendered there in place of decoding, so the connection waits and its order is kept.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use memchr::memmem;

use super::forwarding::{self, DecodedPayload, LeaderRequest, RelayRequest, has_remote_queue};
use super::handler::RequestHandler;
use crate::monitoring::{BrokerState, LocalResponse, ReportCharge};
use crate::routing::intent::Intent;
use crate::routing::route::Route;
use crate::routing::router::{self, Routed, Router};
use queen_api::{ApiError, BodyBytes, Request};
use queen_http::{FieldSlots, Framing, Head};
use queen_net::parse_again;
use queen_runtime::OffloadThread;
use queen_types::limits::INLINE_BODY_BYTES_MAX;
use queen_types::{RequestError, TenantId};

/// Error messages are truncated to this size, because they can quote the input.
const ERROR_BYTES_MAX: usize = 4_096;

/// Largest job for the short-job thread. Decoding this many bytes takes up to 30 ms.
const SHORT_JOB_BYTES_MAX: usize = 4 << 20;

const CANCELLED: RequestError = RequestError::Overloaded {
    text: "the request was not executed; keep the connection open until the response arrives",
};

pub(super) const NOT_RENDERED: RequestError =
    RequestError::Overloaded { text: "the signing keys have just changed; retry shortly" };

/// Two threads, so that a short job never waits for a long one.
#[derive(Debug)]
pub(crate) struct OffloadThreads {
    short_jobs: OffloadThread,
    long_jobs: OffloadThread,
}

impl OffloadThreads {
    pub(crate) fn start(core: u16) -> io::Result<OffloadThreads> {
        Ok(OffloadThreads {
            short_jobs: OffloadThread::start(format!("offload-{core}-s"))?,
            long_jobs: OffloadThread::start(format!("offload-{core}-l"))?,
        })
    }

    pub(super) fn for_bytes(&self, bytes: usize) -> &OffloadThread {
        if bytes <= SHORT_JOB_BYTES_MAX { &self.short_jobs } else { &self.long_jobs }
    }
}

/// A request that an offload thread has decoded.
pub(crate) enum Prepared {
    Local(Result<Intent<'static>, ApiError>),
    /// Encoded for the broker that owns its ephemeral queue.
    Owner(RelayRequest<'static>),
    /// Encoded for the leader.
    Leader(LeaderRequest),
    /// The response of a `Handler::Local` route, and the tenant whose share it uses.
    Report(LocalResponse, Option<TenantId>),
}

fn shorten(mut err: ApiError) -> ApiError {
    err.message = err.message[..err.message.floor_char_boundary(ERROR_BYTES_MAX)].to_owned();
    err
}

/// Whether decoding the body could delay the core's other clients.
#[inline]
pub(crate) fn is_expensive(path: &[u8], body: &[u8]) -> bool {
    // Compressed timer payloads are expanded for validation. Their key may be written with escapes.
    let may_be_compressed =
        || [b"Zstd", b"\\u00"].iter().any(|text| memmem::find(body, *text).is_some());
    let has_timers = path.starts_with(b"/api/v1/timers") || path == b"/api/v1/transaction";
    // A policy's pattern is compiled for validation.
    let has_pattern = !body.is_empty() && path.starts_with(b"/api/v1/policies/");
    body.len() > INLINE_BODY_BYTES_MAX || has_pattern || (has_timers && may_be_compressed())
}

/// Other requests for a report are rejected on the core, which keeps their connection open.
#[cold]
pub(super) fn reaches_handler(router: &Router, head: &Head<'_>) -> bool {
    matches!(router.route(head, BodyBytes::borrowed(b"")), Ok(Routed::Matched(..)))
}

/// Such a request is executed even if its client has left, so that finished work is not repeated.
fn may_contain_acks(route_pattern: &str) -> bool {
    route_pattern.split('/').any(|part| matches!(part, "ack" | "transaction" | "cycle"))
}

/// Decodes a request, and encodes it for the broker that must execute it.
fn prepare(
    broker: &BrokerState,
    route: &Route,
    request: &Request<'_>,
    is_follower: bool,
    known_tenant: Option<TenantId>,
) -> Prepared {
    let registry = &broker.registry;
    match route.decode(request, |tenant| registry.admits(tenant)).map(Intent::into_owned) {
        Ok(intent) if has_remote_queue(registry, request.tenant, &intent) => {
            Prepared::Owner(RelayRequest::for_owner(route, request, intent))
        }
        Ok(intent @ (Intent::Durable(..) | Intent::Query(..))) if is_follower => {
            Prepared::Leader(LeaderRequest::new(route, request, intent))
        }
        Ok(Intent::Local(render)) => match render(broker, request) {
            Ok(response) => Prepared::Report(response, known_tenant),
            Err(err) => Prepared::Local(Err(err)),
        },
        intent => Prepared::Local(intent.map_err(shorten)),
    }
}

impl RequestHandler {
    /// Decodes a client's request on an offload thread. Returns `None` if the request does not
    /// reach a handler. Decoding does not start once the client `has_left`.
    pub(crate) async fn decode_off_core(
        &self,
        head: Vec<u8>,
        body: Bytes,
        has_left: Arc<AtomicBool>,
    ) -> Option<Box<Prepared>> {
        let mut slots = Box::<FieldSlots>::default();
        let (route, tenant, principal) =
            match self.router.route(&parse_again(&head, &mut slots), BodyBytes::borrowed(b"")) {
                Ok(Routed::Matched(route, request)) => (route, request.tenant, request.principal),
                _ => return None,
            };
        let known_tenant = match route.access {
            Some(_) => Some(tenant),
            None => self.router.public_tenant(&parse_again(&head, &mut slots)),
        };
        let broker = Arc::clone(&self.broker);
        let charge = router::is_report(route.pattern.as_bytes())
            .then(|| ReportCharge::acquire(&broker.monitor, known_tenant));
        let charge = match charge.transpose() {
            Ok(charge) => charge,
            Err(err) => return Some(Box::new(Prepared::Local(Err(err.into())))),
        };
        if charge.is_some() {
            crate::monitoring::health::update_gauge(&self.view());
        }
        let pop_default_timeout_ms = self.router.pop_default_timeout_ms;
        let timer_limits = self.router.timer_limits;
        let is_follower = self.leader_client(tenant).is_active();
        let thread = self.offload.for_bytes(body.len());
        let decode = move || {
            let _charge = charge;
            if has_left.load(Ordering::Relaxed) && !may_contain_acks(route.pattern) {
                return Prepared::Local(Err(CANCELLED.into()));
            }
            let head = parse_again(&head, &mut slots);
            let request = Request {
                tenant,
                principal,
                pattern: route.pattern,
                raw_path: head.path,
                raw_query: head.query.unwrap_or_default(),
                body: match head.framing {
                    // Do not share this maximum-size buffer: a stored message would keep it alive.
                    Framing::Chunked => BodyBytes::borrowed(&body),
                    _ => BodyBytes::owned(&body),
                },
                pop_default_timeout_ms,
                timer_limits,
                head: Some(&head),
            };
            prepare(&broker, route, &request, is_follower, known_tenant)
        };
        Some(Box::new(thread.run(known_tenant, decode).await))
    }

    /// Like [`Self::decode_off_core`], for a request of a session with this `body`. Stored messages
    /// may keep its allocation only if it `is_shareable`.
    pub(super) async fn decode_routed_off_core(
        &self,
        route: &'static Route,
        request: &Request<'_>,
        body: Bytes,
        is_shareable: bool,
    ) -> Prepared {
        let Request { tenant, pop_default_timeout_ms, timer_limits, .. } = *request;
        let (path, query) = (request.raw_path.to_vec(), request.raw_query.to_vec());
        let (broker, principal) = (Arc::clone(&self.broker), request.principal.clone());
        let is_follower = self.leader_client(tenant).is_active();
        let thread = self.offload.for_bytes(body.len());
        let decode = move || {
            let request = Request {
                tenant,
                principal,
                pattern: route.pattern,
                raw_path: &path,
                raw_query: &query,
                body: if is_shareable {
                    BodyBytes::owned(&body)
                } else {
                    BodyBytes::borrowed(&body)
                },
                pop_default_timeout_ms,
                timer_limits,
                head: None,
            };
            prepare(&broker, route, &request, is_follower, Some(tenant))
        };
        thread.run(Some(tenant), decode).await
    }

    /// Decodes a request from another broker on an offload thread.
    pub(crate) async fn decode_forwarded_off_core(&self, payload: Bytes) -> DecodedPayload {
        let registry = Arc::clone(&self.registry);
        let timer_limits = self.router.timer_limits;
        self.offload
            .for_bytes(payload.len())
            .run(forwarding::payload::tenant(&payload), move || {
                forwarding::decode(&registry, timer_limits, &payload)
                    .map(|(tenant, intent)| (tenant, intent.into_owned()))
            })
            .await
    }
}
