//! Verifies the token and the tenant with which a client opens a session.

use crate::routing::router::Router;
use queen_api::ApiError;
use queen_auth::{self as auth, Access, AuthError, SessionToken, TenantError};
use queen_http::Head;
use queen_types::{RequestError, TenantId};

/// The role that opens a session, besides `end-user`. Operations that consume messages need more.
pub(super) const SESSION_ACCESS: Access = Access::Write;

/// The token and tenant that a client has named.
pub(super) struct Credentials {
    token: Option<Box<[u8]>>,
    tenant: Result<TenantId, TenantError>,
    /// Authentication is disabled, or `JWT_SKIP_PATHS` has the route.
    is_exempt: bool,
}

impl Credentials {
    /// Reads the headers of a handshake, which may be missing because browsers cannot send them.
    ///
    /// # Errors
    /// There is a token, and it does not permit a session.
    pub(super) fn of(router: &Router, head: &Head<'_>) -> Result<Credentials, AuthError> {
        let authenticator = router.authenticator.as_ref().filter(|auth| !auth.skips(head.path));
        let token = match (authenticator, auth::bearer_token(head)) {
            (None, _) | (_, Err(AuthError::Missing)) => None,
            (Some(authenticator), token) => {
                let principal = authenticator.authorize(head, Some(Access::Authenticated))?;
                principal.require_unless_end_user(SESSION_ACCESS)?;
                Some(token?.into())
            }
        };
        let tenant = auth::tenant(head, router.tenancy);
        Ok(Credentials { token, tenant, is_exempt: authenticator.is_none() })
    }

    /// Applies the fields of a `connect` frame, which take precedence over the headers.
    pub(super) fn replace(&mut self, router: &Router, token: Option<String>, tenant: Option<&str>) {
        if let Some(token) = token {
            self.token = Some(token.into_bytes().into());
        }
        if let Some(tenant) = tenant.filter(|_| router.tenancy) {
            self.tenant = TenantId::parse(tenant).ok_or(TenantError::Malformed);
        }
    }

    /// Returns no token if the session needs none.
    pub(super) fn verify(
        self,
        router: &Router,
    ) -> Result<(TenantId, Option<SessionToken>), ApiError> {
        let mut token = None;
        if let Some(authenticator) = router.authenticator.as_ref().filter(|_| !self.is_exempt) {
            let text = self.token.ok_or(AuthError::Missing)?;
            token = Some(authenticator.authorize_session(text, SESSION_ACCESS)?);
        }
        let bound = token.as_ref().and_then(|token| token.principal.tenant());
        let tenant = match (bound, self.tenant) {
            (Some(bound), Err(TenantError::Missing)) => bound,
            (Some(bound), Ok(tenant)) if tenant != bound => Err(AuthError::OtherTenant)?,
            (_, Ok(tenant)) => tenant,
            (_, Err(_)) => Err(RequestError::bad_request(
                "connect needs a UUID as its tenant, or in one x-queen-tenant header",
            ))?,
        };
        Ok((tenant, token))
    }
}
