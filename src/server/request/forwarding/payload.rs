//! Encodes a routed and authorized request for another broker.
//!
//! The payload is the route's methods, the tenant, the access level, the default pop timeout, four
//! length-prefixed fields (subject, scope, path, query) and the body. Headers are not included: the
//! first broker has checked them.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use crate::routing::route::{MethodSet, Route};
use crate::routing::router;
use queen_api::{BodyBytes, Request};
use queen_auth::{Access, Principal};
use queen_types::{TenantId, TimerLimits};

/// Room for the fixed-size fields and the length prefixes.
const FIXED_BYTES: usize = 44;

pub(crate) fn encode(methods: MethodSet, request: &Request<'_>) -> Bytes {
    let body = request.body.text;
    let subject = request.principal.subject();
    let scope = request.principal.scope().map_or_else(Vec::new, |scope| {
        serde_json::to_vec(&**scope).expect("a scope is valid JSON")
    });
    let fields = [
        subject.map_or(&[][..], |subject| subject.as_bytes()),
        &scope,
        request.raw_path,
        request.raw_query,
    ];
    let field_bytes: usize = fields.iter().map(|field| field.len()).sum();
    let mut out = Vec::with_capacity(FIXED_BYTES + field_bytes + body.len());
    out.put_u16(methods);
    out.put_u128(request.tenant.as_u128());
    out.put_u8(request.principal.level() as u8);
    out.put_u64(request.pop_default_timeout_ms);
    out.put_u8(subject.is_some().into());
    for field in fields {
        out.put_u32(field.len() as u32);
        out.put_slice(field);
    }
    out.put_slice(body);
    out.into()
}

/// Reads only the tenant.
pub(crate) fn tenant(payload: &[u8]) -> Option<TenantId> {
    let mut rest = payload.get(size_of::<MethodSet>()..)?;
    rest.try_get_u128().ok().map(TenantId::from_u128)
}

/// Returns `None` if the payload is malformed or this broker has no such route.
pub(crate) fn decode(mut payload: &[u8]) -> Option<(&'static Route, Request<'_>)> {
    let methods = payload.try_get_u16().ok()?;
    let tenant = TenantId::from_u128(payload.try_get_u128().ok()?);
    let level = *Access::ALL.get(usize::from(payload.try_get_u8().ok()?))?;
    let pop_default_timeout_ms = payload.try_get_u64().ok()?;
    let has_subject = payload.try_get_u8().ok()? != 0;
    let mut field = || {
        let length = payload.try_get_u32().ok()?;
        payload.split_off(..length as usize)
    };
    let subject = str::from_utf8(field()?).ok()?;
    let scope = match field()? {
        [] => None,
        json => Some(Arc::new(serde_json::from_slice(json).ok()?)),
    };
    let raw_path = field()?;
    let raw_query = field()?;
    let route = router::find_forwarded(methods, raw_path)?;
    let request = Request {
        tenant,
        principal: Principal::new(level, has_subject.then(|| subject.into())).with_scope(scope),
        pattern: route.pattern,
        raw_path,
        raw_query,
        body: BodyBytes::borrowed(payload),
        pop_default_timeout_ms,
        timer_limits: TimerLimits::MAX,
        head: None,
    };
    Some((route, request))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_payloads_decode() {
        let mut request =
            Request::for_test("/api/v1/pop/queue/{queue}", "/api/v1/pop/queue/q?batch=2", "");
        let claim = serde_json::json!({"durable": {"consume": ["{sub}.*"]}});
        let scope = queen_auth::Scope::parse(&claim, Some("alice")).ok().map(Arc::new);
        request.principal = Principal::new(Access::Write, Some("alice".into())).with_scope(scope);
        let payload = encode(crate::routing::route::GET, &request);
        assert_eq!(format!("{:?}", decode(&payload).unwrap().1), format!("{request:?}"));
        assert_eq!(tenant(&payload), Some(request.tenant));
        assert!((0..payload.len()).all(|length| decode(&payload[..length]).is_none()));
    }
}
