//! Routes a request that arrives on a session, whose tenant and token are already known.

use super::{Router, find, unmatched_error};
use crate::routing::route::Route;
use queen_api::{ApiError, BodyBytes, ErrorKind, Request};
use queen_auth::{Access, AuthError, Principal};
use queen_http::{RequestLine, parse_request_line};
use queen_types::{RequestTag, TenantId};

const NO_TOKEN: &str = "a session has no token while JWT_SKIP_PATHS has its route, so it can reach \
    only the paths in that list; remove /api/v1/ephemeral/session from it, or use HTTP";

impl Router {
    /// Like [`Self::route`], for the method and target in `line`. The request has no body yet.
    /// `principal` is that of the session's token, if it has one.
    ///
    /// # Errors
    /// Those of HTTP, or the route is not for sessions. Each has its metrics tag.
    pub(crate) fn route_session<'a>(
        &self,
        line: &'a [u8],
        tenant: TenantId,
        principal: Option<&Principal>,
    ) -> Result<(&'static Route, Request<'a>), (RequestTag, ApiError)> {
        let RequestLine { method, path, query } =
            parse_request_line(line).map_err(|err| (RequestTag::UNMATCHED, err.into()))?;
        let authorize = |access| self.authorize_session(path, principal, access);
        let Some(route) = find(method, path) else {
            let err = unmatched_error(method, path, |access| authorize(Some(access)));
            return Err((RequestTag::UNMATCHED, err));
        };
        let reject = |err| (RequestTag::untimed(route.index()), err);
        let principal = authorize(route.access).map_err(|err| {
            let is_missing = err == AuthError::Missing;
            let mut err = ApiError::from(err);
            if is_missing {
                err.message = NO_TOKEN.to_owned();
            }
            reject(err)
        })?;
        if !route.is_for_sessions() {
            let kind = ErrorKind::Http { status: 403, code: "forbidden" };
            return Err(reject(ApiError::new(kind, "a session cannot use this route; use HTTP")));
        }
        let request = Request {
            tenant,
            principal,
            pattern: route.pattern,
            raw_path: path,
            raw_query: query.unwrap_or_default(),
            body: BodyBytes::borrowed(b""),
            pop_default_timeout_ms: self.pop_default_timeout_ms,
            timer_limits: self.timer_limits,
            head: None,
        };
        Ok((route, request))
    }

    fn authorize_session(
        &self,
        path: &[u8],
        principal: Option<&Principal>,
        access: Option<Access>,
    ) -> Result<Principal, AuthError> {
        // Their limits count only calls and subscriptions, so no route is open to them.
        if principal.is_some_and(|it| it.level() == Access::EndUser) {
            return Err(AuthError::NotForEndUsers);
        }
        let is_open = self.authenticator.as_ref().is_none_or(|it| it.skips(path));
        let Some(access) = access.filter(|_| !is_open) else {
            return Ok(Principal::UNCHECKED);
        };
        let principal = principal.ok_or(AuthError::Missing)?;
        principal.require(access)?;
        Ok(principal.clone())
    }
}
