//! Gives integration tests and fuzz targets access to the route table and its decoders.

use bytes::Bytes;

use crate::request::forwarding::payload;
use crate::routing::route::{DELETE, GET, POST, PUT};
use crate::routing::router::{Routed, Router};
use crate::routing::routes::{PEER_ROUTES, ROUTES, SPOOL_REPLAY_PATH};
use queen_api::{ApiError, BodyBytes, JsonResponse, Request};
use queen_auth::{Access, OriginPolicy, TENANT_HEADER};
use queen_durable::spool::api::encode_replay;
use queen_durable::types::SpoolReplay;
use queen_ephemeral::api::parts::merge_listings;
use queen_http::Head;
use queen_types::TimerLimits;

/// The method, pattern and required access of every route.
pub fn routes() -> impl Iterator<Item = (&'static str, &'static str, Option<Access>)> {
    ROUTES.iter().map(|route| (route.method(), route.pattern, route.access))
}

/// Routes and decodes a request without executing it. Returns the payload that would forward it.
pub fn decode_request(head: &Head<'_>, body: &[u8]) -> Result<Option<Bytes>, ApiError> {
    let router = Router {
        tenancy: head.field(TENANT_HEADER).is_some(),
        authenticator: None,
        origins: OriginPolicy { origins: Vec::new(), hosts: Some(Vec::new()) },
        pop_default_timeout_ms: 0,
        timer_limits: TimerLimits::MAX,
    };
    let Routed::Matched(route, request) = router.route(head, BodyBytes::borrowed(body))? else {
        return Ok(None);
    };
    route.decode(&request, |_| Ok(()))?;
    Ok(Some(payload::encode(route.methods, &request)))
}

/// Whether the receiver of a forwarded request would accept it.
pub fn is_valid_payload(payload: &[u8]) -> bool {
    payload::decode(payload)
        .is_some_and(|(route, request)| route.decode(&request, |_| Ok(())).is_ok())
}

/// The method, pattern and encoded methods of every route that only brokers use.
pub fn peer_routes() -> impl Iterator<Item = (&'static str, &'static str, u16)> {
    PEER_ROUTES.iter().map(|route| (route.method(), route.pattern, route.methods))
}

/// The payload that would forward `request` with each method.
pub fn forwarded_payloads(request: &Request<'_>) -> [(&'static str, Bytes); 4] {
    [("GET", GET), ("POST", POST), ("PUT", PUT), ("DELETE", DELETE)]
        .map(|(name, methods)| (name, payload::encode(methods, request)))
}

pub fn spool_replay_payload(replay: &SpoolReplay) -> Bytes {
    let body = encode_replay(replay);
    let mut request = Request::for_test(SPOOL_REPLAY_PATH, SPOOL_REPLAY_PATH, "");
    request.body = BodyBytes::borrowed(&body);
    payload::encode(POST, &request)
}

/// Merges two copies of the body of a peer's response as parts of a listing.
pub fn merge_responses(body: &[u8]) {
    let response = JsonResponse { status: 200, body: body.to_vec().into() }.encode();
    merge_listings(&[response.clone(), response], Some(1));
}
